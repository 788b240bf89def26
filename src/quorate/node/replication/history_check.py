"""Detects that a voter has lost acknowledged entries, and that two replicas have committed different entries.

Consensus assumes that a disk keeps what it has synced. A restored virtual machine breaks that assumption: its node can
help to elect a leader that lacks committed entries. The protocols never compare committed entries again, so that leader
would append to the only remaining copy, or replace it with a snapshot. This check works above the protocols, on the
entries that they deliver, and is therefore the same for all three.

Two logs can only fork where a term begins. Each replica therefore keeps a `LogMark` for the first entries of each term,
up to the first one with commands. That entry's checksum distinguishes two leaders that won the same term because a
voter forgot its vote. Snapshots include the marks, so they outlive compaction.

A replica sends a `LogSummary` as its first message on each connection, and again with each new mark. A connection keeps
its messages in order, so a summary is newer than all earlier acknowledgements, and precedes the entries that it warns
of.

- A voter whose log ends before a committed entry that it had stored has *lost history*. It is only reported, because
  the leader sends it the entries again.
- Replicas whose marks differ are in *conflict*, and ignore each other until one has a new incarnation. Neither needs to
  decide which is right: a side with a quorum continues, and the other has no leader and so keeps its data.

docs/operations/disaster-recovery.md lists the cases that cannot be detected.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final
from zlib import crc32

from quorate.common.docs_links import docs_link
from quorate.consensus.api.membership import CONFIG_PREFIX
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import NodeId, Replica, Role
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.messages import LogSummary
from quorate.node.replication.snapshot_header import LogMark
from quorate.storage.wal.format import AppliedThrough

_log = logging.getLogger(__name__)

MAX_MARKS: Final = 128
"""The number of marks in a summary or a snapshot. A term with writes usually has two."""
LOSS_REPORT_MS: Final = 3_600_000
"""The status lists a voter for this long after it has lost history, although it usually catches up within seconds."""
LOSS_LINK: Final = docs_link("operations/disaster-recovery.md#a-voter-has-lost-acknowledged-entries")
CONFLICT_LINK: Final = docs_link("operations/disaster-recovery.md#committed-entries-conflict")


@dataclass(slots=True)
class _Peer:
    """What a replica knows about the log of one incarnation of a peer."""

    incarnation: str
    summary: LogSummary
    stored_index: int = 0
    """The highest committed index that the peer is known to have stored durably."""
    conflict_index: int = 0
    """An index at which the committed entries differ, or 0."""
    is_removed: bool = False
    """Whether the group has continued without this conflicting peer, which is then ignored but not reported."""
    loss_report_end_ms: int = 0


class HistoryChecker:
    """Compares the committed log of one replica with those of its peers."""

    def __init__(
        self,
        group_id: int,
        label: str,
        incarnation: str,
        replica: Replica,
        host: GroupHost,
        on_report: Callable[[str], None],
    ) -> None:
        """`label` identifies the group in log messages, which are also passed to `on_report`."""
        self.index = 0
        """The last index that the replica has delivered as committed."""
        self.loss_count = 0
        """The number of times that a voter returned with fewer entries than it had acknowledged."""
        self.has_seen_conflict = False
        """If this is false, callers on a hot path can skip `is_in_conflict`."""
        self.matches_leader: bool | None = None
        """The result of `compare_with_leader`, or None before that call."""
        self._group_id = group_id
        self._label = label
        self._incarnation = incarnation
        self._replica = replica
        self._host = host
        self._on_report = on_report
        self._marks: list[LogMark] = []
        self._marked_term = -1
        """Further entries of this term need no mark. It is -1 if the next entry needs one in any case."""
        self._peers: dict[NodeId, _Peer] = {}

    # --- the local log -----------------------------------------------------------------------

    def restore(self, index: int, term: int, marks: Sequence[LogMark]) -> None:
        """Continue from a snapshot, whose last entry has this index and term."""
        self.index, self._marks = index, list(marks)
        self._marked_term = -1 if marks and marks[-1].checksum is None else term

    def on_committed(self, entries: list[Entry]) -> None:
        previous_count = len(self._marks)
        for entry in entries:
            if entry.term != self._marked_term:
                # One mark is also enough for a run of void Multi-Paxos entries, whose term is 0.
                is_last = entry.payload[:1] not in (b"", CONFIG_PREFIX) or entry.term == 0
                self._marks.append(LogMark(entry.index, entry.term, crc32(entry.payload) if is_last else None))
                self._marked_term = entry.term if is_last else -1
        self.index = entries[-1].index
        if len(self._marks) != previous_count:
            self.on_marks_changed()
        if self.has_seen_conflict and self._has_usable_leader():
            configuration = self._replica.configuration()
            for node, peer in self._peers.items():
                peer.is_removed = peer.conflict_index > 0 and not configuration.has_member(node, peer.incarnation)

    def compact(self, index: int) -> tuple[LogMark, ...]:
        """Return the marks for a snapshot at `index`, and forget older ones."""
        kept = [mark for mark in self._marks if mark.index <= index][-MAX_MARKS:]
        self._marks = kept + [mark for mark in self._marks if mark.index > index]
        return tuple(kept)

    def find_conflict(self, index: int, marks: Sequence[LogMark]) -> int:
        """Return the first index at which another log, committed up to `index`, is known to differ, or else 0."""
        if not (marks and self._marks):
            return 0
        first, last = max(marks[0].index, self._marks[0].index), min(index, self.index)
        return min([mark.index for mark in set(marks) ^ set(self._marks) if first <= mark.index <= last], default=0)

    def on_marks_changed(self) -> None:
        """Compare the new marks with the last summary of each peer, and send them to the peers."""
        for node, peer in self._peers.items():
            self._compare(node, peer)
        status = self._replica.status()
        for node in status.voters if status.role is Role.LEARNER else status.voters + status.learners:
            self.send_summary(node)

    # --- peers -------------------------------------------------------------------------------

    def summary(self, conflict: tuple[str, int] | None = None) -> LogSummary:
        status = self._replica.status()
        return LogSummary(status.term, self.index, status.last_index, tuple(self._marks[-MAX_MARKS:]), conflict)

    def send_summary(self, node: NodeId) -> None:
        peer = self._peers.get(node)
        conflict = (peer.incarnation, peer.conflict_index) if peer is not None and peer.conflict_index else None
        if self._host.outbox.send(self._group_id, node, self.summary(conflict)):
            self._host.driver.schedule()

    def on_summary(self, node: NodeId, incarnation: str, summary: LogSummary) -> None:
        peer = self._peers.get(node)
        is_new = peer is None or peer.incarnation != incarnation
        if peer is None or is_new:
            peer = self._peers[node] = _Peer(incarnation, summary)
        peer.summary = summary
        self._compare(node, peer)
        kept_index = min(summary.last_index, peer.conflict_index - 1) if peer.conflict_index else summary.last_index
        if kept_index < peer.stored_index and self._replica.configuration().voter_incarnation(node) == incarnation:
            self.loss_count += 1
            peer.loss_report_end_ms = self._host.driver.now_ms() + LOSS_REPORT_MS
            self._report(
                f"node {node} has lost history: it had acknowledged the log up to index {peer.stored_index}, but "
                f"returned with at most {kept_index} of these entries, as after a restore from a disk snapshot",
                LOSS_LINK,
            )
        peer.stored_index = min(peer.stored_index, kept_index)
        if is_new:
            self.send_summary(node)  # The peer's replica may be younger than the connection.

    def compare_with_leader(self, node: NodeId, incarnation: str, summary: LogSummary) -> None:
        """Compare a replica that has left its group, and so receives no summaries, with the group's leader."""
        if self.find_conflict(summary.commit_index, summary.marks):
            self.on_summary(node, incarnation, summary)
        self.matches_leader = not self.is_in_conflict(node, incarnation)

    def on_stored(self, node: NodeId, incarnation: str, index: int) -> None:
        """Record that a peer has durably stored the committed entries up to `index`."""
        peer = self._peers.get(node)
        if peer is not None and peer.incarnation == incarnation and not peer.conflict_index:
            peer.stored_index = max(peer.stored_index, index)

    def record_acknowledgements(self) -> None:
        """On a leader, remember how much each voter has acknowledged, which the replica forgets when it steps down."""
        status, voters = self._replica.status(), self._replica.configuration().voters
        for node, index in status.match_indexes.items():
            # Until a ZAB follower has an entry of the current epoch, a repeated TRUNC may shorten its log.
            if status.ready and node in voters and self._marks and index >= self._marks[-1].index:
                self.on_stored(node, voters[node], min(index, self.index))

    def _compare(self, node: NodeId, peer: _Peer) -> None:
        if peer.conflict_index:
            return
        summary, status = peer.summary, self._replica.status()
        index = self.find_conflict(summary.commit_index, summary.marks)
        if not index and summary.conflict is not None and summary.conflict[0] == self._incarnation:
            index = summary.conflict[1]
        # A leader has all entries that were committed up to its term (Raft's Leader Completeness).
        if not index and status.ready and summary.term <= status.term and summary.commit_index > status.last_index:
            index = status.last_index + 1
        if not index:
            return
        peer.conflict_index, self.has_seen_conflict = index, True
        # Entries that a restarted replica does not know to be committed could be truncated.
        self._host.driver.persist(self._group_id, [AppliedThrough(self.index)])
        self._host.driver.mark_ready(self._group_id)  # A sleeping follower would never give up its leader.
        self.send_summary(node)
        self._report(
            f"the committed history of this node conflicts with that of node {node} at index {index}, so acknowledged "
            "writes may be lost; both keep their data and ignore each other",
            CONFLICT_LINK,
        )

    def _report(self, problem: str, link: str) -> None:
        _log.error("%s: %s (see %s)", self._label, problem, link)
        self._on_report(f"{self._label}: {problem}")

    # --- results -----------------------------------------------------------------------------

    def is_in_conflict(self, node: NodeId, incarnation: str) -> bool:
        peer = self._peers.get(node)
        return peer is not None and peer.conflict_index > 0 and peer.incarnation == incarnation

    def conflicting_peers(self) -> tuple[NodeId, ...]:
        """Return the peers that are in conflict with this replica, until a leader has removed or resynced them."""
        if not self.has_seen_conflict:
            return ()
        configuration, has_leader = self._replica.configuration(), self._has_usable_leader()
        return tuple(
            node
            for node, peer in sorted(self._peers.items())
            if peer.conflict_index
            and (configuration.has_member(node, peer.incarnation) or not (has_leader or peer.is_removed))
        )

    def is_survivor(self) -> bool:
        """Return whether this replica may hold the only copy of committed entries."""
        return bool(self.conflicting_peers()) and not (self._has_usable_leader() or self.matches_leader)

    def _has_usable_leader(self) -> bool:
        leader = self._replica.status().leader
        return leader is not None and not (leader in self._peers and self._peers[leader].conflict_index)

    def voters_with_lost_history(self) -> tuple[NodeId, ...]:
        now_ms = self._host.driver.now_ms()
        return tuple(sorted(node for node, peer in self._peers.items() if now_ms < peer.loss_report_end_ms))
