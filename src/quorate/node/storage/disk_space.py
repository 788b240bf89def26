"""Owns a node's view of disk space: measures its own disk, applies `space_policy`, and tracks the peers' limits.

A node that is short of space reports its limits to its peers. A leader must not accept a command that no quorum can
store, because its client would wait, and the entry would block the deletions behind it.

A full follower keeps storing a group's entries if the group needs it for a quorum, because they are then deletions or
admitted work. It drops the entries of other groups, and asks their leaders for snapshots that fit (see
`snapshot_transfers`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from quorate.consensus.api.quorums import Majority, Quorum, ThresholdQuorum
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Message, NodeId, Role, Status
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import DiskStatus
from quorate.node.replication.space_limits import NO_LIMITS, UNLIMITED_BYTES, SpaceLimits
from quorate.node.storage.space_policy import (
    AMPLE_BYTES,
    DiskUsage,
    SnapshotEstimate,
    SpaceAction,
    SpaceState,
    fits_backup,
    negligible_bytes,
    optional_snapshot_bytes,
    plan_space,
    space_shortage,
)
from quorate.services.api import RejectReason
from quorate.storage.disk.api import Disk
from quorate.storage.snapshots import SnapshotStore
from quorate.storage.wal.log import WriteAheadLog

_log = logging.getLogger(__name__)

RECORD_BYTES_FACTOR: Final = 2
"""This multiple of a payload's size is an upper bound on the size of its records."""
MAX_RECORD_OVERHEAD_BYTES: Final = 128
"""An upper bound on the headers of an entry's record and block."""
MAX_BACKLOG_ENTRIES: Final = 1000
"""A follower that lacks more entries than this counts as lacking all of the group's data, which is cheaper to find."""
COMMIT_WAIT_MS: Final = 2000
"""If a leader still sends refused entries as uncommitted after this time, it needs this node, whatever peers report."""
OFFER_TTL_MS: Final = 60_000
"""An offer that is not repeated expires after this time, because its sender or its data may no longer exist."""
MEASURE_INTERVAL_MS: Final = 250
REPORT_INTERVAL_MS: Final = 1000
"""Unchanged limits are repeated this often. A node without limits sends nothing."""
LIMITS_TTL_MS: Final = 3 * REPORT_INTERVAL_MS
"""A peer's limits expire if it is reachable for this long without repeating them.

They outlast an outage, or a leader would meanwhile accept writes that the peer cannot store afterwards.
"""
WARNING_INTERVAL_MS: Final = 60_000
RECOVERY_LOG_DELAY_MS: Final = 3000
"""Near the limit, each snapshot makes room for a few more writes. The log omits recoveries that are this short."""


class _Refusal(NamedTuple):
    """A leader's entries that did not fit, with the group's term, commit index and last index at that time."""

    position: tuple[int, int, int]
    size_bytes: int
    since_ms: int


class _Offer(NamedTuple):
    """The last snapshot that a leader has offered for a group."""

    last_index: int
    size_bytes: int
    is_accepted: bool
    received_ms: int


class DiskSpace:
    """Answers all questions of a node's components about disk space, on this node and on its peers."""

    def __init__(
        self,
        *,
        disk: Disk,
        wal: WriteAheadLog,
        snapshots: SnapshotStore,
        links: PeerTransport,
        connectivity: Connectivity,
        groups: Mapping[int, ReplicatedGroup],
        estimate_local_snapshots: Callable[[], list[SnapshotEstimate]],
        schedule: Callable[[], None],
        now_ms: Callable[[], int],
    ) -> None:
        """`estimate_local_snapshots` describes the local logs, and is first called by `tick`."""
        self._disk = disk
        self._wal = wal
        self._snapshots = snapshots
        self._links = links
        self._connectivity = connectivity
        self._groups = groups
        self._estimate_local_snapshots = estimate_local_snapshots
        self._schedule = schedule
        self._now_ms = now_ms
        self._voters: tuple[NodeId, ...] = ()
        self._quorums: tuple[Quorum | ThresholdQuorum, ...] = ()
        self._usage = DiskUsage(AMPLE_BYTES + 16 * wal.segment_bytes, 0, 0, wal.segment_bytes, True, 0, ())
        """The last measurement. The disk counts as large until the first one."""
        self._plan = plan_space(self._usage)
        self._measure_at_bytes = self._plan.valid_for_bytes
        """The value of `WriteAheadLog.written_bytes` at which the plan expires."""
        self._admitted_bytes = 0
        """The size of the leaders' entries that have been admitted since the last measurement."""
        self._refusals: dict[int, _Refusal] = {}
        self._offers: dict[int, _Offer] = {}
        """The snapshots that the groups still lack. A rejected one outlasts its replica, to delay another move."""
        self._backlog_indexes: dict[int, int] = {}
        """For each group, the last nonzero `Message.backlog_index` of entries that exceeded the optional space."""
        self._inherited: dict[int, tuple[int, dict[int, int]]] = {}
        """For each group, the term of this node's campaign, and the sizes of the entries that it stores if it wins."""
        self._peer_limits: dict[NodeId, SpaceLimits] = {}
        """The limits of the peers that have any."""
        self._peer_lacks_descriptors: dict[NodeId, bool] = {}
        """The cause in each peer's last report, which applies only while the peer has limits."""
        self._limits_expiry_ms: dict[NodeId, int] = {}
        self._informed_peers: set[NodeId] = set()
        """The peers that were reachable at the last tick, if this node has limits."""
        self._reported_limits = NO_LIMITS
        self._logged_state = SpaceState.NORMAL
        self._has_logged_descriptors = False
        self._next_measure_ms = 0
        self._next_report_ms = 0
        self._next_warning_ms = 0
        self._recovered_at_ms = 0

    # --- this node ---------------------------------------------------------------------------

    def state(self) -> SpaceState:
        return SpaceState.FULL if self._wal.is_full or self._refusals else self._plan.state

    def is_full(self) -> bool:
        """Return whether this node rejects the commands that add data."""
        return self.state() is SpaceState.FULL

    def shortage(self) -> int:
        return space_shortage(self._local_limits(), self._wal.segment_bytes)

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
        return not self.is_full() and fits_backup(self._usage, [self._estimate(group) for group in groups])

    def has_rejected_snapshot(self) -> bool:
        """Return whether a peer has offered a snapshot that still would not fit."""
        return any(map(self._lacks_snapshot_space, self._offers))

    def is_behind(self, group_id: int) -> bool:
        """Return whether this node lacks data of the group because it has no space for it."""
        return group_id in self._refusals or self._lacks_snapshot_space(group_id)

    def wanted_snapshot_bytes(self, group: ReplicatedGroup) -> int:
        """Return the size of the largest snapshot from the group's leader that would help this node, or 0."""
        available_bytes = self._max_snapshot_bytes(group.group_id)
        if self.is_behind(group.group_id):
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
        has_new_peer = False
        if self._peer_limits or self._reported_limits != NO_LIMITS:
            available = self._available_peers()
            has_new_peer, self._informed_peers = not available <= self._informed_peers, available
            self._expire_peer_limits(now_ms, available)
        self._report(is_due=has_new_peer or now_ms >= self._next_report_ms)
        if now_ms >= self._next_report_ms:
            self._next_report_ms = now_ms + REPORT_INTERVAL_MS
        if self.is_full():
            self._recovered_at_ms = now_ms + RECOVERY_LOG_DELAY_MS
        has_changed = (self.state(), self._wal.lacks_descriptors) != (self._logged_state, self._has_logged_descriptors)
        if has_changed and (self.is_full() or now_ms >= self._recovered_at_ms):
            self._log_state(now_ms)

    def _log_state(self, now_ms: int) -> None:
        previous, self._logged_state = self._logged_state, self.state()
        sizes = f"{self.available_bytes()} bytes are available, and the next snapshots need {self.needed_bytes()}"
        lacked_descriptors, self._has_logged_descriptors = self._has_logged_descriptors, self._wal.lacks_descriptors
        if self._wal.lacks_descriptors:
            _log.error(
                "out of file descriptors: writes are rejected until a WAL segment can be opened; raise the open file "
                "limit (%s)",
                self._wal.allocation_error,
            )
        elif self._logged_state is SpaceState.FULL:
            _log.error(
                "the disk is full: writes are rejected until there is space; delete data or grow the volume (%s)",
                self._wal.allocation_error
                or ("the leader's data does not fit" if self._usage.has_refused_data else sizes),
            )
        elif lacked_descriptors:
            _log.info("file descriptors are available again: writes are accepted")
        elif previous is SpaceState.FULL:
            _log.info("the disk has free space again: writes are accepted")
        elif self._logged_state is SpaceState.LOW and now_ms >= self._next_warning_ms:
            self._next_warning_ms = now_ms + WARNING_INTERVAL_MS
            _log.warning("disk space is low: %s", sizes)

    def _measure(self, incoming_bytes: int = 0) -> None:
        """Replace the plan, and resize the reserve accordingly. After an error, the next measurement tries again.

        `incoming_bytes` is the size of admitted entries that are not in a log yet.
        """
        wal, snapshots, groups = self._wal, self._snapshots, self._groups
        self._admitted_bytes = 0
        self._offers = {
            group_id: offer for group_id, offer in self._offers.items() if self._is_pending(group_id, offer)
        }
        for group_id in (self._backlog_indexes.keys() | self._inherited.keys()) - groups.keys():
            self._backlog_indexes.pop(group_id, None)
            self._inherited.pop(group_id, None)
        estimates = [*map(self._estimate, groups.values()), *self._estimate_local_snapshots()]
        if incoming_bytes:
            estimates.append(SnapshotEstimate(0, 2 * incoming_bytes))  # It needs space in the WAL too.
        released_bytes = wal.size_bytes() - wal.retained_bytes()
        with suppress(OSError):
            self._usage = DiskUsage(
                free_bytes=self._disk.free_bytes(),
                reserve_bytes=snapshots.reserve_bytes(),
                transient_bytes=snapshots.transient_bytes() + released_bytes,
                segment_bytes=wal.segment_bytes,
                has_spare_segment=not wal.is_full,
                wal_bytes=wal.retained_bytes(),
                snapshots=estimates,
            )
            self._plan = plan_space(self._usage)
            self._refusals = {
                group_id: refusal
                for group_id, refusal in self._refusals.items()
                if group_id in groups
                and _position(groups[group_id]) == refusal.position
                and not self._fits_entries(groups[group_id], refusal.size_bytes)
            }
            if self._refusals or any(map(self._lacks_snapshot_space, groups)):
                self._usage = replace(self._usage, has_refused_data=True)
                self._plan = plan_space(self._usage)
            if self._plan.reserve_bytes != self._usage.reserve_bytes:
                snapshots.resize_reserve(self._plan.reserve_bytes)
        self._measure_at_bytes = wal.written_bytes + self._plan.valid_for_bytes

    def _is_pending(self, group_id: int, offer: _Offer) -> bool:
        """Return whether this node may still have to store the offered snapshot."""
        is_recent = self._now_ms() - offer.received_ms < OFFER_TTL_MS
        if (group := self._groups.get(group_id)) is None:
            return is_recent and not offer.is_accepted
        is_in_progress = offer.is_accepted and (self._usage.transient_bytes > 0 or group.is_installing())
        return group.applied_index < offer.last_index and (is_recent or is_in_progress)

    def _estimate(self, group: ReplicatedGroup) -> SnapshotEstimate:
        # Counting the unapplied entries is not worth its cost on a large disk.
        unapplied = group.replica.log_after(group.applied_index).entries if self._plan.reserve_bytes else ()
        if (offer := self._offers.get(group.group_id)) is not None and offer.is_accepted:
            # A partial file counts as available space, so the growth counts as needed until the file is complete.
            growth_bytes = 0 if group.is_installing() else max(0, offer.size_bytes - group.snapshot_bytes)
            return SnapshotEstimate(offer.size_bytes, growth_bytes + _payload_bytes(unapplied))
        return SnapshotEstimate(group.snapshot_bytes, group.bytes_since_snapshot + _payload_bytes(unapplied))

    def _measure_if_outdated(self) -> None:
        if self._wal.written_bytes > self._measure_at_bytes:
            self._measure()
            self._report(is_due=False)

    def _local_limits(self) -> SpaceLimits:
        write_bytes = 0 if self.is_full() else self._plan.write_bytes
        if write_bytes == UNLIMITED_BYTES:
            return NO_LIMITS
        if write_bytes >= self._wal.segment_bytes:
            return SpaceLimits(write_bytes, write_bytes)
        return SpaceLimits(write_bytes, max(write_bytes, self._wal.preallocated_bytes() // RECORD_BYTES_FACTOR))

    # --- data from peers ---------------------------------------------------------------------

    def admit(self, group: ReplicatedGroup, message: Message) -> bool:
        """Return whether this node stores the entries of a peer's message, together with those admitted before."""
        if not (payload_bytes := message.payload_bytes()):
            entries = message.inherited_entries()
            return not entries or self._admit_inherited(group, entries)
        self._measure_if_outdated()
        # The bound must be tight. If a quorum refuses an entry that the leader has stored, no deletion can commit.
        size_bytes = payload_bytes + MAX_RECORD_OVERHEAD_BYTES * len(message.payloads())
        size_bytes = min(size_bytes, RECORD_BYTES_FACTOR * payload_bytes)
        if self._admitted_bytes + size_bytes > self._plan.optional_bytes:
            if self._admitted_bytes:
                self._measure()
            if index := message.backlog_index():
                self._backlog_indexes[group.group_id] = index
        refusal = self._refusals.get(group.group_id)
        waited_ms = 0 if refusal is None else self._now_ms() - refusal.since_ms
        if not self._fits_entries(group, size_bytes, waited_ms):
            self._refusals[group.group_id] = _Refusal(_position(group), size_bytes, self._now_ms() - waited_ms)
            self._report(is_due=False)
            return False
        if not self._wal.admit(size_bytes):
            return False
        self._admitted_bytes += size_bytes
        if self._admitted_bytes > self._plan.valid_for_bytes:
            # The leader must learn the new limits before the acknowledgement lets it accept further writes.
            self._measure(size_bytes)
            self._report(is_due=False)
        return True

    def admit_snapshot(self, group_id: int, index: int, size_bytes: int) -> bool:
        """Return whether this node stores a snapshot that a leader offers."""
        self._offers.pop(group_id, None)
        self._measure()
        is_accepted = size_bytes <= self._max_snapshot_bytes(group_id)
        self._offers[group_id] = _Offer(index, size_bytes, is_accepted, self._now_ms())
        self._measure()
        self._report(is_due=False)
        return is_accepted

    def _fits_entries(self, group: ReplicatedGroup, size_bytes: int, waited_ms: int = 0) -> bool:
        """Return whether the WAL can hold a leader's entries, and the policy allows that if they are optional."""
        if size_bytes > self._plan.optional_bytes and self._is_optional(group, size_bytes, waited_ms):
            return False
        return self._wal.can_hold(size_bytes)

    def _is_optional(self, group: ReplicatedGroup, size_bytes: int, waited_ms: int) -> bool:
        """Return whether a quorum of peers has stored the entries, or has the space to do so.

        Committed data stays optional while one of those peers is down. Otherwise, a short outage could leave this node
        unable to take a snapshot ever again. The cluster group's data is small, and is never optional.
        """
        if group.group_id == CLUSTER_GROUP:
            return False
        if self._backlog_indexes.get(group.group_id, 0) > group.replica.status().commit_index:
            return True
        limits = self._peer_limits
        peers = [peer for peer in self._available_peers() if limits.get(peer, NO_LIMITS).write_bytes >= size_bytes]
        return waited_ms < COMMIT_WAIT_MS and self._has_quorum(group, peers)

    def _max_snapshot_bytes(self, group_id: int) -> int:
        if group_id == CLUSTER_GROUP:
            return self.available_bytes()
        group = self._groups.get(group_id)
        current = SnapshotEstimate(0, 0) if group is None else self._estimate(group)
        others = [self._estimate(other) for other in self._groups.values() if other is not group]
        return optional_snapshot_bytes(self._usage, current, others + self._estimate_local_snapshots())

    def _lacks_snapshot_space(self, group_id: int) -> bool:
        offer = self._offers.get(group_id)
        return offer is not None and not offer.is_accepted and offer.size_bytes > self._max_snapshot_bytes(group_id)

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
        if not local.write_bytes:
            self._report(is_due=False)  # A follower must know the cause before its forwarded commands are rejected.
        if not local.write_bytes and self.is_behind(group_id):
            return SpaceLimits(0, 0)  # This node could not apply the command, so its client would wait in vain.
        if not self._peer_limits or (group := self._groups.get(group_id)) is None:
            return local
        voters = self._voters_of(group)
        if group.leadership.role is Role.LEADER:
            # A voter that is down must not make the leader use up the reserve of one that is full.
            reachable = self._available_peers() | {group.node_id}
            if self._has_quorum(group, reachable):
                voters &= reachable
        limits = {node: self._peer_limits.get(node, NO_LIMITS) for node in voters}
        if group.is_ready_leader():
            status = group.replica.status()
            for peer in voters & self._peer_limits.keys():
                backlog_bytes = _backlog_bytes(group, status, peer)
                limits[peer] = SpaceLimits(*[max(0, limit_bytes - backlog_bytes) for limit_bytes in limits[peer]])
        leader = NO_LIMITS if group.leadership.leader is None else limits.get(group.leadership.leader, NO_LIMITS)
        write_bytes = self._quorum_bytes(group, {node: each.write_bytes for node, each in limits.items()})
        cleanup_bytes = self._quorum_bytes(group, {node: each.cleanup_bytes for node, each in limits.items()})
        # The peers' reports do not include the entries that this node has yet to replicate for its other groups.
        write_bytes -= sum([other.replica.uncommitted_bytes() for other in self._groups.values() if other is not group])
        return SpaceLimits(
            min(local.write_bytes, leader.write_bytes, max(0, write_bytes)),
            min(local.cleanup_bytes, leader.cleanup_bytes, cleanup_bytes),
        )

    def can_change_voters(self, group: ReplicatedGroup, voters: Collection[NodeId]) -> bool:
        """On a leader, return whether a majority of these voters has the group's log, or the space to catch up.

        A configuration takes effect at once. If its quorum could not store it, no deletion would ever commit.
        """
        status, uncommitted_bytes = group.replica.status(), group.replica.uncommitted_bytes()
        lacking_space = [
            peer
            for peer, limits in self._peer_limits.items()
            if peer in voters and _backlog_bytes(group, status, peer) + uncommitted_bytes > limits.write_bytes
        ]
        return 2 * len(lacking_space) < len(voters) or {*voters} == {*status.voters}

    def storage_shortage(self) -> RejectReason:
        """Return why a command exceeded `limits`. This node's own shortage comes first, and then a peer's disk."""
        if self.is_full():
            lacks_descriptors = self._wal.lacks_descriptors
        else:
            lacks_descriptors = 0 < len(self.peers_without_descriptors()) == len(self.full_peers())
        return RejectReason.OUT_OF_DESCRIPTORS if lacks_descriptors else RejectReason.DISK_FULL

    def peers_without_descriptors(self) -> list[NodeId]:
        """Return those of `full_peers` that lack file descriptors instead of space."""
        return sorted([peer for peer in self.full_peers() if self._peer_lacks_descriptors[peer]])

    def full_peers(self) -> frozenset[NodeId]:
        """Return the peers whose disk was full at their last report."""
        return frozenset([peer for peer, limits in self._peer_limits.items() if not limits.write_bytes])

    def on_disk_status(self, peer: NodeId, status: DiskStatus) -> None:
        if status.write_bytes >= UNLIMITED_BYTES:
            self._peer_limits.pop(peer, None)
        else:
            self._peer_limits[peer] = SpaceLimits(status.write_bytes, status.cleanup_bytes)
            self._peer_lacks_descriptors[peer] = status.lacks_descriptors
            self._limits_expiry_ms[peer] = self._now_ms() + LIMITS_TTL_MS

    def _expire_peer_limits(self, now_ms: int, available: Collection[NodeId]) -> None:
        for peer, expiry_ms in [*self._limits_expiry_ms.items()]:
            if peer in self._links.links and peer not in available:
                self._limits_expiry_ms[peer] = now_ms + LIMITS_TTL_MS
            elif now_ms >= expiry_ms:
                del self._limits_expiry_ms[peer]
                self._peer_limits.pop(peer, None)

    def set_voters(self, voters: Iterable[NodeId], quorums: Iterable[Quorum | ThresholdQuorum]) -> None:
        """Set the voters of the groups that run on all members, and the quorums that these groups need to commit."""
        self._voters, self._quorums = tuple(voters), tuple(quorums)

    def _available_peers(self) -> set[NodeId]:
        reachable = self._connectivity.reachable
        return {peer for peer, link in self._links.links.items() if link.is_available() and peer in reachable}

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
                link.enqueue(
                    (CLUSTER_GROUP, DiskStatus(limits.write_bytes, limits.cleanup_bytes, self._wal.lacks_descriptors))
                )
            self._schedule()


def _backlog_bytes(group: ReplicatedGroup, status: Status, peer: NodeId) -> int:
    """Return the size of the committed data that a follower must store before it can acknowledge a new entry."""
    match_index = status.match_indexes.get(peer, 0)
    count = status.commit_index - match_index
    if count <= 0:
        return 0
    if count > MAX_BACKLOG_ENTRIES or match_index < status.first_index - 1:
        return group.snapshot_bytes + group.bytes_since_snapshot
    return _payload_bytes(group.replica.entries_between(match_index + 1, status.commit_index))


def _payload_bytes(entries: Sequence[Entry]) -> int:
    return sum([len(entry.payload) for entry in entries])


def _position(group: ReplicatedGroup) -> tuple[int, int, int]:
    # Filling a gap in a Paxos log advances only the commit index.
    status = group.replica.status()
    return group.leadership.term, status.commit_index, status.last_index
