"""Who connects is let in, however many come at once."""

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

from quorate.net.server.acceptor import listen
from tests.support.net.raw_grpc_clients import until

HOST = "127.0.0.1"
CROWD = 200
"""Loops by themselves have the system keep 100 waiting."""
Run = Callable[[Coroutine[Any, Any, None]], None]
every_real_loop = pytest.mark.parametrize("run", [asyncio.run, uvloop.run])


class Guest(asyncio.Protocol):
    def __init__(self, guests: list[Guest]) -> None:
        self.guests = guests
        self.heard = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.guests.append(self)

    def data_received(self, data: bytes) -> None:
        self.heard += data


@every_real_loop
def test_a_crowd_is_accepted_in_a_few_turns_of_the_loop(run: Run) -> None:
    """uvloop alone takes a turn for each."""

    async def work() -> None:
        guests: list[Guest] = []
        server = await listen(lambda: Guest(guests), HOST, 0)
        address = server.sockets[0].getsockname()
        with ExitStack() as stack:
            for number in range(CROWD):
                stack.enter_context(socket.create_connection(address, 0.5)).sendall(bytes([number]))
            turns = 0
            while sum(len(guest.heard) for guest in guests) < CROWD:
                await asyncio.sleep(0)
                turns += 1
            assert turns < CROWD / 2
            assert {guest.heard for guest in guests} == {bytes([number]) for number in range(CROWD)}
            server.close()
        with pytest.raises(OSError):
            socket.create_connection(address)

    run(work())


def test_a_lack_of_descriptors_is_told_once(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    def refuse(_: socket.socket) -> None:
        raise OSError(24, "Too many open files")

    async def work() -> None:
        guests: list[Guest] = []
        server = await listen(lambda: Guest(guests), HOST, 0)
        monkeypatch.setattr(socket.socket, "accept", refuse)
        for count in (1, 2):
            with socket.create_connection(server.sockets[0].getsockname()):
                while len(guests) < count:  # noqa: ASYNC110 (it is no event's)
                    await asyncio.sleep(0)
                await asyncio.sleep(0)
        server.close()

    with caplog.at_level(logging.ERROR):
        uvloop.run(work())
    assert caplog.messages == ["connections cannot be accepted: [Errno 24] Too many open files"]


def test_asyncio_reports_a_lack_of_descriptors_once_per_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    def accept(_: socket.socket) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def work() -> None:
        reports: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
        server = await listen(asyncio.Protocol, HOST, 0)
        monkeypatch.setattr(socket.socket, "accept", accept)
        with socket.create_connection(server.sockets[0].getsockname()):
            await until(lambda: bool(reports))
        server.close()
        assert len(reports) == 1

    asyncio.run(work())
