"""The components of a node that its consensus groups call.

Most of them call the groups too, so importing them here would create cycles. A protocol therefore lists the methods
that a group may use. The class that the protocol names implements them under the same names, and documents them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from quorate.consensus.api.replica import Effects, Event, Leadership, Message, NodeId, SendSnapshot
from quorate.node.format_recorder import FormatRecorder
from quorate.node.replication.messages import PayloadCodec
from quorate.node.replication.space_limits import SpaceLimits
from quorate.node.runtime import NodeRuntime
from quorate.services.api import RejectReason
from quorate.storage.wal.format import WalRecord


class GroupDriver(Protocol):
    """Steps replicas and schedules flushes. `driver.Driver` implements it."""

    def now_ms(self) -> int: ...

    def step(self, group_id: int, event: Event) -> Effects: ...

    def persist(self, group_id: int, records: Sequence[WalRecord]) -> None: ...

    def mark_ready(self, group_id: int) -> None: ...

    def schedule(self) -> None: ...

    def schedule_in(self, delay_ms: int) -> None: ...


class GroupOutbox(Protocol):
    """Queues messages for the peers. `outbox.Outbox` implements it."""

    def send(self, group_id: int, to: NodeId, message: Message) -> bool: ...

    def expedite_commit_notifications(self) -> None: ...


class GroupSpace(Protocol):
    """Says what the disks can store for a group. `storage.disk_space.DiskSpace` implements it."""

    def limits(self, group_id: int) -> SpaceLimits: ...

    def storage_shortage(self) -> RejectReason: ...

    def is_behind(self, group_id: int) -> bool: ...


class GroupSnapshots(Protocol):
    """Sends and installs snapshots. `storage.snapshot_transfers.SnapshotTransfers` implements it."""

    async def send(self, group_id: int, request: SendSnapshot) -> None: ...

    def install(self, group_id: int, index: int) -> None: ...


class PeerProgress(Protocol):
    """Exchanges applied indexes with the peers. `membership.peer_status.PeerTracker` implements it."""

    def send_applied_indexes(self, to: NodeId) -> None: ...

    def have_applied(self, group_id: int, index: int, nodes: Collection[NodeId]) -> bool: ...

    def reported_index(self, group_id: int, peer: NodeId) -> int: ...


class GroupMonitor(Protocol):
    """Records a group's changes of leadership. `monitor.NodeMonitor` implements it."""

    def on_leadership_change(self, name: str, before: Leadership, after: Leadership) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupHost:
    """The components that all groups of a node share. They are built before the first group."""

    runtime: NodeRuntime
    driver: GroupDriver
    outbox: GroupOutbox
    payload_codec: PayloadCodec
    """Decodes entry payloads, and caches those that recently arrived from peers."""
    formats: FormatRecorder
    space: GroupSpace
    snapshots: GroupSnapshots
    peers: PeerProgress
    monitor: GroupMonitor
    on_diverged: Callable[[str], None]
    """Called with the reason if a corruption check finds that this node's data differs from that of a quorum."""
