"""Adds the eventually consistent objects to a backup. They are in no group's snapshot, and in no consistent cut.

The router merges them from all reachable replicas, and yields one record at a time. A restore makes these records the
local log of the new node. They hold no replica ID, so that node cannot reuse a dot of the old cluster.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection
from contextlib import aclosing
from dataclasses import dataclass

from quorate.consensus.api.replica import NodeId
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.storage.snapshotter import SnapshotError
from quorate.storage.backup import BackupEncoder


@dataclass(frozen=True, slots=True)
class LocalStateExport:
    """The part of one backup that holds the eventually consistent objects."""

    hosted: HostedRouter
    joined: Collection[NodeId]
    """The members that have ever run, and so may hold writes."""
    excluded: Collection[NodeId]
    """The members that are not asked, because they are down or have no router."""
    omitted_shards: Collection[int]
    """The shards that a partial backup lacks. Their eventually consistent objects are included if a replica is up."""

    async def stream(self, encoder: BackupEncoder) -> AsyncGenerator[bytes]:
        """Yield the frames. Raises `SnapshotError` instead of omitting a shard."""
        skipped: set[NodeId] = set()
        try:
            records = self.hosted.router.export_local_state(self.excluded, skipped, self.omitted_shards)
            async with aclosing(records):
                async for record in records:
                    for frame in encoder.local_record(self.hosted.group_id, record):
                        yield frame
        except ConnectionError as error:
            raise SnapshotError(f"the eventually consistent objects cannot be backed up: {error}") from error
        if skipped := skipped.intersection(self.joined):
            yield encoder.skipped_nodes(skipped)
