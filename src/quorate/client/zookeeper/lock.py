"""ZooKeeper lock and election recipes that interoperate with kazoo's `Lock` and `Election`.

The guarantees are the same as those of `quorate.client.recipes.lock`. The fencing token is the zxid at which the
holder's znode was created, so it increases from one holder to the next.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Callable
from typing import Final

from quorate.client.recipes.election import Leader
from quorate.client.recipes.wait_queue import Contender
from quorate.client.shared.session import CLOCK_MARGIN
from quorate.client.shared.wait_timeout import has_passed, wait_deadline
from quorate.client.zookeeper.client import SessionState, ZooKeeperClient
from quorate.client.zookeeper.errors import (
    ConnectionLoss,
    NoAuth,
    NodeExists,
    NoNode,
    SessionExpired,
    ZooKeeperClientClosed,
    ZooKeeperError,
    translate_errors,
)
from quorate.client.zookeeper.watches import WatchEvent
from quorate.errors import LockLost, NotAcquired, Refused, Unavailable
from quorate.net.wire.zookeeper.protocol import AclEntry

LOCK_MARKER: Final = "__lock__"
RETRY_DELAY_S: Final = 0.2
_CONTENDER_PATTERN: Final = re.compile(rf"{LOCK_MARKER}(-?\d{{10}})$")


async def ensure_path(client: ZooKeeperClient, path: str) -> tuple[AclEntry, ...]:
    """Create a znode and its parents, unless they exist, and return its ACL, which a new child must be given.

    ZooKeeper's ACLs are not inherited, so each new znode gets a copy of the ACL of the nearest existing ancestor.

    Raises:
        Refused: That ACL cannot be copied. Nothing was created.
    """
    path = path or "/"
    while True:
        with contextlib.suppress(NoNode):
            return await _read_acl(client, path)
        acl = await ensure_path(client, path.rpartition("/")[0])
        # Another client may create the znode with a different ACL, or delete its parent.
        with contextlib.suppress(NodeExists, NoNode):
            await client.create(path, acl=acl)
            return acl


async def _read_acl(client: ZooKeeperClient, path: str) -> tuple[AclEntry, ...]:
    with contextlib.suppress(NoAuth):
        acl, _ = await client.get_acl(path)
        # Without the admin permission, the server replaces the hash of each password with `x`.
        if not any(entry.scheme == b"digest" and entry.identity.endswith(b":x") for entry in acl):
            return acl
    raise Refused(
        f"permission denied: a new znode inherits the ACL of {path}, which this client cannot read in full. "
        "Give the user and password of an identity that has the admin permission on it"
    )


class AsyncZnodeLock:
    """A single-use, kazoo-compatible lock that is based on ephemeral sequential znodes.

    The lock owns `client` and lasts as long as that client's session. Its methods mirror those of `AsyncBaseLock`.
    """

    def __init__(self, client: ZooKeeperClient, path: str, owner: str, timeout: float | None) -> None:
        self._client = client
        self._path = path
        self._owner = owner
        self._timeout_s = timeout
        self._node_prefix = f"{client.unique_name()}{LOCK_MARKER}"
        """A unique name prefix, by which the lock finds its znode if the reply to the create request is lost."""
        self._node_name = ""
        self._callbacks: list[Callable[[], object]] = []
        self._is_lost = False
        self._loss_watcher: asyncio.Task[None] | None = None
        self.token = 0
        """The fencing token, or 0 while the lock is not acquired."""

    @property
    def server(self) -> str:
        """The `host:port` of the most recent connection."""
        return self._client.server

    @property
    def remaining(self) -> float:
        """Seconds for which the session stays valid even if no server responds again, or 0 if the lock is not held."""
        if not self.token or self._is_lost or self._client.state in (SessionState.EXPIRED, SessionState.CLOSED):
            return 0.0
        expires_at_s = (self._client._confirmed_at_s or 0.0) + self._client.timeout_ms / 1000 * (1 - CLOCK_MARGIN)
        return max(expires_at_s - asyncio.get_running_loop().time(), 0.0)

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Register a callback that runs when the session ends or the lock's znode is deleted."""
        self._callbacks.append(callback)

    async def acquire(self) -> int:
        """Wait until the lock is acquired, and return the fencing token.

        Raises:
            NotAcquired: Another client still held the lock after the timeout.
            Refused: The ACL of the lock's path denies access, or cannot be copied.
            Unavailable: The cluster did not respond.
        """
        deadline = wait_deadline(self._timeout_s, f"acquire the lock {self._path}", self._client._failover)
        try:
            with translate_errors(self._path):
                async with deadline as deadline_s:
                    await self._client.start()
                    await self._enqueue()
                    while (predecessor := await self._find_predecessor()) is not None:
                        if has_passed(deadline_s):
                            raise NotAcquired(
                                f"the lock {self._path} could not be acquired within {self._timeout_s:g} s"
                            )
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout_at(deadline_s):
                                await self._wait_for_change(predecessor)
        except NotAcquired, Unavailable:
            await self.close()
            raise
        self._loss_watcher = asyncio.ensure_future(self._watch_for_loss())
        return self.token

    async def _enqueue(self) -> None:
        """Create this lock's znode exactly once, even if a reply is lost."""
        while not self._node_name:
            with contextlib.suppress(ConnectionLoss):
                acl = await ensure_path(self._client, self._path)
                self._node_name = next(
                    (name for name in await self._list_queue() if name.startswith(self._node_prefix)), ""
                )
                if not self._node_name:
                    path, owner = f"{self._path}/{self._node_prefix}", self._owner.encode()
                    created_path = await self._client.create(path, owner, ephemeral=True, sequential=True, acl=acl)
                    self._node_name = created_path.rpartition("/")[2]

    async def _list_queue(self) -> list[str]:
        """Return the names of the contenders' znodes, oldest first."""
        names = await self._client.get_children(self._path)
        return sorted((name for name in names if _CONTENDER_PATTERN.search(name)), key=lambda name: name[-10:])

    async def _find_predecessor(self) -> str | None:
        """Return the name of the preceding znode. If there is none, set `token` and return `None`."""
        while True:
            with contextlib.suppress(ConnectionLoss):
                queue = await self._list_queue()
                stat = await self._client.exists(f"{self._path}/{self._node_name}")
                if stat is None:
                    raise NoNode(f"{self._path}/{self._node_name}: another client deleted this lock's znode")
                index = queue.index(self._node_name)
                if index:
                    return queue[index - 1]
                self.token = stat.czxid
                return None

    async def _wait_for_change(self, name: str) -> bool:
        """Wait until a contender's znode changes or the connection is lost. Return False if it does not exist."""
        changed = asyncio.Event()

        def on_event(event: WatchEvent) -> None:
            changed.set()

        with contextlib.suppress(ConnectionLoss):
            if await self._client.exists(f"{self._path}/{name}", on_event) is None:
                return False
            await changed.wait()
        return True

    async def _watch_for_loss(self) -> None:
        while not self._is_lost:
            try:
                self._is_lost = not await self._wait_for_change(self._node_name)
            except SessionExpired, ZooKeeperClientClosed:
                self._is_lost = True
            except ZooKeeperError:
                await asyncio.sleep(RETRY_DELAY_S)
        for callback in self._callbacks:
            callback()

    async def release(self) -> None:
        """Release the lock and close its session. Raises `LockLost` if the lock had already been lost."""
        was_held = self.remaining > 0
        await self.close()
        if not was_held:
            raise LockLost(f"the lock {self._path} was lost: another client may hold it now")

    async def close(self) -> None:
        """Close the session, which deletes the lock's znode."""
        self._callbacks.clear()
        self.token = 0
        await self._client.close()

    async def holders(self) -> list[Contender]:
        """Return the current holder in a list, which is empty if the lock is free."""
        return (await self._read_contenders())[:1]

    async def waiters(self) -> list[Contender]:
        """Return the waiting clients in the order in which they will acquire the lock."""
        return (await self._read_contenders())[1:]

    async def _read_contenders(self) -> list[Contender]:
        contenders = []
        for name in await self._list_queue():
            with contextlib.suppress(NoNode):
                data, stat = await self._client.get(f"{self._path}/{name}")
                contenders.append(Contender(stat.czxid, data.decode(errors="replace")))
        return contenders


class AsyncZnodeElection(AsyncZnodeLock):
    """A kazoo-compatible leader election, in which the holder of the lock is the leader."""

    async def observe(self) -> AsyncIterator[Leader]:
        """Yield the current leader and each later one. A leader with a very short term may be skipped."""
        previous: Leader | None = None
        while True:
            with translate_errors(self._path), contextlib.suppress(ConnectionLoss):
                await self._client.start()
                if await self._client.exists(self._path) is None:  # An observer may be unable to read the ACL.
                    await ensure_path(self._client, self._path)
                queue = await self._list_queue()
                if not queue:
                    await self._wait_for_children()
                    continue
                with contextlib.suppress(NoNode):
                    data, stat = await self._client.get(f"{self._path}/{queue[0]}")
                    if (leader := Leader(stat.czxid, data.decode(errors="replace"))) != previous:
                        previous = leader
                        yield leader
                await self._wait_for_change(queue[0])

    async def _wait_for_children(self) -> None:
        changed = asyncio.Event()
        if not await self._client.get_children(self._path, lambda event: changed.set()):
            await changed.wait()
