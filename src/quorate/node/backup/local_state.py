"""Adds the eventually consistent objects to a backup. They are in no group's snapshot, and in no consistent cut.

The router merges them from all reachable replicas, and yields one record at a time. A restore makes these records the
local log of the new node. They hold no replica ID, so that node cannot reuse a dot of the old cluster.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection, Iterable, Mapping
from contextlib import aclosing

from quorate.consensus.api.replica import NodeId
from quorate.node.replication.messages import ServiceReport
from quorate.node.replication.snapshotter import SnapshotError
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.sharding.local_log import HostedLocalLog
from quorate.storage.backup import BackupEncoder


def check_logs_loaded(local_logs: Iterable[HostedLocalLog]) -> None:
    """Raise `SnapshotError` if this node has local records that no router can export."""
    if not all(log.is_loaded or log.is_empty() for log in local_logs):
        raise SnapshotError(
            "this node has not loaded its eventually consistent objects, so the backup would lack them; check "
            "`quorate status`"
        )


def check_no_member_has_state(reports: Mapping[NodeId, ServiceReport | None]) -> None:
    """Raise `SnapshotError` if a member has eventually consistent objects. The caller's node knows of none."""
    for member, report in reports.items():
        if report is not None and report.eventual is not None:
            raise SnapshotError(
                f"node {member} has eventually consistent objects, but this node has not loaded their classes, so the "
                "backup would lack them"
            )


async def stream_local_state(routers: Collection[HostedRouter], encoder: BackupEncoder) -> AsyncGenerator[bytes]:
    """Yield the frames of the routers' local records. Raises `SnapshotError` instead of omitting a shard."""
    for hosted in routers:
        try:
            async with aclosing(hosted.router.export_local_state()) as records:
                async for record in records:
                    for frame in encoder.local_record(hosted.group_id, record):
                        yield frame
        except ConnectionError as error:
            raise SnapshotError(f"the eventually consistent objects cannot be backed up: {error}") from error
