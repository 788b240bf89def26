"""Measures the longest stall of each kind of client while a network fault lasts.

A stall is the gap between two successes of a client that calls continuously. Every client knows all five addresses and
has default settings. Of each kind that uses one connection, one client starts on each node, so the worst is measured.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import socket
import struct
import subprocess
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException

import quorate
from bank.classes import Account
from harness.cluster import START_TIMEOUT_S, BenchmarkError
from network_faults.systems import ETCD_PORT, LEADER_ZONE, OBJECTS_PORT, ZOOKEEPER_PORT, System
from quorate.cli.common.tables import render_table

FAULTS: dict[str, Callable[[System], None]] = {
    "silent-follower": lambda system: system.network.isolate([system.nodes[2]]),
    "silent-leader": lambda system: system.network.isolate([system.nodes[0]]),
    "silent-zone": lambda system: system.network.isolate_zone(LEADER_ZONE),
    "leader-cannot-receive": lambda system: system.network.drop(system.nodes[1:], [system.nodes[0]]),
    "leader-cannot-send": lambda system: system.network.drop([system.nodes[0]], system.nodes[1:]),
    "partial-partition": lambda system: system.network.cut(system.nodes[:2], system.nodes[2:4]),
    "client-cut-off": lambda system: system.network.cut([system.client], [system.nodes[0]]),
}
"""The leader is `nodes[0]`. The partial partition separates the nodes of zones a and b, which both still reach c."""
PYTHON_KINDS = ("read", "write", "watch", "object call", "object watch")
TARGETS_S = {1.0: 3.0, 80.0: 5.0}
"""The longest stall allowed for `PYTHON_KINDS` on Quorate, by the round trip in milliseconds."""
PAUSE_S = 0.1
MIN_FAULT_S, MAX_FAULT_S = 8.0, 45.0
"""Between these durations, a fault ends as soon as every client has had a success within `RECENT_S`."""
RECENT_S = 2.0


class Stall(msgspec.Struct, frozen=True):
    """The worst result among the clients of one kind."""

    longest_s: float
    has_recovered: bool
    """Whether all clients were being served when the fault ended. Otherwise `longest_s` is a lower bound."""
    errors: list[str]

    def __str__(self) -> str:
        return f"{self.longest_s:.1f}" if self.has_recovered else f">{self.longest_s:.0f}"


class StallResult(msgspec.Struct, frozen=True):
    """The stalls during one fault, by kind of client."""

    system: str
    round_trip_ms: float
    fault: str
    stalls: dict[str, Stall]


class Caller:
    """Repeats one operation, and tracks the longest gap between two successes."""

    def __init__(self, operation: Callable[[], Awaitable[object]], pause_s: float) -> None:
        self.last_success_s = self.longest_gap_s = 0.0
        self.errors: list[str] = []
        self.task = asyncio.create_task(self._run(operation, pause_s))

    async def _run(self, operation: Callable[[], Awaitable[object]], pause_s: float) -> None:
        while True:
            try:
                await operation()
            except (quorate.QuorateError, KazooException, subprocess.CalledProcessError) as error:
                self.errors.append(type(error).__name__)
                await asyncio.sleep(PAUSE_S)
            else:
                self.longest_gap_s = max(self.longest_gap_s, self.current_gap_s())
                self.last_success_s = time.monotonic()
                await asyncio.sleep(pause_s)

    def current_gap_s(self) -> float:
        if self.task.done():
            self.task.result()  # Raises the unexpected error.
        return time.monotonic() - self.last_success_s

    def reset(self) -> None:
        self.longest_gap_s = 0.0
        self.errors.clear()


def _established_connections(port: int) -> set[tuple[str, str]]:
    """Return the local address and the remote IP address of this host's connections to a port. See proc_net(5)."""
    rows = [line.split()[1:4] for line in Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:]]
    return {
        (local, socket.inet_ntoa(struct.pack("=I", int(remote[:8], 16))))
        for local, remote, state in rows
        if state == "01" and remote.endswith(f":{port:04X}")
    }


async def _etcdctl_put(urls: str) -> None:
    command = ["etcdctl", f"--endpoints={urls}", "put", "etcdctl", "value"]
    await asyncio.to_thread(subprocess.run, command, capture_output=True, check=True)


async def _kazoo_set(client: KazooClient) -> None:
    result = client.set_async("/stall", b"value")
    while not result.ready():  # noqa: ASYNC110  # A thread that waits could not be cancelled.
        await asyncio.sleep(0.02)
    result.get()


class Clients:
    """The callers of every API that a system serves, by kind. `stack` closes them."""

    def __init__(self, system: System, stack: contextlib.AsyncExitStack) -> None:
        self._system = system
        self._stack = stack
        self.callers: dict[str, list[Caller]] = defaultdict(list)

    async def start(self) -> None:
        starters = {ETCD_PORT: self._start_etcd, OBJECTS_PORT: self._start_objects, ZOOKEEPER_PORT: self._start_kazoo}
        await asyncio.gather(*(starters[port]() for port in self._system.ports))

    def __iter__(self) -> Iterator[Caller]:
        return (caller for callers in self.callers.values() for caller in callers)

    async def wait_until_served(self, timeout_s: float) -> bool:
        deadline_s = time.monotonic() + timeout_s
        while any(caller.current_gap_s() > RECENT_S for caller in self):
            if time.monotonic() > deadline_s:
                return False
            await asyncio.sleep(PAUSE_S)
        return True

    def _add(self, kind: str, operation: Callable[[], Awaitable[object]], pause_s: float = PAUSE_S) -> None:
        caller = Caller(operation, pause_s)
        self._stack.callback(caller.task.cancel)
        self.callers[kind].append(caller)

    async def _connect_to_each_node(self, count: int) -> list[list[quorate.AsyncClient]]:
        """Return `count` clients for each node. A client chooses its node, so those that are not needed are closed."""
        clients: dict[str, list[quorate.AsyncClient]] = {host.ip: [] for host in self._system.nodes}
        while any(len(found) < count for found in clients.values()):
            before = _established_connections(ETCD_PORT)
            client = quorate.AsyncClient(self._system.urls(ETCD_PORT))
            await client.get("stall")
            ips = [ip for _, ip in _established_connections(ETCD_PORT) - before]
            if len(ips) == 1 and len(clients[ips[0]]) < count:
                clients[ips[0]].append(await self._stack.enter_async_context(client))
            else:
                await client.close()
        return list(clients.values())

    async def _start_etcd(self) -> None:
        for reader, writer, watcher in await self._connect_to_each_node(3):
            self._add("read", partial(reader.get, "stall"))
            self._add("write", partial(writer.put, "stall", "value"))
            self._add("watch", watcher.watch("stall").__anext__, pause_s=0)
        if shutil.which("etcdctl"):
            self._add("etcdctl", partial(_etcdctl_put, self._system.urls(ETCD_PORT)))

    async def _start_objects(self) -> None:
        for _ in self._system.nodes:
            caller = await self._stack.enter_async_context(quorate.AsyncObjects(self._system.urls(OBJECTS_PORT)))
            watcher = await self._stack.enter_async_context(quorate.AsyncObjects(self._system.urls(OBJECTS_PORT)))
            self._add("object call", partial(caller.call, Account.add, "stall", 1))
            self._add("object watch", watcher.watch(Account, "stall").__anext__, pause_s=0)

    async def _start_kazoo(self) -> None:
        addresses = self._system.addresses(ZOOKEEPER_PORT)
        for first in range(len(addresses)):
            client = KazooClient(",".join(addresses[first:] + addresses[:first]), randomize_hosts=False)
            self._stack.callback(client.close)
            self._stack.push_async_callback(asyncio.to_thread, client.stop)
            await asyncio.to_thread(client.start, START_TIMEOUT_S)
            await asyncio.to_thread(client.retry, client.ensure_path, "/stall")
            self._add("kazoo", partial(_kazoo_set, client))


async def measure_stalls(system: System, fault: str) -> dict[str, Stall]:
    """Start new clients, apply one of `FAULTS`, and return the stall of each kind of client."""
    await asyncio.to_thread(system.recover)
    async with contextlib.AsyncExitStack() as stack:
        clients = Clients(system, stack)
        system.network.remove_delays(system.client)  # Otherwise, a nearby node would win every client.
        await clients.start()
        await asyncio.to_thread(system.recover)  # Restores the delays and the leader.
        if not await clients.wait_until_served(START_TIMEOUT_S):
            raise BenchmarkError(f"{system.name}: a client is not served although there is no fault")
        for caller in clients:
            caller.reset()
        stack.callback(system.network.heal)
        FAULTS[fault](system)
        await asyncio.sleep(MIN_FAULT_S)
        are_all_served = await clients.wait_until_served(MAX_FAULT_S - MIN_FAULT_S)
        return {
            kind: Stall(
                longest_s=round(max(max(caller.longest_gap_s, caller.current_gap_s()) for caller in callers), 2),
                has_recovered=are_all_served or all(caller.current_gap_s() <= RECENT_S for caller in callers),
                errors=sorted({error for caller in callers for error in caller.errors}),
            )
            for kind, callers in clients.callers.items()
        }


def format_stall_table(results: Sequence[StallResult]) -> str:
    kinds = (*PYTHON_KINDS, "etcdctl", "kazoo")
    rows = []
    for result in sorted(results, key=lambda result: (result.round_trip_ms, list(FAULTS).index(result.fault))):
        verdict = ""
        if result.system == "Quorate" and (target_s := TARGETS_S.get(result.round_trip_ms)):
            is_met = all(result.stalls[kind].longest_s <= target_s for kind in PYTHON_KINDS)
            verdict = f"{target_s:g} s {'met' if is_met else 'MISSED'}"
        stalls = [str(result.stalls.get(kind, "-")) for kind in kinds]
        rows.append([f"{result.round_trip_ms:g} ms", result.fault, result.system, *stalls, verdict])
    table = render_table(["round trip", "fault", "server", *kinds, "target"], rows, right_aligned=frozenset(kinds))
    return f"longest client stall in seconds; the first five columns are Quorate's Python clients\n\n{table}"
