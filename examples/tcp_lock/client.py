"""A client for the example TCP lock service, usable as a command or as a template.

python -m examples.tcp_lock.client printer --hold 5
"""

from __future__ import annotations

import argparse
import asyncio
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress

from examples.tcp_lock.server import CLIENT_PORT, LEASE_S, enable_keepalive


class LockLostError(Exception):
    """The lock or the position in its queue was lost with the connection. The client must request the lock again."""


class LockClient:
    """Acquires locks, one at a time, over a connection to any server of the example lock service."""

    def __init__(self, servers: Sequence[str], on_position: Callable[[int], None] = lambda position: None) -> None:
        """Create a client for `servers`, given as "host:port".

        `on_position` is called with the number of clients ahead in the queue whenever that number changes.
        """
        self._servers = random.sample(servers, len(servers))
        self._on_position = on_position
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None

    @asynccontextmanager
    async def lock(self, name: str) -> AsyncIterator[HeldLock]:
        """Wait for the lock, hold it inside the `async with` block, and release it.

        The protected resource must reject fencing tokens lower than the highest that it has seen. No lock service can
        stop a client that was paused for too long from believing that it still holds the lock.

        Raises:
            LockLostError: The connection or session ended. A new request joins the end of the queue.
        """
        try:
            reader = await self._send_lock_request(name)
            while (words := await _read_words(reader))[:2] != ["GRANTED", name]:
                if words[:2] != ["QUEUED", name]:
                    raise LockLostError(" ".join(words) or "the connection was closed")
                self._on_position(int(words[2]))
            held = HeldLock(int(words[2]), asyncio.create_task(_read_words(reader)))
            try:
                yield held
                if held.is_lost():
                    raise LockLostError(f"{name} was lost while it was held")
                assert self._writer is not None
                self._writer.write(f"UNLOCK {name}\n".encode())
                if await held.next_line != ["RELEASED", name]:
                    raise LockLostError(f"{name} was lost while it was held")
            finally:
                held.next_line.cancel()
        except BaseException:
            # The protocol state is unknown, so the connection cannot be reused.
            await self.close()
            raise

    async def _send_lock_request(self, name: str) -> asyncio.StreamReader:
        if self._reader is None:
            for _ in self._servers:
                self._servers.append(self._servers.pop(0))
                host, _, port = self._servers[0].rpartition(":")
                with suppress(OSError):
                    connecting = asyncio.open_connection(host, int(port))
                    reader, writer = await asyncio.wait_for(connecting, LEASE_S)
                    enable_keepalive(writer, LEASE_S)
                    self._reader, self._writer = reader, writer
                    break
        if self._reader is None or self._writer is None:
            raise LockLostError("no server can be reached")
        self._writer.write(f"LOCK {name}\n".encode())
        return self._reader

    async def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
            with suppress(OSError):
                await self._writer.wait_closed()
        self._reader = self._writer = None


class HeldLock:
    """A granted lock with its fencing token, valid until `is_lost` returns True."""

    def __init__(self, token: int, next_line: asyncio.Task[list[str]]) -> None:
        self.token = token
        """The fencing token, which is higher than that of every previous holder."""
        self.next_line = next_line
        """The server's next line. If it arrives before the client sends UNLOCK, the lock is lost."""

    def is_lost(self) -> bool:
        return self.next_line.done()

    async def wait_lost(self) -> None:
        """Wait until the lock is lost."""
        await asyncio.wait([self.next_line])


async def _read_words(reader: asyncio.StreamReader) -> list[str]:
    """Read one line and return its words, or an empty list if the connection is closed."""
    try:
        return (await reader.readuntil(b"\n")).decode().split()
    except asyncio.IncompleteReadError, OSError:
        return []


async def hold_lock(servers: Sequence[str], name: str, hold_s: float) -> None:
    client = LockClient(servers, lambda position: print(f"{position} ahead in the queue", flush=True))
    while True:
        try:
            async with client.lock(name) as held:
                print(f"holding {name} for {hold_s:g} s, token {held.token}", flush=True)
                with suppress(TimeoutError):
                    await asyncio.wait_for(held.wait_lost(), hold_s)
            print(f"released {name}", flush=True)
            return await client.close()
        except LockLostError as error:
            print(f"{error}; retrying", flush=True)
            await asyncio.sleep(0.5)


def main() -> None:
    parser = argparse.ArgumentParser(description="Acquire a lock, hold it for a while, and release it.")
    parser.add_argument("name")
    parser.add_argument("--hold", type=float, default=5.0, metavar="SECONDS")
    parser.add_argument(
        "--servers",
        default=",".join(f"127.0.0.1:{CLIENT_PORT + node}" for node in range(3)),
        help="host:port,... (default: %(default)s)",
    )
    arguments = parser.parse_args()
    with suppress(KeyboardInterrupt):
        asyncio.run(hold_lock(arguments.servers.split(","), arguments.name, arguments.hold))


if __name__ == "__main__":
    main()
