"""ZooKeeper's lock, in the layout of kazoo's `Lock` and `Election`: all of them can stand in one line.

Promises and non-promises are those of `recipes/lock.py`.  The fencing token is the zxid at which the place in the line
was made.  It grows from holder to holder.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import uuid
from collections.abc import AsyncIterator, Callable
from typing import Final

from quorate.client.recipes.election import Leader
from quorate.client.recipes.wait_queue import Contender
from quorate.client.shared.session import CLOCK_MARGIN
from quorate.client.shared.wait_timeout import has_passed, wait_limit
from quorate.client.zookeeper.client import State, ZooKeeperClient
from quorate.client.zookeeper.errors import (
    ClientClosed,
    ConnectionLoss,
    NodeExists,
    NoNode,
    SessionExpired,
    ZooKeeperError,
    as_common_errors,
)
from quorate.client.zookeeper.watches import WatchEvent
from quorate.errors import LockLost, NotAcquired, Unavailable

MARK: Final = "__lock__"
RETRY_DELAY_S: Final = 0.2
_PLACE: Final = re.compile(rf"{MARK}(-?\d{{10}})$")


async def make_path(client: ZooKeeperClient, path: str) -> None:
    """A znode and its parents, unless they exist."""
    if not path:
        return
    try:
        await client.create(path)
    except NodeExists:
        return
    except NoNode:
        await make_path(client, path.rpartition("/")[0])
        await make_path(client, path)


class AsyncZnodeLock:
    """Held once.  `client` is its own: the lock lasts as long as the client's session.

    Its methods are those of `AsyncBaseLock`.
    """

    def __init__(self, client: ZooKeeperClient, path: str, owner: str, timeout: float | None) -> None:
        self._client = client
        self._path = path
        self._owner = owner
        self._timeout_s = timeout
        self._mark = f"{uuid.uuid4().hex}{MARK}"
        """By it the place is found when the answer to its creation was lost."""
        self._place = ""
        self._vouched_at_s = 0.0
        self._callbacks: list[Callable[[], object]] = []
        self._is_lost = False
        self._end: asyncio.Task[None] | None = None
        self.token = 0
        """0 until it is acquired."""

    @property
    def server(self) -> str:
        """host:port of the newest connection."""
        return self._client.server

    @property
    def remaining(self) -> float:
        """Seconds for which it is certainly ours though no server is heard again; 0 where it is not held."""
        if not self.token or self._is_lost or self._client.state in (State.EXPIRED, State.CLOSED):
            return 0.0
        vouched_at_s = max(self._vouched_at_s, self._client.vouched_at_s or 0.0)
        lives_until_s = vouched_at_s + self._client.timeout_ms / 1000 * (1 - CLOCK_MARGIN)
        return max(lives_until_s - asyncio.get_running_loop().time(), 0.0)

    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call it when the session has ended or the lock's znode is deleted."""
        self._callbacks.append(callback)

    async def acquire(self) -> int:
        """Returns the fencing token.  Raises NotAcquired, or Unavailable if the cluster does not answer."""
        limit = wait_limit(self._timeout_s, f"acquire the lock {self._path}", self._connection_error)
        try:
            with as_common_errors(self._path):
                async with limit as deadline_s:
                    await self._client.start()
                    await self._enter()
                    while (in_front := await self._in_front()) is not None:
                        if has_passed(deadline_s):
                            raise NotAcquired(f"the lock {self._path} was not to be had within {self._timeout_s:g} s")
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout_at(deadline_s):
                                await self._wait_for_change(in_front)
        except (NotAcquired, Unavailable):
            await self.close()
            raise
        self._end = asyncio.ensure_future(self._watch_end())
        return self.token

    def _connection_error(self) -> str:
        is_lost = self._client.connections and self._client.state is not State.CONNECTED
        return "the connection was lost" if is_lost else ""

    async def _enter(self) -> None:
        """Stand in line, once, although an answer may be lost."""
        await make_path(self._client, self._path)
        while not self._place:
            # The session lasts at least as long from now on, because the server hears of it now.
            self._vouched_at_s = asyncio.get_running_loop().time()
            with contextlib.suppress(ConnectionLoss):
                self._place = next((name for name in await self._line() if name.startswith(self._mark)), "")
                if not self._place:
                    made = await self._client.create(
                        f"{self._path}/{self._mark}", self._owner.encode(), ephemeral=True, sequential=True
                    )
                    self._place = made.rpartition("/")[2]

    async def _line(self) -> list[str]:
        """Oldest first."""
        names = await self._client.get_children(self._path)
        return sorted((name for name in names if _PLACE.search(name)), key=lambda name: name[-10:])

    async def _in_front(self) -> str | None:
        """Who has to leave first, or None where it is ours."""
        while True:
            with contextlib.suppress(ConnectionLoss):
                line = await self._line()
                stat = await self._client.exists(f"{self._path}/{self._place}")
                if stat is None:
                    raise NoNode(f"{self._path}/{self._place}: somebody has deleted our place in the line")
                index = line.index(self._place)
                if index:
                    return line[index - 1]
                self.token = stat.czxid
                return None

    async def _wait_for_change(self, place: str) -> bool:
        """Wait until a znode in the line changes or the connection is lost.  Return False if it does not exist."""
        changed = asyncio.Event()

        def on_event(event: WatchEvent) -> None:
            changed.set()

        with contextlib.suppress(ConnectionLoss):
            if await self._client.exists(f"{self._path}/{place}", on_event) is None:
                return False
            await changed.wait()
        return True

    async def _watch_end(self) -> None:
        while not self._is_lost:
            try:
                self._is_lost = not await self._wait_for_change(self._place)
            except (SessionExpired, ClientClosed):
                self._is_lost = True
            except ZooKeeperError:
                await asyncio.sleep(RETRY_DELAY_S)
        for callback in self._callbacks:
            callback()

    async def release(self) -> None:
        """Let the next one have it.  Raises LockLost where it was lost."""
        was_held = self.remaining > 0
        await self.close()
        if not was_held:
            raise LockLost(f"the lock {self._path} was lost: another client may have it now")

    async def close(self) -> None:
        """End the session, and with it the place in the line."""
        self._callbacks.clear()
        self.token = 0
        await self._client.close()

    async def holders(self) -> list[Contender]:
        return (await self._places())[:1]

    async def waiters(self) -> list[Contender]:
        return (await self._places())[1:]

    async def _places(self) -> list[Contender]:
        places = []
        for name in await self._line():
            with contextlib.suppress(NoNode):
                data, stat = await self._client.get(f"{self._path}/{name}")
                places.append(Contender(stat.czxid, data.decode(errors="replace")))
        return places


class AsyncZnodeElection(AsyncZnodeLock):
    """That of kazoo's `client.Election`, which is a lock."""

    async def observe(self) -> AsyncIterator[Leader]:
        """The present leader and each later one, unless it was gone at once."""
        while True:
            with as_common_errors(self._path):
                await self._client.start()
                await make_path(self._client, self._path)
                line = await self._line()
                if not line:
                    await self._wait_for_children()
                    continue
                with contextlib.suppress(NoNode):
                    data, stat = await self._client.get(f"{self._path}/{line[0]}")
                    yield Leader(stat.czxid, data.decode(errors="replace"))
                await self._wait_for_change(line[0])

    async def _wait_for_children(self) -> None:
        changed = asyncio.Event()
        if not await self._client.get_children(self._path, lambda event: changed.set()):
            await changed.wait()
