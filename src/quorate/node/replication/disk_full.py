"""Tracks which nodes have a full disk, so that the leader rejects writes that no quorum can store.

A node whose disk is full notifies its peers. A leader must not accept a write that no quorum can store, because the
client would wait for as long as the disks stay full. A leader whose own disk is full rejects writes, so it
transfers its leadership if the other voters form a quorum with free space.

Commands that delete data are exempt while they fit into the active WAL segment. The next snapshot is then small enough
for the reserve (see `storage.snapshots`), and releases the old snapshot and the WAL.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping

from quorate.consensus.api.quorums import Majority, Quorum, ThresholdQuorum
from quorate.consensus.api.replica import Message, NodeId
from quorate.net.peer.transport import PeerTransport
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import DiskStatus
from quorate.storage.wal.log import WriteAheadLog

_log = logging.getLogger(__name__)

RECORD_BYTES_FACTOR = 2
"""This multiple of a payload's size is an upper bound on the size of its records."""
MAX_RECORD_OVERHEAD_BYTES = 128
"""An upper bound on the headers of an entry's record and block."""
ALLOCATE_INTERVAL_MS = 1000
TRANSFER_INTERVAL_MS = 1000
"""The delay before each attempt to transfer leadership. Equal disks fill together, and peers need time to report it."""


class DiskFullTracker:
    """Tracks which nodes have a full disk, so that the leader rejects writes that no quorum can store."""

    def __init__(
        self,
        wal: WriteAheadLog,
        links: PeerTransport,
        groups: Mapping[int, ReplicatedGroup],
        schedule: Callable[[], None],
    ) -> None:
        self._groups = groups
        self._wal = wal
        self._links = links
        self._voters: tuple[NodeId, ...] = ()
        self._quorums: tuple[Quorum | ThresholdQuorum, ...] = ()
        self._schedule = schedule
        self._reported_full = False
        self._full_peers: set[NodeId] = set()
        self._refused_at: dict[int, tuple[int, int]] = {}
        """Each group's term and last index when `admit` last refused its entries."""
        self._next_allocate_ms = 0
        self._next_transfer_ms = 0

    def is_local_full(self) -> bool:
        """Return whether this node's WAL has no space for more entries."""
        return self._wal.is_full

    def full_peers(self) -> frozenset[NodeId]:
        """Return the connected peers whose disk is full."""
        return frozenset(self._full_peers)

    def rejects_writes(self, group_id: int) -> bool:
        """Return whether the group must reject writes, because the local disk is full or no quorum has free space."""
        if self._wal.is_full or not self._full_peers:
            return self._wal.is_full
        return not self._has_quorum(self._groups.get(group_id), lambda node: node not in self._full_peers)

    def due_transfers(self, now_ms: int) -> list[tuple[ReplicatedGroup, NodeId]]:
        """Return each group that this node should stop leading because its disk is full, with the successor."""
        if not self._reported_full or now_ms < self._next_transfer_ms:
            return []
        self._next_transfer_ms = now_ms + TRANSFER_INTERVAL_MS
        available = {peer for peer, link in self._links.links.items() if link.is_available()}
        transfers = []
        for group in self._groups.values():
            if group.is_ready_leader():
                peers = available.intersection(group.replica.status().caught_up, group.replica.configuration().voters)
                successors = peers - self._full_peers
                if successors and self._has_quorum(group, successors.__contains__) and group.can_elect(1 + len(peers)):
                    transfers.append((group, min(successors)))
        return transfers

    def next_successor(self, group: ReplicatedGroup) -> NodeId | None:
        """Return the voter that should lead the group if this node has no space for a snapshot, if there is one.

        Peers do not report whether a snapshot would fit. The voters therefore take turns in the order of their IDs, so
        that the leadership cannot move back and forth between those without space.
        """
        available = {peer for peer, link in self._links.links.items() if link.is_available()} - self._full_peers
        peers = available.intersection(group.replica.status().caught_up, group.replica.configuration().voters)
        return min(peers, key=lambda peer: (peer < group.node_id, peer), default=None)

    def has_space_for(self, payload_bytes: int) -> bool:
        """Return whether the WAL, even if it is full, can still persist entries of this size."""
        return not self._wal.is_full or RECORD_BYTES_FACTOR * payload_bytes <= max(0, self._wal.available_bytes())

    def admit(self, group: ReplicatedGroup, message: Message) -> bool:
        """Return whether the WAL can persist the entries of a peer's message, together with those admitted before."""
        if not (payload_bytes := message.payload_bytes()):
            return True
        # The bound must be tight. If a quorum refuses an entry that the leader has stored, no deletion can commit.
        size_bytes = payload_bytes + MAX_RECORD_OVERHEAD_BYTES * len(message.payloads())
        if self._wal.admit(group.group_id, min(size_bytes, RECORD_BYTES_FACTOR * payload_bytes)):
            return True
        self._refused_at[group.group_id] = _position(group)
        return False

    def _forget_outdated_refusals(self) -> None:
        """Forget the refused entries of groups that have since moved on, for example by installing a snapshot."""
        for group_id, position in [*self._refused_at.items()]:
            if (group := self._groups.get(group_id)) is None or _position(group) != position:
                del self._refused_at[group_id]
                self._wal.forget_oversized(group_id)

    def tick(self, now_ms: int) -> bool:
        """Retry allocation while the disk is full, and notify the peers.

        Return True if the disk has just become full.
        """
        if self._wal.is_full and now_ms >= self._next_allocate_ms:
            self._next_allocate_ms = now_ms + ALLOCATE_INTERVAL_MS
            self._forget_outdated_refusals()
            self._wal.try_allocate()
            # Repeat the status, because a peer discards it whenever a connection closes.
            self._broadcast_status()
        if self._wal.is_full is self._reported_full:
            return False
        self._reported_full = self._wal.is_full
        self._broadcast_status()
        if self._reported_full:
            self._next_transfer_ms = now_ms + TRANSFER_INTERVAL_MS
            _log.error(
                "the disk is full: writes are rejected until there is space for another WAL segment (%s)",
                self._wal.allocation_error,
            )
        else:
            _log.info("the disk has free space again: writes are accepted")
        return self._reported_full

    def on_disk_status(self, peer: NodeId, full: bool) -> None:
        if full:
            self._full_peers.add(peer)
        else:
            self._full_peers.discard(peer)

    def set_voters(self, voters: Iterable[NodeId], quorums: Iterable[Quorum | ThresholdQuorum]) -> None:
        """Set the voters and the quorums of the groups that run on all members.

        Writes are accepted only if the voters with free space form each quorum.
        """
        self._voters, self._quorums = tuple(voters), tuple(quorums)

    def _has_quorum(self, group: ReplicatedGroup | None, can_write: Callable[[NodeId], bool]) -> bool:
        """Return whether the voters that can write form every quorum that the group needs to commit."""
        if group is None or group.replica_set is None:
            return all(quorum.is_quorum(list(filter(can_write, self._voters))) for quorum in self._quorums)
        # A group with an explicit replica set always uses majorities.
        configuration = group.replica.configuration()
        return all(
            Majority(tuple(sorted(voters))).is_quorum(list(filter(can_write, voters)))
            for voters in (configuration.voters, configuration.old_voters)
            if voters
        )

    def _broadcast_status(self) -> None:
        for link in self._links.links.values():
            link.enqueue((CLUSTER_GROUP, DiskStatus(self._wal.is_full)))
        self._schedule()


def _position(group: ReplicatedGroup) -> tuple[int, int]:
    return group.leadership.term, group.replica.status().last_index
