"""Decides when a replica of a shard is recent enough for a read, given a session token that covers all shards.

The group checks the token's log index for this shard. That is not enough if a slot has moved away: the client may have
written to the new owner, while this replica has not applied the release and still has the old state. A session read
therefore also needs a completed read index that began when this node's slot map had at least the token's version. The
map records a move only after its release was committed, so the replica has then applied every release that matters.

The caller must still check ownership and write locks, at the moment that it reads the store.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.services.api import ConsistencyLevel, Group, ReadInfo, ReadOptions
from quorate.services.common.shard_map import ShardId
from quorate.services.objects.execution.result import ObjectReadOptions

_STRONG: Final = ReadOptions()


class ReadGate:
    """Delays reads of one replica until it meets their consistency level."""

    def __init__(self, shard: ShardId, group: Group, map_version: Callable[[], int]) -> None:
        self._shard: Final = shard
        self._group: Final = group
        self._map_version: Final = map_version
        """Returns the version of this node's slot map."""
        self._confirmed_version = 0
        """The newest map version that this node had when it began a read index that has completed."""

    def read(self, options: ObjectReadOptions, callback: Callable[[ReadInfo | None], None]) -> None:
        """Invoke `callback` once the replica meets the level, or with None if it cannot. See `Group.read`."""
        level, version = options.level, self._map_version()
        if version > self._confirmed_version:
            callback = partial(self._on_readable, version, callback)
        may_have_missed_move = level is ConsistencyLevel.SESSION and options.token.version > self._confirmed_version
        if level is ConsistencyLevel.STRONG or may_have_missed_move:
            self._group.read(_STRONG, callback)
        else:
            self._group.read(ReadOptions(level, options.max_age_ms, options.token.index_of(self._shard)), callback)

    def _on_readable(self, version: int, callback: Callable[[ReadInfo | None], None], info: ReadInfo | None) -> None:
        if info is not None and info.level is ConsistencyLevel.STRONG:
            self._confirmed_version = max(self._confirmed_version, version)
        callback(info)

    async def wait(self, options: ObjectReadOptions) -> ReadInfo | None:
        """Wait until the replica meets the level. Return None if it cannot."""
        future: asyncio.Future[ReadInfo | None] = asyncio.get_running_loop().create_future()
        self.read(options, lambda info: None if future.done() else future.set_result(info))
        return await future
