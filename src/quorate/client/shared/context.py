"""What all parts of one client share: its connection, its sessions, its name."""

from __future__ import annotations

import asyncio
import os
import socket
from collections import OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final, TypeVar, cast

from quorate.client.concurrency.task_group import Tasks
from quorate.client.shared.config import Settings
from quorate.client.shared.exactly_once import Commit, SessionEnded
from quorate.client.shared.session import Sessions
from quorate.client.shared.telemetry import make_client
from quorate.errors import OutcomeUnknown
from quorate.wire.etcd.messages import Compare, RequestOp

S = TypeVar("S")
SESSION_TTL_S: Final = 10.0
"""Of the session that changes are made in, where the caller has no say."""
CLOSE_LIMIT_S: Final = 2.0
"""So long `close` tries to give leases back."""
SHARED_LIMIT: Final = 10_000


class Core:
    """Belongs to the event loop on which it is made."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.random = settings.random
        self.etcd, self.observer = make_client(settings)
        self.owner = (settings.name or f"{socket.gethostname()}:{os.getpid()}").encode()
        self.sessions = Sessions(self.etcd, self.owner, settings.timeout_s)
        self.tasks = Tasks()
        """They end with the client."""
        self._number = 0
        self._shared: OrderedDict[tuple[object, bytes], Any] = OrderedDict()

    def next_number(self) -> int:
        """Each only once."""
        self._number += 1
        return self._number

    async def commit(
        self, changes: Iterable[RequestOp], conditions: Iterable[Compare] = (), otherwise: Iterable[RequestOp] = ()
    ) -> Commit:
        """Changes of keys without a lease, done exactly once: see `Once.commit`.  Raises Refused, OutcomeUnknown."""
        what = ([*changes], [*conditions], [*otherwise])
        until_s = asyncio.get_running_loop().time() + self.settings.timeout_s
        while True:
            session = await self.sessions.live(SESSION_TTL_S)
            try:
                return await session.once.commit(*what, until_s)
            except SessionEnded as error:
                if isinstance(error.__cause__, OutcomeUnknown):
                    raise error.__cause__ from None

    def shared(self, make: Callable[[Core, bytes], S], key: bytes) -> S:
        """What `make(core, key)` gave before, so that all who work on one key work together.

        Only those that were used last are kept: nothing may depend on there being only one.
        """
        if (make, key) in self._shared:
            self._shared.move_to_end((make, key))
        else:
            self._shared[make, key] = make(self, key)
            if len(self._shared) > SHARED_LIMIT:
                self._shared.popitem(last=False)
        return cast(S, self._shared[make, key])

    async def close(self) -> None:
        """Done to the end, although whoever closes the client in the block of a lock is cancelled: the lock is lost."""
        closing = asyncio.create_task(self._close())
        try:
            await asyncio.shield(closing)
        except asyncio.CancelledError:
            await asyncio.wait([closing])
            raise

    async def _close(self) -> None:
        self.tasks.cancel()
        with suppress(TimeoutError):  # without a server, leases end by themselves
            async with asyncio.timeout(CLOSE_LIMIT_S):
                await self.sessions.close()
        await self.etcd.close()
