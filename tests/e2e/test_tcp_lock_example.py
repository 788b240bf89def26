"""Tests for examples/tcp_lock with real processes: many clients, a killed node, and the line protocol."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

import pytest
from examples.tcp_lock.demo import Demo

from tests.support.deadlines import scaled

pytestmark = pytest.mark.processes


def logs(directory: Path) -> str:
    return "\n".join(f"--- {path.name}\n{path.read_text()}" for path in sorted(directory.glob("*.log")))


def test_lock_is_exclusive_and_granted_to_all_despite_leader_kill(tmp_path: Path) -> None:
    report = asyncio.run(asyncio.wait_for(Demo(tmp_path, 12, 3, 1.0, "paxos").run(), scaled(120)))
    assert report.killed_node >= 0
    assert (report.finished_clients, report.printer.uses >= 36) == (12, True), logs(tmp_path)
    assert (report.printer.overlaps, report.printer.stale_tokens) == (0, 0), logs(tmp_path)
    assert "Traceback" not in logs(tmp_path)


class LineClient:
    """A connection that sends and receives one line at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def connect(cls, server: str) -> LineClient:
        host, _, port = server.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port)))

    async def request(self, line: str, expected: str) -> None:
        self.writer.write(f"{line}\n".encode())
        await self.expect(expected)

    async def expect(self, *lines: str) -> None:
        for line in lines:
            assert (await self.reader.readline()).decode() == f"{line}\n"

    async def expect_eof(self) -> None:
        assert await self.reader.read() == b""
        self.writer.close()


def has_keepalive_timer(client: LineClient) -> bool:
    """Return whether the server's kernel runs a keep-alive timer for this client. It does not while it is sending."""
    ports = [f"{client.writer.get_extra_info(name)[1]:04X}" for name in ("peername", "sockname")]
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return any([row[1][-4:], row[2][-4:]] == ports and row[5].startswith("02:") for row in rows)


async def run_protocol_session(demo: Demo) -> None:
    for node in range(3):
        await demo.start(node)
    await demo.wait_for_leader()
    ann, bob, eve = [await LineClient.connect(server) for server in demo.servers]
    await ann.request("LOCK printer", "GRANTED printer 1")
    await bob.request("LOCK printer", "QUEUED printer 1")
    await eve.request("LOCK printer", "QUEUED printer 2")
    await eve.request("LOCK gate", "GRANTED gate 2")
    await bob.request("LOCK printer", "ERROR AlreadyRequestedError printer")
    await bob.request("UNLOCK gate", "ERROR NotRequestedError gate")
    await bob.request("OPEN printer", "ERROR expected LOCK name, UNLOCK name or LEADER")
    await bob.request("LOCK tür", "ERROR expected ASCII")
    await bob.request("UNLOCK printer", "RELEASED printer")
    await eve.expect("QUEUED printer 1")
    await bob.request("LOCK printer", "QUEUED printer 2")
    while not has_keepalive_timer(ann):  # noqa: ASYNC110 - only the kernel knows
        await asyncio.sleep(0.01)
    ann.writer.close()  # Her locks are released immediately.
    await eve.expect("GRANTED printer 3")
    await bob.expect("QUEUED printer 1")
    await bob.request("x" * 1000, "LOST printer")
    await bob.expect("ERROR closing: line is longer than 300 bytes")
    await bob.expect_eof()
    demo.processes[2].terminate()  # A graceful shutdown notifies the connected clients.
    await eve.expect("LOST printer", "LOST gate", "ERROR closing: this node is shutting down")
    await eve.expect_eof()
    # Wait here, or the demo's cleanup could send a second SIGTERM after the process has closed its event loop but
    # before it exits.
    assert await demo.processes[2].wait() == 0
    ann = await LineClient.connect(demo.servers[0])
    ann.writer.write(b"LOCK gate\n")
    assert (await ann.reader.readline()).startswith(b"GRANTED gate ")
    ann.writer.close()


def test_line_protocol_requests_and_responses(tmp_path: Path) -> None:
    demo = Demo(tmp_path, 0, 0, 5.0, "raft")

    async def run_and_stop(work: Coroutine[Any, Any, None]) -> None:
        try:
            await asyncio.wait_for(work, scaled(60))
        finally:
            await demo.stop()

    asyncio.run(run_and_stop(run_protocol_session(demo)))
    assert "Traceback" not in logs(tmp_path)
    assert {process.returncode for process in demo.processes.values()} == {0}, logs(tmp_path)
