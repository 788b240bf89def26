"""Hosts in network namespaces, joined by a router that delays and drops their packets.

Each host has its own TCP stack and a TUN device, whose other end is in the router process. A dropped packet causes
neither an error nor a reset, unlike a killed process. Many sandboxes lack the kernel's `netem`, so it is not used.
"""

from __future__ import annotations

import contextlib
import fcntl
import heapq
import itertools
import multiprocessing
import os
import select
import signal
import struct
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from harness.cluster import MissingSoftwareError

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
SUBNET = bytes([10, 0, 0])
MTU_BYTES = 1500
DROP = -1.0
"""The delay that stands for a link that delivers nothing."""
CURRENT_NAMESPACE = "/proc/thread-self/ns/net"


class Host:
    """A network namespace with one IP address. Creating it moves the calling thread into it."""

    def __init__(self, index: int) -> None:
        self.index = index
        self.ip = ".".join(map(str, (*SUBNET, index + 1)))
        self.zone = ""
        os.unshare(os.CLONE_NEWNET)
        self._namespace_fd = os.open(CURRENT_NAMESPACE, os.O_RDONLY)
        self.device_fd = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(self.device_fd, TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TUN | IFF_NO_PI))
        commands = f"link set lo up\naddress add {self.ip}/24 dev eth0\nlink set eth0 txqueuelen 10000 up\n"
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)

    def enter(self) -> None:
        """Move the calling thread to this host, with the sockets, threads and processes that it creates later."""
        os.setns(self._namespace_fd, os.CLONE_NEWNET)

    @contextlib.contextmanager
    def running(self, command: Sequence[str], log_path: Path) -> Iterator[subprocess.Popen[bytes]]:
        """Run a program on this host, and kill it when the context ends or the calling thread exits."""
        wrapper = ["nsenter", f"--net=/proc/{os.getpid()}/fd/{self._namespace_fd}", "setpriv", "--pdeathsig=KILL"]
        with log_path.open("ab") as log:
            process = subprocess.Popen([*wrapper, *command], stdout=log, stderr=log, start_new_session=True)
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def close(self) -> None:
        os.close(self.device_fd)
        os.close(self._namespace_fd)


class Network:
    """A context manager for hosts whose zones are `round_trip_ms` apart. The calling thread ends up on the last host.

    Raises:
        MissingSoftwareError: This process may not create network namespaces or TUN devices.
    """

    def __init__(self, zones: str, round_trip_ms: float) -> None:
        """Create one host for each letter of `zones`."""
        try:
            self.hosts = [Host(index) for index in range(len(zones))]
        except OSError as error:
            raise MissingSoftwareError(
                f"cannot create hosts ({error}); install iproute2, and run as root or under `unshare --map-root-user`"
            ) from error
        for host, zone in zip(self.hosts, zones, strict=True):
            host.zone = zone
        self._delay_s = round_trip_ms / 2000
        self._delays_s = [multiprocessing.RawArray("d", len(zones)) for _ in zones]
        """The one-way delay by source and target, in memory that the router shares."""
        self._router = multiprocessing.get_context("fork").Process(target=self._route, args=(os.getpid(),))
        self.heal()

    def __enter__(self) -> Network:
        self._router.start()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._router.kill()
        self._router.join()
        for host in self.hosts:
            host.close()

    def heal(self) -> None:
        """End all faults, and give each link the delay that follows from the current zones of its hosts."""
        for source, target in itertools.product(self.hosts, repeat=2):
            self._delays_s[source.index][target.index] = 0.0 if source.zone == target.zone else self._delay_s

    def remove_delays(self, host: Host) -> None:
        """Put a host next to all others, until `heal` is called."""
        for other in self.hosts:
            self._delays_s[host.index][other.index] = self._delays_s[other.index][host.index] = 0.0

    def drop(self, sources: Iterable[Host], targets: Iterable[Host]) -> None:
        """Drop all packets in one direction."""
        for source, target in itertools.product(sources, targets):
            self._delays_s[source.index][target.index] = DROP

    def cut(self, left: Sequence[Host], right: Sequence[Host]) -> None:
        """Drop all packets in both directions."""
        self.drop(left, right)
        self.drop(right, left)

    def isolate(self, hosts: Sequence[Host]) -> None:
        """Cut these hosts off from all others. They still reach each other."""
        self.cut(hosts, [host for host in self.hosts if host not in hosts])

    def isolate_zone(self, zone: str) -> None:
        self.isolate([host for host in self.hosts if host.zone == zone])

    def _route(self, parent_id: int) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        sources = {host.device_fd: host for host in self.hosts}
        targets = {bytes([*SUBNET, host.index + 1]): host for host in self.hosts}
        in_flight: list[tuple[float, int, bytes]] = []
        while os.getppid() == parent_id:
            wait_s = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else 1.0
            for device_fd in select.select(sources, [], [], wait_s)[0]:
                packet = os.read(device_fd, MTU_BYTES)
                target = targets.get(packet[16:20])  # the destination address of an IPv4 header
                if target is not None and (delay_s := self._delays_s[sources[device_fd].index][target.index]) != DROP:
                    heapq.heappush(in_flight, (time.monotonic() + delay_s, target.device_fd, packet))
            while in_flight and in_flight[0][0] <= time.monotonic():
                _, device_fd, packet = heapq.heappop(in_flight)
                os.write(device_fd, packet)
