"""Tests for accepting bursts of connections, and for running out of file descriptors."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from typing import Any

import pytest
import uvloop

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.scheduler import Scheduler
from quorate.net.listener import Listener
from quorate.net.server.input_scheduler import InputScheduler
from quorate.services.consul.dns.server import UdpSocket
from tests.support.net.raw_grpc_clients import until

HOST = "127.0.0.1"
CONNECTION_COUNT = 200
"""Exceeds the event loops' default listen backlog of 100."""
Run = Callable[[Coroutine[Any, Any, None]], None]
every_real_loop = pytest.mark.parametrize("run", [asyncio.run, uvloop.run])


class RecordingProtocol(asyncio.Protocol):
    """Adds itself to `connections` and records the data that it receives."""

    def __init__(self, connections: list[RecordingProtocol]) -> None:
        self.connections = connections
        self.received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.connections.append(self)

    def data_received(self, data: bytes) -> None:
        self.received += data


async def listen(protocol_factory: Callable[[], asyncio.Protocol]) -> Listener:
    listener = Listener(protocol_factory, InputScheduler(Scheduler(), MemoryBudget()), 1.0)
    await listener.bind(HOST, 0)
    return listener


@every_real_loop
def test_many_connections_are_accepted_in_few_loop_iterations(run: Run) -> None:
    """By default, uvloop accepts only one connection per iteration."""

    async def work() -> None:
        connections: list[RecordingProtocol] = []
        server = await listen(lambda: RecordingProtocol(connections))
        address = (HOST, server.port)
        with ExitStack() as stack:
            for number in range(CONNECTION_COUNT):
                stack.enter_context(socket.create_connection(address, 0.5)).sendall(bytes([number]))
            iterations = 0
            while sum(len(connection.received) for connection in connections) < CONNECTION_COUNT:
                await asyncio.sleep(0)
                iterations += 1
            assert iterations < CONNECTION_COUNT / 2
            assert {connection.received for connection in connections} == {
                bytes([number]) for number in range(CONNECTION_COUNT)
            }
            server.close()
        with pytest.raises(OSError):
            socket.create_connection(address)

    run(work())


def test_descriptor_exhaustion_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def failing_accept(_: socket.socket) -> None:
        raise OSError(24, "Too many open files")

    async def work() -> None:
        connections: list[RecordingProtocol] = []
        server = await listen(lambda: RecordingProtocol(connections))
        monkeypatch.setattr(socket.socket, "accept", failing_accept)
        for count in (1, 2):
            with socket.create_connection((HOST, server.port)):
                while len(connections) < count:  # noqa: ASYNC110 (there is no event to wait for)
                    await asyncio.sleep(0)
                await asyncio.sleep(0)
        server.close()

    with caplog.at_level(logging.ERROR):
        uvloop.run(work())
    assert caplog.messages == ["cannot accept connections: [Errno 24] Too many open files"]


def test_asyncio_reports_descriptor_exhaustion_at_most_twice_per_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    def accept(_: socket.socket) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def work() -> None:
        reports: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
        server = await listen(asyncio.Protocol)
        monkeypatch.setattr(socket.socket, "accept", accept)
        with socket.create_connection((HOST, server.port)):
            await until(lambda: bool(reports))
        server.close()
        assert len(reports) <= 2, "asyncio calls accept `backlog` or `backlog + 1` times, depending on its version"

    asyncio.run(work())


@every_real_loop
def test_port_conflict_names_the_address_whenever_it_appears(run: Run) -> None:
    async def scenario() -> None:
        scheduler = InputScheduler(Scheduler(), MemoryBudget())
        first, second = (Listener(asyncio.Protocol, scheduler, 1) for _ in range(2))
        await first.bind(HOST, 0, start_serving=False)
        port = first.port
        expected = rf"cannot listen on {HOST}:{port} \(TCP\): address already in use"
        with pytest.raises(OSError, match=expected):
            await second.bind(HOST, port)  # Linux allows this, because the first socket is not listening yet.
            await first.start_serving()
        first.close()
        second.close()
        with socket.create_server((HOST, port)), pytest.raises(OSError, match=expected):
            await Listener(asyncio.Protocol, scheduler, 1).bind(HOST, port)

    run(scenario())


def test_udp_port_conflict_names_the_address() -> None:
    async def scenario() -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as other:
            other.bind((HOST, 0))
            with pytest.raises(OSError, match=rf"cannot listen on {HOST}:{other.getsockname()[1]} \(UDP\)"):
                UdpSocket(socket.AF_INET, other.getsockname(), 512, lambda *_: None)

    asyncio.run(scenario())
