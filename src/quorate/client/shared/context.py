"""The state that all parts of one client share: its connection, sessions, name and background tasks."""

from __future__ import annotations

import asyncio
import os
import socket
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final, cast

from quorate.client.concurrency.task_group import BackgroundTasks
from quorate.client.etcd.errors import Unavailable
from quorate.client.shared.config import ClientSettings
from quorate.client.shared.exactly_once import CommitResult, SessionEnded
from quorate.client.shared.session import SessionPool
from quorate.client.shared.telemetry import make_client
from quorate.errors import OutcomeUnknown
from quorate.net.wire.etcd.etcd_pb2 import Compare, RequestOp

SESSION_TTL_S: Final = 10.0
"""TTL of the session that is used for exactly-once writes when the caller does not choose one."""
CLOSE_TIMEOUT_S: Final = 2.0
"""How long `close` tries to revoke the client's leases."""
MAX_SHARED_OBJECTS: Final = 10_000


class ClientContext:
    """The connection, sessions and background tasks of one client, which its recipes share.

    A context must be used on a single event loop.
    """

    def __init__(self, settings: ClientSettings) -> None:
        self.settings = settings
        self.random = settings.random
        self.etcd, self.observer = make_client(settings)
        self.owner = (settings.name or f"{socket.gethostname()}:{os.getpid()}").encode()
        self.sessions = SessionPool(self.etcd, self.owner, settings.timeout_s)
        self.tasks = BackgroundTasks()
        """Background tasks that are cancelled when the client is closed."""
        self.unfinished: dict[bytes, Callable[[], Awaitable[object]]] = {}
        """Idempotent writes that `close` completes before it ends the sessions, by the key that they concern."""
        self._sequence = 0
        self._shared: OrderedDict[tuple[object, object], Any] = OrderedDict()

    def next_sequence(self) -> int:
        """Return a number that is unique within this client."""
        self._sequence += 1
        return self._sequence

    async def commit(
        self, changes: Iterable[RequestOp], conditions: Iterable[Compare] = (), on_failure: Iterable[RequestOp] = ()
    ) -> CommitResult:
        """Commit a transaction exactly once, using a new session if necessary. See `ExactlyOnceCommitter.commit`.

        The changes must not depend on the session's lease.

        Raises:
            Refused: The transaction was not applied.
            OutcomeUnknown: The transaction may have been applied.
        """
        operations = ([*changes], [*conditions], [*on_failure])
        deadline_s = asyncio.get_running_loop().time() + self.settings.timeout_s
        session = await self.sessions.get_shared(SESSION_TTL_S)
        while True:
            try:
                return await session.exactly_once.commit(*operations, deadline_s)
            except SessionEnded as error:
                if isinstance(error.__cause__, OutcomeUnknown):
                    raise error.__cause__ from None
            try:
                async with asyncio.timeout_at(deadline_s):
                    session = await self.sessions.get_shared(SESSION_TTL_S)
            except TimeoutError:
                raise Unavailable(
                    f"the session ended, and no new one was granted within {self.settings.timeout_s:g} s; "
                    f"{self.etcd.failover.describe()}"
                ) from None

    def get_shared[S, *Ks](self, factory: Callable[[ClientContext, *Ks], S], *key: *Ks) -> S:
        """Return the cached result of `factory(context, *key)`, so that all users of one key can batch their work.

        The cache evicts the least recently used objects, so correctness must not depend on there being only one object
        per key.
        """
        if (factory, key) in self._shared:
            self._shared.move_to_end((factory, key))
        else:
            self._shared[factory, key] = factory(self, *key)
            if len(self._shared) > MAX_SHARED_OBJECTS:
                self._shared.popitem(last=False)
        return cast(S, self._shared[factory, key])

    async def close(self) -> None:
        """Cancel the background tasks, revoke the leases and close the connection.

        This completes even if the caller is cancelled. That happens when the client is closed inside a lock's block,
        because closing it loses the lock.
        """
        close_task = asyncio.create_task(self._close())
        try:
            await asyncio.shield(close_task)
        except asyncio.CancelledError:
            await asyncio.wait([close_task])
            raise

    async def _close(self) -> None:
        self.tasks.cancel()
        with suppress(TimeoutError):  # if no server is reachable, the leases expire on their own
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self._complete_unfinished()
                await self.sessions.close()
        await self.etcd.close()

    async def _complete_unfinished(self) -> None:
        if self.unfinished:
            for _ in "requested", "delivered":  # Wait for the cancellation of the background tasks.
                await asyncio.sleep(0)
            await asyncio.gather(*[write() for write in self.unfinished.values()], return_exceptions=True)
