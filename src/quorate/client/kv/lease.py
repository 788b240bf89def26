"""Keys that end with their writer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol, Self

from quorate.client.concurrency.handoff import Handoff, Release, current_statement, tracked_exit
from quorate.client.concurrency.sync_wrapper import Face, calls, waits
from quorate.client.concurrency.task_group import plain
from quorate.client.shared.context import Core
from quorate.client.shared.session import Session


class LeaseId(Protocol):
    """A lease, as far as keys need it."""

    @property
    def id(self) -> int: ...


class AsyncLease:
    """Kept alive from the beginning of its `async with` block to the end.

    async with client.lease(ttl=10) as lease:
        await client.put("workers/7", "here", lease=lease)
    """

    def __init__(self, core: Core, ttl: float) -> None:
        self._core = core
        self._ttl_s = ttl
        self._session: Session | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def open(self) -> None:
        """No effect while it is open.  Raises Refused, OutcomeUnknown."""
        if not self.alive:
            self._session = await self._core.sessions.open(self._ttl_s)
            self._loop = asyncio.get_running_loop()

    async def close(self) -> None:
        """All keys that were written with it are deleted."""
        if self._session is not None:
            await self._session.close()

    def make_releaser(self) -> Release:
        """Return a function that closes the current lease, unless that has ended meanwhile."""
        session = self._session
        return lambda: session is not None and session.is_live and self._core.tasks.run(session.close())

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    @property
    def id(self) -> int:
        """As etcd's tools show it.  Raises RuntimeError before it is open."""
        if self._session is None:
            raise RuntimeError("the lease is not open: use it in a `with` block")
        return self._session.lease

    @property
    def alive(self) -> bool:
        """Whether its keys are certainly still there, by this machine's clock as it is now."""
        return self._session is not None and self._session.is_live

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call it when the lease ends, also by `close`, in the client's thread; it must not block."""
        if self._session is None or self._loop is None:
            raise RuntimeError("the lease is not open: use it in a `with` block")
        loop = self._loop
        plain(callback)
        self._session.on_end(lambda: loop.call_soon_threadsafe(callback))


class Lease(Face[AsyncLease]):
    """`AsyncLease` for blocking callers."""

    survives_fork = False

    open = waits(AsyncLease.open)
    close = waits(AsyncLease.close)
    on_lost = calls(AsyncLease.on_lost)

    @property
    def id(self) -> int:
        """As `AsyncLease.id`."""
        return self._core.id

    @property
    def alive(self) -> bool:
        """As `AsyncLease.alive`.  False in a child process: it is the parent's."""
        return self._portal.is_own and self._core.alive

    def __enter__(self) -> Self:
        Handoff(self.portal, current_statement(self)).run(self._core.open, lambda _: self._core.make_releaser())
        return self

    @tracked_exit
    def __exit__(self, *exc: object) -> None:
        self.close()
