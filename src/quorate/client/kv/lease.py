"""Leases that the client renews in the background, and whose keys are deleted when they are closed or expire."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol, Self

from quorate.client.concurrency.handoff import AcquisitionHandoff, Release, current_statement, tracked_exit
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, passthrough
from quorate.client.concurrency.task_group import require_sync_callback
from quorate.client.shared.context import ClientContext
from quorate.client.shared.session import Session


class LeaseLike(Protocol):
    """Any object with a lease ID, such as a `Lease` or an `AsyncLease`."""

    @property
    def id(self) -> int:
        """The ID of the lease."""
        ...


class AsyncLease:
    """A lease that the client keeps alive until it is closed. Its keys are deleted when it ends.

    Create it with `AsyncClient.lease`.

    Example:
        ```python
        async with client.lease(ttl=10) as lease:
            await client.put("workers/7", "here", lease=lease)
        ```
    """

    def __init__(self, context: ClientContext, ttl: float) -> None:
        self._context = context
        self._ttl_s = ttl
        self._session: Session | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    async def open(self) -> None:
        """Obtain the lease and start to keep it alive. Does nothing if it is already alive.

        Raises:
            ValueError: The TTL is not a positive number.
            Refused: The cluster was unavailable or did not grant the lease.
        """
        if not self.alive:
            self._session = await self._context.sessions.open(self._ttl_s)
            self._loop = asyncio.get_running_loop()

    async def close(self) -> None:
        """Revoke the lease, which deletes its keys. If the cluster is unreachable, the lease expires after its TTL."""
        if self._session is not None:
            await self._session.close()

    def _make_releaser(self) -> Release:
        """Return a function that closes the current lease, unless that has ended meanwhile."""
        session = self._session
        return lambda: session is not None and session.is_live and self._context.tasks.spawn(session.close())

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.close()

    @property
    def id(self) -> int:
        """The lease ID, as etcd's tools use it.

        Raises:
            RuntimeError: The lease has not been opened.
        """
        if self._session is None:
            raise RuntimeError("the lease is not open: use it in a `with` block")
        return self._session.lease

    @property
    def alive(self) -> bool:
        """Whether the lease is guaranteed not to have expired, according to the local clock."""
        return self._session is not None and self._session.is_live

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Register a callback for the end of the lease, whether it expires, is revoked or is closed.

        Args:
            callback: Called without arguments on the client's event loop. It must not block.

        Raises:
            RuntimeError: The lease has not been opened.
            TypeError: `callback` is a coroutine function.
        """
        if self._session is None or self._loop is None:
            raise RuntimeError("the lease is not open: use it in a `with` block")
        loop = self._loop
        require_sync_callback(callback)
        self._session.on_end(lambda: loop.call_soon_threadsafe(callback))


class Lease(SyncWrapper[AsyncLease]):
    """A lease for blocking code, kept alive until it is closed. Its keys are deleted when it ends.

    Create it with `Client.lease`.

    Example:
        ```python
        with client.lease(ttl=10) as lease:
            client.put("workers/7", "here", lease=lease)
        ```
    """

    _survives_fork = False

    open = blocking(AsyncLease.open)
    close = blocking(AsyncLease.close)
    on_lost = passthrough(AsyncLease.on_lost)

    @property
    def id(self) -> int:
        """The lease ID, as etcd's tools use it.

        Raises:
            RuntimeError: The lease has not been opened.
        """
        return self._wrapped.id

    @property
    def alive(self) -> bool:
        """Whether the lease is guaranteed not to have expired, according to the local clock.

        False in a forked child.
        """
        return self._portal.is_current_process and self._wrapped.alive

    def __enter__(self) -> Self:
        AcquisitionHandoff(self._current_portal, current_statement(self)).run(
            self._wrapped.open, lambda _: self._wrapped._make_releaser()
        )
        return self

    @tracked_exit
    def __exit__(self, *exc: object) -> None:
        self.close()
