"""Demo: checks mutual exclusion while many clients compete for one lock and the leader of three nodes is killed.

python -m examples.tcp_lock.demo
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from examples.tcp_lock.client import HeldLock, LockClient, LockLostError

from quorate.testing import loopback_ports

LOCK_NAME = "printer"
NODES = 3


@dataclass
class Printer:
    """The resource that the lock protects. It counts overlapping holders and stale fencing tokens."""

    users: dict[int, HeldLock] = field(default_factory=dict)
    highest_token: int = 0
    uses: int = 0
    overlaps: int = 0
    """How often a client started while another client still believed that it held the lock."""
    stale_tokens: int = 0

    def begin(self, client: int, held: HeldLock) -> None:
        self.overlaps += any(not other.is_lost() for other in self.users.values())
        self.stale_tokens += held.token <= self.highest_token
        self.highest_token = max(self.highest_token, held.token)
        self.users[client] = held
        self.uses += 1

    def end(self, client: int) -> None:
        del self.users[client]


@dataclass
class Report:
    """The statistics of one run of the lock demo."""

    printer: Printer = field(default_factory=Printer)
    wait_times_s: list[float] = field(default_factory=list)
    lost_requests: int = 0
    """The number of locks and queue positions that were lost with their connection and requested again."""
    killed_node: int = -1
    finished_clients: int = 0
    """The number of clients that completed all their rounds."""


class Demo:
    """Runs three lock server processes and in-process clients, and kills the leader partway through."""

    def __init__(self, directory: Path, clients: int, rounds: int, lease_s: float, protocol: str) -> None:
        self.ports = ExitStack()
        addresses = [f"127.0.0.1:{port}" for port in self.ports.enter_context(loopback_ports(2 * NODES))]
        self.members, self.servers = addresses[:NODES], addresses[NODES:]
        self.directory = directory
        self.clients = clients
        self.rounds = rounds
        self.lease_s = lease_s
        self.protocol = protocol
        self.report = Report()
        self.kill_trigger = asyncio.Event()
        self.processes: dict[int, asyncio.subprocess.Process] = {}

    async def start(self, node: int) -> None:
        options = {
            "--node": str(node),
            "--members": ",".join(self.members),
            "--listen": self.servers[node],
            "--data": str(self.directory / f"node-{node}"),
            "--protocol": self.protocol,
            "--lease": str(self.lease_s),
        }
        args = [word for option in options.items() for word in option]
        with self._open_log(node) as log:
            self.processes[node] = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                "examples.tcp_lock.server",
                *args,
                cwd=Path(__file__).parents[2],
                stdout=log,
                stderr=log,
            )

    def _open_log(self, node: int) -> BinaryIO:
        return open(self.directory / f"node-{node}.log", "ab")

    async def wait_for_leader(self) -> int:
        """Wait until there is a leader and return its node ID. Raise `RuntimeError` if a node has exited."""
        while True:
            for node in self.processes:
                if self.processes[node].returncode is not None:
                    raise RuntimeError(f"node {node} exited with code {self.processes[node].returncode}")
                host, _, port = self.servers[node].rpartition(":")
                try:
                    reader, writer = await asyncio.open_connection(host, int(port))
                except OSError:
                    continue
                writer.write(b"LEADER\n")
                response = (await reader.readline()).decode().split()
                writer.close()
                if response[:1] == ["LEADER"] and response[1] != "-":
                    return int(response[1])
            await asyncio.sleep(0.05)

    async def run_client(self, number: int) -> None:
        """Run one client until it has held the lock `rounds` times, retrying whenever the lock is lost."""
        client, printer, completed = LockClient(self.servers), self.report.printer, 0
        requested_s = time.monotonic()
        while completed < self.rounds:
            try:
                async with client.lock(LOCK_NAME) as held:
                    self.report.wait_times_s.append(time.monotonic() - requested_s)
                    printer.begin(number, held)
                    if printer.uses * 3 >= self.clients * self.rounds:
                        self.kill_trigger.set()
                    try:
                        await asyncio.sleep(0.002)
                    finally:
                        printer.end(number)
                completed, requested_s = completed + 1, time.monotonic()
            except LockLostError:
                self.report.lost_requests += 1
                await asyncio.sleep(0.1)
        await client.close()
        self.report.finished_clients += 1

    async def kill_and_restart_leader(self) -> None:
        await self.kill_trigger.wait()
        node = self.report.killed_node = await self.wait_for_leader()
        process = self.processes.pop(node)
        process.kill()
        await process.wait()
        print(f"killed the leader, node {node}, after {self.report.printer.uses} lock acquisitions", flush=True)
        await asyncio.sleep(self.lease_s)
        await self.start(node)
        print(f"restarted node {node}", flush=True)

    async def run(self) -> Report:
        try:
            await asyncio.gather(*(self.start(node) for node in range(NODES)))
            print(f"node {await self.wait_for_leader()} leads; {self.clients} clients want the lock", flush=True)
            clients = [self.run_client(number) for number in range(self.clients)]
            await asyncio.gather(self.kill_and_restart_leader(), *clients)
            return self.report
        finally:
            await self.stop()

    async def stop(self) -> None:
        for process in self.processes.values():
            if process.returncode is None:
                process.terminate()
        await asyncio.gather(*(process.wait() for process in self.processes.values()))
        self.ports.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--rounds", type=int, default=5, help="lock acquisitions per client (default: %(default)s)")
    parser.add_argument("--lease", type=float, default=1.5, help="lease duration in seconds (default: %(default)s)")
    parser.add_argument("--protocol", default="paxos", choices=("raft", "paxos", "zab"))
    arguments = parser.parse_args()
    if min(arguments.clients, arguments.rounds) < 1:
        parser.error("--clients and --rounds must be at least 1")
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tcp-lock-")))
        demo = Demo(directory, arguments.clients, arguments.rounds, arguments.lease, arguments.protocol)
        try:
            report = asyncio.run(demo.run())
        except KeyboardInterrupt:
            raise SystemExit(130) from None
    printer = report.printer
    print(
        f"{report.finished_clients} of {arguments.clients} clients held the lock {arguments.rounds} times each; "
        f"overlapping holders: {printer.overlaps}; stale tokens: {printer.stale_tokens}\n{report.lost_requests} "
        f"requests were lost with the node and retried; longest wait {max(report.wait_times_s):.2f} s"
    )
    if report.finished_clients < arguments.clients or printer.overlaps or printer.stale_tokens:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
