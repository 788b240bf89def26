"""Owns a node's view of disk space: measures its own disk, applies `space_policy`, and tracks the peers' limits.

A node that is short of space reports its limits to its peers. A leader must not accept a command that no quorum can
store, because its client would wait, and the entry would block the deletions behind it.

A full follower keeps storing the leader's entries while they fit into its WAL, because they may be deletions. After
that it drops them, and asks the leader for a snapshot that fits (see `snapshot_transfers`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from quorate.consensus.api.quorums import Majority, Quorum, ThresholdQuorum
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message, NodeId, Role
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import DiskStatus
from quorate.node.replication.space_limits import NO_LIMITS, UNLIMITED_BYTES, SpaceLimits
from quorate.node.storage.space_policy import (
    DiskUsage,
    SnapshotEstimate,
    SpaceAction,
    SpaceState,
    fits_backup,
    leader_rank,
    negligible_bytes,
    plan_space,
)
from quorate.storage.disk.api import Disk
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.log import WriteAheadLog

_log = logging.getLogger(__name__)

RECORD_BYTES_FACTOR: Final = 2
"""This multiple of a payload's size is an upper bound on the size of its records."""
MAX_RECORD_OVERHEAD_BYTES: Final = 128
"""An upper bound on the headers of an entry's record and block."""
MEASURE_INTERVAL_MS: Final = 250
REPORT_INTERVAL_MS: Final = 1000
"""Unchanged limits are repeated this often, because a peer discards them whenever a connection closes."""
WARNING_INTERVAL_MS: Final = 60_000
TRANSFER_INTERVAL_MS: Final = 1000
"""The delay before each attempt to transfer leadership. Equal disks fill together, and peers need time to report it."""


class _Refusal(NamedTuple):
    """A leader's entries that the WAL could not hold, with the group's term and last index at that time."""

    position: tuple[int, int]
    size_bytes: int


class DiskSpace:
    """Answers all questions of a node's components about disk space, on this node and on its peers."""

    def __init__(
        self,
        *,
        disk: Disk,
        wal: WriteAheadLog,
        snapshots: SnapshotStore,
        links: PeerTransport,
        groups: Mapping[int, ReplicatedGroup],
        estimate_local_snapshots: Callable[[], list[SnapshotEstimate]],
        schedule: Callable[[], None],
    ) -> None:
        """`estimate_local_snapshots` describes the local logs, and is first called by `tick`."""
        self._disk = disk
        self._wal = wal
        self._snapshots = snapshots
        self._links = links
        self._groups = groups
        self._estimate_local_snapshots = estimate_local_snapshots
        self._schedule = schedule
        self._voters: tuple[NodeId, ...] = ()
        self._quorums: tuple[Quorum | ThresholdQuorum, ...] = ()
        self._usage = DiskUsage(4 * UNLIMITED_BYTES + 16 * wal.segment_bytes, 0, 0, wal.segment_bytes, True, ())
        """The last measurement. The disk counts as large until the first one."""
        self._plan = plan_space(self._usage)
        self._measure_at_bytes = self._plan.valid_for_bytes
        """The value of `WriteAheadLog.written_bytes` at which the plan expires."""
        self._refusals: dict[int, _Refusal] = {}
        self._inherited: dict[int, tuple[int, dict[int, int]]] = {}
        """For each group, the term of this node's campaign, and the sizes of the entries that it stores if it wins."""
        self._peer_limits: dict[NodeId, SpaceLimits] = {}
        """The limits of the connected peers that have any."""
        self._reported_limits = NO_LIMITS
        self._logged_state = SpaceState.NORMAL
        self._next_measure_ms = 0
        self._next_report_ms = 0
        self._next_transfer_ms = 0
        self._next_warning_ms = 0

    # --- this node ---------------------------------------------------------------------------

    def state(self) -> SpaceState:
        return SpaceState.FULL if self._wal.is_full or self._refusals else self._plan.state

    def is_full(self) -> bool:
        """Return whether this node rejects the commands that add data."""
        return self.state() is SpaceState.FULL

    def action(self) -> SpaceAction:
        return self._plan.action

    def available_bytes(self) -> int:
        """Return the space for snapshots and for the growth of the WAL, which includes the reserve."""
        return self._usage.available_bytes

    def needed_bytes(self) -> int:
        """Return the value of `available_bytes` at which writes stop."""
        return self._plan.needed_bytes

    def fits_backup(self, groups: Iterable[ReplicatedGroup]) -> bool:
        """Return whether a backup may write new snapshots of these groups to the disk."""
        self._measure()
        return not self.is_full() and fits_backup(self._usage, [_estimate(group) for group in groups])

    def has_rejected_snapshot(self) -> bool:
        """Return whether a peer has offered a snapshot that still would not fit."""
        return bool(self._snapshots.rejected_indexes(self.available_bytes()))

    def wanted_snapshot_bytes(self, group: ReplicatedGroup) -> int:
        """Return the size of the largest snapshot from the group's leader that would help this node, or 0."""
        available_bytes = self.available_bytes()
        if group.group_id in self._refusals or self._lacks_snapshot(group):
            return available_bytes
        if not self._wal.is_full:
            return 0
        if group.group_id == self._wal.pinning_group():
            return available_bytes
        # Each installation writes to the part of the WAL that is kept for votes, so it must gain space.
        gainful_bytes = group.snapshot_bytes + group.bytes_since_snapshot - negligible_bytes(self._wal.segment_bytes)
        return max(0, min(available_bytes, gainful_bytes))

    def on_files_removed(self) -> None:
        """Measure at the next tick, so that the reserve gets the space before another program does."""
        self._next_measure_ms = 0

    def tick(self, now_ms: int) -> None:
        """Measure the disk if that is due, and act on a change of its state. Raises `WalSyncError`."""
        if now_ms >= self._next_measure_ms:
            self._next_measure_ms = now_ms + MEASURE_INTERVAL_MS
            self._measure()
            if self._plan.allocates_spare and self._wal.try_allocate():
                self._measure()
        self._report(is_due=now_ms >= self._next_report_ms)
        if now_ms >= self._next_report_ms:
            self._next_report_ms = now_ms + REPORT_INTERVAL_MS
        if self.state() is not self._logged_state:
            self._next_transfer_ms = now_ms + TRANSFER_INTERVAL_MS
            self._log_state(now_ms)

    def _log_state(self, now_ms: int) -> None:
        previous, self._logged_state = self._logged_state, self.state()
        sizes = f"{self.available_bytes()} bytes are available, and the next snapshots need {self.needed_bytes()}"
        if self._logged_state is SpaceState.FULL:
            _log.error(
                "the disk is full: writes are rejected until there is space; delete data or grow the volume (%s)",
                self._wal.allocation_error
                or ("the leader's data does not fit" if self._usage.has_refused_data else sizes),
            )
        elif previous is SpaceState.FULL:
            _log.info("the disk has free space again: writes are accepted")
        elif self._logged_state is SpaceState.LOW and now_ms >= self._next_warning_ms:
            self._next_warning_ms = now_ms + WARNING_INTERVAL_MS
            _log.warning("disk space is low: %s", sizes)

    def _measure(self) -> None:
        """Replace the plan, and resize the reserve accordingly. After an error, the next measurement tries again."""
        wal, snapshots = self._wal, self._snapshots
        self._refusals = {
            group_id: refusal
            for group_id, refusal in self._refusals.items()
            if group_id in self._groups
            and _position(self._groups[group_id]) == refusal.position
            and not wal.can_hold(refusal.size_bytes)
        }
        with suppress(OSError):
            self._usage = DiskUsage(
                free_bytes=self._disk.free_bytes(),
                reserve_bytes=snapshots.reserve_bytes(),
                transient_bytes=snapshots.transient_bytes() + wal.size_bytes() - wal.retained_bytes(),
                segment_bytes=wal.segment_bytes,
                has_spare_segment=not wal.is_full,
                snapshots=[_estimate(group) for group in self._groups.values()] + self._estimate_local_snapshots(),
                has_refused_data=bool(self._refusals) or any(map(self._lacks_snapshot, self._groups.values())),
            )
            self._plan = plan_space(self._usage)
            if self._plan.reserve_bytes != self._usage.reserve_bytes:
                snapshots.resize_reserve(self._plan.reserve_bytes)
        self._measure_at_bytes = wal.written_bytes + self._plan.valid_for_bytes

    def _measure_if_outdated(self) -> None:
        if self._wal.written_bytes > self._measure_at_bytes:
            self._measure()
            self._report(is_due=False)

    def _lacks_snapshot(self, group: ReplicatedGroup) -> bool:
        index = self._snapshots.rejected_indexes(self.available_bytes()).get(group.group_id)
        return index is not None and group.applied_index < index and not group.is_installing()

    def _local_limits(self) -> SpaceLimits:
        write_bytes = 0 if self.is_full() else self._plan.write_bytes
        if write_bytes == UNLIMITED_BYTES:
            return NO_LIMITS
        if write_bytes >= self._wal.segment_bytes:
            return SpaceLimits(write_bytes, write_bytes)
        return SpaceLimits(write_bytes, max(write_bytes, self._wal.preallocated_bytes() // RECORD_BYTES_FACTOR))

    # --- entries from peers ------------------------------------------------------------------

    def admit(self, group: ReplicatedGroup, message: Message) -> bool:
        """Return whether the WAL can persist the entries of a peer's message, together with those admitted before."""
        if not (payload_bytes := message.payload_bytes()):
            entries = message.inherited_entries()
            return not entries or self._admit_inherited(group, entries)
        self._measure_if_outdated()
        # The bound must be tight. If a quorum refuses an entry that the leader has stored, no deletion can commit.
        size_bytes = payload_bytes + MAX_RECORD_OVERHEAD_BYTES * len(message.payloads())
        size_bytes = min(size_bytes, RECORD_BYTES_FACTOR * payload_bytes)
        if self._wal.admit(size_bytes):
            return True
        if not self._wal.can_hold(size_bytes):
            self._refusals[group.group_id] = _Refusal(_position(group), size_bytes)
        return False

    def _admit_inherited(self, group: ReplicatedGroup, entries: Sequence[Entry]) -> bool:
        """Return whether a candidate could store these entries too. If not, it must lose the election.

        A winner stores them all in one block, which would block the WAL, and with it every group, if it did not fit.
        """
        status = group.replica.status()
        if status.role is not Role.CANDIDATE:
            return True
        term, sizes = self._inherited.get(group.group_id, (0, {}))
        if term != status.term:
            sizes = {}
        stored = {(entry.index, entry.term) for entry in group.replica.log_after(status.commit_index).entries}
        missing = {
            entry.index: len(entry.payload) + MAX_RECORD_OVERHEAD_BYTES
            for entry in entries
            if entry.payload and entry.index > status.commit_index and (entry.index, entry.term) not in stored
        }
        total_bytes = sum((sizes | missing).values())
        added_bytes = total_bytes - sum(sizes.values())
        if total_bytes and not (self._wal.can_hold(total_bytes) and self._wal.admit(added_bytes)):
            return False
        self._inherited[group.group_id] = status.term, sizes | missing
        return True

    # --- groups and peers --------------------------------------------------------------------

    def limits(self, group_id: int) -> SpaceLimits:
        """Return what this node, the group's leader and a quorum can all store. A local log has only this node."""
        self._measure_if_outdated()
        local = self._local_limits()
        if not self._peer_limits or (group := self._groups.get(group_id)) is None:
            return local
        voters = self._voters_of(group)
        if group.leadership.role is Role.LEADER:
            # A voter that is down must not make the leader use up the reserve of one that is full.
            reachable = self._available_peers() | {group.node_id}
            if self._has_quorum(group, reachable):
                voters &= reachable
        limits = {node: self._peer_limits.get(node, NO_LIMITS) for node in voters}
        leader = NO_LIMITS if group.leadership.leader is None else limits.get(group.leadership.leader, NO_LIMITS)
        write_bytes = self._quorum_bytes(group, {node: each.write_bytes for node, each in limits.items()})
        cleanup_bytes = self._quorum_bytes(group, {node: each.cleanup_bytes for node, each in limits.items()})
        return SpaceLimits(
            min(local.write_bytes, leader.write_bytes, write_bytes),
            min(local.cleanup_bytes, leader.cleanup_bytes, cleanup_bytes),
        )

    def full_peers(self) -> frozenset[NodeId]:
        """Return the connected peers whose disk is full."""
        return frozenset([peer for peer, limits in self._peer_limits.items() if not limits.write_bytes])

    def due_transfers(self, now_ms: int) -> list[tuple[ReplicatedGroup, NodeId]]:
        """Return each group that this full node should stop leading, with a successor that has more space."""
        if self._logged_state is not SpaceState.FULL or now_ms < self._next_transfer_ms:
            return []
        self._next_transfer_ms = now_ms + TRANSFER_INTERVAL_MS
        segment_bytes = self._wal.segment_bytes
        own_rank = leader_rank(self._local_limits(), segment_bytes)
        ranks = {
            peer: leader_rank(self._peer_limits.get(peer, NO_LIMITS), segment_bytes) for peer in self._available_peers()
        }
        transfers: list[tuple[ReplicatedGroup, NodeId]] = []
        for group in self._groups.values():
            if group.is_ready_leader():
                voters = group.replica.configuration().voters
                peers = [peer for peer in group.replica.status().caught_up if peer in ranks and peer in voters]
                if peers and group.can_elect(1 + len(peers)):
                    successor = max(sorted(peers), key=lambda peer: ranks[peer])
                    if ranks[successor] > own_rank:
                        transfers.append((group, successor))
        return transfers

    def on_disk_status(self, peer: NodeId, status: DiskStatus) -> None:
        if status.write_bytes >= UNLIMITED_BYTES:
            self._peer_limits.pop(peer, None)
        else:
            self._peer_limits[peer] = SpaceLimits(status.write_bytes, status.cleanup_bytes)

    def on_peer_lost(self, peer: NodeId) -> None:
        self._peer_limits.pop(peer, None)

    def set_voters(self, voters: Iterable[NodeId], quorums: Iterable[Quorum | ThresholdQuorum]) -> None:
        """Set the voters of the groups that run on all members, and the quorums that these groups need to commit."""
        self._voters, self._quorums = tuple(voters), tuple(quorums)

    def _available_peers(self) -> set[NodeId]:
        return {peer for peer, link in self._links.links.items() if link.is_available()}

    def _voters_of(self, group: ReplicatedGroup) -> set[NodeId]:
        if group.replica_set is None:
            return set(self._voters)
        configuration = group.replica.configuration()
        return {*configuration.voters, *configuration.old_voters}

    def _quorum_bytes(self, group: ReplicatedGroup, sizes: Mapping[NodeId, int]) -> int:
        """Return the largest size that the voters of some quorum all reach."""
        for size_bytes in sorted(set(sizes.values()), reverse=True):
            if self._has_quorum(group, [node for node in sizes if sizes[node] >= size_bytes]):
                return size_bytes
        return UNLIMITED_BYTES  # The voters are not known yet.

    def _has_quorum(self, group: ReplicatedGroup, nodes: Collection[NodeId]) -> bool:
        """Return whether the voters among `nodes` form every quorum that the group needs to commit."""
        if group.replica_set is None:
            return all(quorum.is_quorum([node for node in self._voters if node in nodes]) for quorum in self._quorums)
        # A group with an explicit replica set always uses majorities.
        configuration = group.replica.configuration()
        return all(
            Majority(tuple(sorted(voters))).is_quorum([node for node in voters if node in nodes])
            for voters in (configuration.voters, configuration.old_voters)
            if voters
        )

    def _report(self, *, is_due: bool) -> None:
        limits = self._local_limits()
        if limits != self._reported_limits or (is_due and limits != NO_LIMITS):
            self._reported_limits = limits
            for link in self._links.links.values():
                link.enqueue((CLUSTER_GROUP, DiskStatus(limits.write_bytes, limits.cleanup_bytes)))
            self._schedule()


def _estimate(group: ReplicatedGroup) -> SnapshotEstimate:
    return SnapshotEstimate(group.snapshot_bytes, group.bytes_since_snapshot + group.replica.uncommitted_bytes())


def _position(group: ReplicatedGroup) -> tuple[int, int]:
    return group.leadership.term, group.replica.status().last_index
