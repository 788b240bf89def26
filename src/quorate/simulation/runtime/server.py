"""The listening socket of a simulated machine, as an asyncio server."""

from __future__ import annotations

import asyncio
import contextvars
import errno
from collections.abc import Callable
from typing import TYPE_CHECKING

from quorate.simulation.runtime.sockets import Address, StreamProtocol

if TYPE_CHECKING:
    from quorate.simulation.runtime.machine import Machine


class _BoundSocket:
    """A stand-in for a simulated server's listening socket that only reports its address."""

    def __init__(self, address: Address) -> None:
        self._address = address

    def getsockname(self) -> Address:
        return self._address


class SimulatedServer(asyncio.AbstractServer):
    """A simulated TCP listener. As in asyncio, closing it leaves its connections open."""

    def __init__(self, machine: Machine, address: Address, protocol_factory: Callable[[], StreamProtocol]) -> None:
        self.machine = machine
        self.address = address
        self.protocol_factory = protocol_factory
        self.context = contextvars.copy_context()
        self._network = machine.simulation.network
        self._serve_forever_future: asyncio.Future[None] | None = None
        self.sockets: tuple[_BoundSocket, ...] = (_BoundSocket(address),)

    async def start_serving(self) -> None:
        if self.machine.alive and self._network.listeners.setdefault(self.address, self) is not self:
            raise OSError(errno.EADDRINUSE, f"{self.address} is in use")
        if self._network.on_listening is not None:
            self._network.on_listening(self.address)

    async def serve_forever(self) -> None:
        await self.start_serving()
        self._serve_forever_future = self.get_loop().create_future()
        try:
            await self._serve_forever_future
        finally:
            self.close()

    def is_serving(self) -> bool:
        return self._network.listeners.get(self.address) is self

    def close(self) -> None:
        if self.is_serving():
            del self._network.listeners[self.address]
        self.sockets = ()
        if self._serve_forever_future is not None:
            self._serve_forever_future.cancel()

    def close_clients(self) -> None:
        raise NotImplementedError("a simulated server does not track its connections")

    def abort_clients(self) -> None:
        self.close_clients()

    async def wait_closed(self) -> None:
        """Return immediately. Unlike asyncio's server, this one does not wait for its connections."""

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self.machine.loop
