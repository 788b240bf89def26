"""Safety invariants that every consensus protocol must satisfy, checked after each step of each replica.

The checks see only the replica interface (`quorate.consensus.api.replica`), so they do not depend on the protocol. An
entry is *delivered* when a replica returns it in `Effects.committed` to be applied. Each check raises `Violation` under
one of the following names, the first four of which come from figure 3 of the Raft paper:

- "election safety": A term has at most one leader, and no node follows a different leader in that term.
- "log matching": An index and a term identify a single entry, and also the term of the entry before it.
- "leader completeness": A new leader has every entry that was committed in an earlier term.
- "state machine safety": All nodes deliver the same entries, without gaps, and at most once between restarts. A
  delivered entry is never truncated.
- "durable quorum": A committed entry is durable on a quorum, and remains so.
- "durable before applied": A node delivers only entries that are durable on that node.
- "snapshot": A snapshot covers only committed entries, and a node compacts only entries that it has applied.
- "ready leader": A leader becomes ready only after delivering every entry committed in earlier terms.
- "read index": A read index is at least the highest index that was committed when the read was requested.
- "quorum contact": No newer leader had been elected at the time of a leader's reported quorum contact.
- "term monotonicity": A node's term never decreases while its process runs.
- "durability": After a crash, a node recovers every record that `Persisted` had confirmed, plus a possibly empty prefix
  of the records that were in flight.
- "configuration transition": See the `membership` module.

A node counts toward a quorum under the incarnation that the configuration names. A data directory that was lost or
quarantined can neither vote nor retract an acknowledgement, so it continues to count with its final contents: an entry
that it acknowledged earlier may still be committed. Its replacement counts as a different node.

The checker considers an entry committed when a replica first delivers it. A leader may know of the commit earlier, for
example when two followers have the entry and its own disk is slow. That is not observable until a node delivers the
entry or confirms a read at its index, and both events are checked. The checker therefore misses a premature commit if
the disks catch up before any node delivers the entry. A caller that can read the commit index on every step, such as
the harness in tests/support/consensus, closes this gap by calling `learn_commit`.

Similarly, an entry's commit term is the term of the node that first delivers it. The entry's own term cannot be used,
because a later leader may commit an entry from an earlier term. A leader of a term between the two may have been
elected without the entry and learn of its election late, which is not a violation.

"log matching" requires logs without holes, as in Raft and ZAB. Multi-Paxos accepts entries out of order, so it uses the
subclass in `paxos_common`.

The cost of checking a step is proportional to the step's effects. Only elections, restarts and violations scan a log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TypeAlias
from zlib import crc32

from quorate.consensus.api.membership import NO_CONFIGURATION, Configuration, decode_configuration, is_configuration
from quorate.consensus.api.quorums import Quorum, ThresholdQuorum
from quorate.consensus.api.records import CompactedThrough, Entry, Record, RecoveredState, SaveEntry, TruncateFrom
from quorate.consensus.api.replica import (
    Compacted,
    Effects,
    Event,
    InstallSnapshot,
    Leadership,
    NodeId,
    Persisted,
    ReadIndex,
    ReadIndexConfirmed,
    Receive,
    Role,
    SnapshotSent,
    Wake,
)
from quorate.player.text import Text
from quorate.simulation.invariants.durable_log import LogModel
from quorate.simulation.invariants.membership import ConfigurationHistory
from quorate.simulation.runtime.violation import Violation

MAX_STEP_TIMES = 4096
"""Number of step times kept per leader. This is far more steps than a leader takes while it may lack quorum contact."""


@dataclass(slots=True)
class CoverageCounts:
    """Counts how often a run exercised each consensus code path. The field names are used as coverage keys."""

    elections: int = 0
    step_downs: int = 0
    entries_committed: int = 0
    truncations: int = 0
    """Truncations that removed at least one entry."""
    snapshots_sent: int = 0
    snapshots_installed: int = 0
    reads_confirmed: int = 0
    reads_failed: int = 0
    restarts: int = 0
    leader_wakes: int = 0
    """Times that a leader woke after its idle group had slept."""
    follower_wakes: int = 0
    elections_in_joint_configuration: int = 0
    truncations_by_snapshot: int = 0
    """Snapshots installed over a log that extended beyond the snapshot with conflicting entries."""
    stale_term_responses: int = 0
    """Responses from an earlier term that reached a node after it became leader again."""
    read_responses_after_restart: int = 0
    """Read index responses that arrived after the requesting node had restarted."""


NodeIncarnation: TypeAlias = tuple[NodeId, str]
"""A node ID and the incarnation of its data directory."""


@dataclass(slots=True)
class NodeView:
    """The invariant checker's model of one simulated node, reconstructed from its replica's events and effects."""

    node: NodeId
    durable: LogModel
    """The records that `Persisted` has confirmed."""
    written: LogModel
    """The log as it will be once all in-flight records are durable."""
    now_ms: int
    leadership: Leadership
    delivered_index: int
    """The last index that was delivered to be applied, or that a snapshot covers."""
    base_configuration: Configuration
    """The configuration in effect at the start of the log."""
    quorum_configuration: Configuration
    """The latest configuration in the log when the current step began. One appended in this step counts from the next
    step.
    """
    quorum: Quorum | ThresholdQuorum
    """The quorum of `quorum_configuration` that is needed to commit an entry."""
    voter_incarnations: tuple[NodeIncarnation, ...]
    """The voters of `quorum_configuration`."""
    incarnation: str
    config_changes: list[tuple[int, Configuration]] = field(default_factory=list)
    """Every configuration in the log, as (index, configuration)."""
    unsynced: deque[tuple[int, Sequence[Record]]] = field(default_factory=deque)
    """The writes that are in flight to the disk, as (ticket, records)."""
    pending_reads: dict[int, int] = field(default_factory=dict)
    """Maps each pending read's ID to the highest index that was committed on any node when the read was requested."""
    step_times: deque[tuple[int, float]] = field(default_factory=lambda: deque(maxlen=MAX_STEP_TIMES))
    """The (local time in ms, true time in s) of the node's recent steps as leader."""
    is_corrupted: bool = False
    """Whether a fault destroyed durable data on the node's disk. If so, its next recovery is not checked."""

    @property
    def configuration(self) -> Configuration:
        return self.config_changes[-1][1] if self.config_changes else self.base_configuration


class GroupInvariants:
    """Checks the protocol-independent safety invariants across all replicas of one consensus group.

    Call `on_start` whenever a replica starts and `on_step` after each of its steps, in order of true time.
    """

    def __init__(self, voters: Sequence[NodeId], clock_slack_s: float) -> None:
        """Create a checker for a group.

        Args:
            voters: The initial voters. Later configurations are read from each node's log.
            clock_slack_s: The true time that the slowest node clock takes to advance by 1 ms, if the clocks differ.
                Nodes report whole milliseconds, so a reported time may have begun this much earlier.
        """
        self.committed: list[Entry] = []
        """The committed log, which is append-only. The entry with index i is at `committed[i - 1]`."""
        self._commit_terms: list[int] = []
        """For each entry of `committed`, the term of the node that first treated it as committed, as of that step. If
        that node's term was still lower than the entry's, the entry's term is used.
        """
        self.counts = CoverageCounts()
        self.views: dict[NodeId, NodeView] = {}
        """The view of each node's current data directory."""
        self.views_by_incarnation: dict[NodeIncarnation, NodeView] = {}
        """Like `views`, but also includes the final state of data directories that were lost."""
        self.history = ConfigurationHistory()
        self._initial_configuration = Configuration.make(1, dict.fromkeys(voters, ""))
        self._clock_slack_s = clock_slack_s
        self._seen_entries: dict[tuple[int, int], tuple[Entry, int]] = {}
        """Maps (index, term) to the entry and the term of the preceding entry."""
        self._leader_by_term: dict[int, NodeId] = {}
        self._elected_at_s: dict[int, float] = {}
        """The true time at which each term's leader was elected."""
        self._latest_elected_term = 0

    # --- events ----------------------------------------------------------------------------------------------

    def on_start(
        self,
        node: NodeId,
        recovered: RecoveredState,
        now_ms: int,
        initial: Configuration | None = None,
        incarnation: str = "",
    ) -> None:
        """Register a replica that is starting or restarting, and check its recovered state.

        If `initial` is None, the replica's first configuration consists of the initial voters, all with incarnation "".
        """
        recovered_log = LogModel(recovered)
        previous = self.views.get(node)
        if previous is not None and previous.incarnation == incarnation:
            self.counts.restarts += 1
            if not previous.is_corrupted:
                _check_recovered(previous, recovered_log)
        compacted = recovered.compacted
        base = initial
        if base is None:
            base = self._initial_configuration if node in self._initial_configuration.voters else NO_CONFIGURATION
        self.history.set_initial(base)
        if compacted.configuration:
            base = decode_configuration(compacted.configuration)
        view = self.views[node] = self.views_by_incarnation[node, incarnation] = NodeView(
            node,
            recovered_log,
            LogModel(recovered),
            now_ms,
            Leadership(Role.FOLLOWER, None, 0),
            compacted.index,
            base,
            base,
            base.quorum(),
            _voter_incarnations(base),
            incarnation,
            [
                (entry.index, decode_configuration(entry.payload))
                for entry in recovered.entries
                if is_configuration(entry.payload)
            ],
        )
        if view.config_changes:
            self._refresh_quorum(view)
        if compacted.index:
            self._check_snapshot(node, compacted.index, compacted.term)
        prev_term = compacted.term
        for entry in recovered.entries:
            self._check_entry(node, entry, prev_term)
            prev_term = entry.term

    def begin_after(self, snapshot: CompactedThrough) -> None:
        """Treat a snapshot as committed, because a recovered shard starts from it. Call this before `on_start`."""
        self.committed = [Entry(snapshot.index, snapshot.term, b"")] * snapshot.index
        self._commit_terms = [snapshot.term] * snapshot.index

    def on_disk_corrupted(self, node: NodeId) -> None:
        """Skip the node's next recovery check, because its disk has lost or is about to lose durable data."""
        view = self.views.get(node)
        if view is not None:
            view.is_corrupted = True

    def on_data_lost(self, node: NodeId) -> None:
        """Record that the node's data directory is gone or permanently quarantined.

        Its next start is a new incarnation.
        """
        self.views.pop(node, None)

    def active_configurations(self) -> list[Configuration]:
        """Return the configurations that may still form a quorum.

        These are the latest committed one and any later one in a log.
        """
        configurations = [self.history.latest] if self.history.latest.voters else []
        for view in self.views.values():
            configurations += [
                configuration for index, configuration in view.config_changes if index > self.history.index
            ]
        return configurations

    def on_step(self, node: NodeId, event: Event, effects: Effects, now_ms: int, true_s: float) -> None:
        """Check one step of a replica, taken at true time `true_s` when the node's own clock read `now_ms`."""
        view = self.views[node]
        view.now_ms = now_ms
        if view.quorum_configuration is not view.configuration:
            self._refresh_quorum(view)
        if not isinstance(event, Receive):
            self._on_local_event(view, event)
        if effects.records:
            self._write(view, effects.records, effects.install)
            view.unsynced.append((effects.ticket, effects.records))
        if effects.install is not None:
            self._install(view, effects.install)
        if effects.committed:
            self._deliver(view, effects.committed)
            self._record_commit_terms(view, effects.leadership)
        if effects.leadership is not None:
            self._on_leadership_change(view, effects.leadership, true_s)
        elif view.leadership.role is Role.LEADER and view.step_times[-1][0] != now_ms:
            view.step_times.append((now_ms, true_s))
        if effects.reads_confirmed:
            self._check_confirmed_reads(view, effects.reads_confirmed)
        for read_id in effects.reads_failed:
            if view.pending_reads.pop(read_id, None) is None:
                raise Violation(
                    "read index",
                    Text("node {node} failed read {read_id}, which is not pending", node=node, read_id=read_id),
                )
            self.counts.reads_failed += 1

    def learn_commit(self, node: NodeId, commit_index: int) -> None:
        """Record that a replica considers all entries through `commit_index` committed, delivered or not."""
        view = self.views[node]
        while len(self.committed) < commit_index:
            entry = view.written.entries.get(len(self.committed) + 1)
            if entry is None:
                raise Violation(
                    "durable quorum",
                    Text(
                        "node {node} committed index {commit_index}, which is not in its log",
                        node=node,
                        commit_index=commit_index,
                    ),
                )
            self._commit(view, entry)
        self._record_commit_terms(view, None)

    def check_contact(self, node: NodeId, contact_ms: int | None) -> None:
        """Check a value that the node's replica returned from `quorum_contact_ms`.

        The node's clock first showed that value no earlier than the matching step, minus the clock slack. The
        comparison with newer leaders is skipped if the value is older than the recorded step times.
        """
        if contact_ms is None:
            return
        view = self.views[node]
        leadership = view.leadership
        if leadership.role is not Role.LEADER or not leadership.ready:
            raise Violation(
                "quorum contact",
                Text(
                    "node {node} reported quorum contact at {contact_ms} ms but is not a ready leader",
                    node=node,
                    contact_ms=contact_ms,
                ),
            )
        if contact_ms > view.now_ms:
            raise Violation(
                "quorum contact",
                Text(
                    "node {node}, whose clock reads {now_ms} ms, reported quorum contact in the future, at "
                    "{contact_ms} ms",
                    node=node,
                    now_ms=view.now_ms,
                    contact_ms=contact_ms,
                ),
            )
        if self._latest_elected_term <= leadership.term:
            return
        contact_s = _true_time_of(view, contact_ms)
        for term, elected_at_s in self._elected_at_s.items():
            if term > leadership.term and elected_at_s < contact_s - self._clock_slack_s:
                raise Violation(
                    "quorum contact",
                    Text(
                        "node {node} reported quorum contact in term {own_term} at {contact_s:.6f} s (local "
                        "time {contact_ms} ms), but node {leader} was elected in term {term} at "
                        "{elected_at_s:.6f} s",
                        node=node,
                        own_term=leadership.term,
                        contact_s=contact_s,
                        contact_ms=contact_ms,
                        leader=self._leader_by_term[term],
                        term=term,
                        elected_at_s=elected_at_s,
                    ),
                )

    def pending_read_ids(self, node: NodeId) -> list[int]:
        """Return the IDs of the read index requests that the node's replica has neither confirmed nor failed."""
        view = self.views.get(node)
        return sorted(view.pending_reads) if view is not None else []

    def is_deposed(self, node: NodeId) -> bool:
        """Return whether the node still acts as leader although a newer leader has been elected."""
        view = self.views[node]
        return view.leadership.role is Role.LEADER and self._latest_elected_term > view.leadership.term

    def _refresh_quorum(self, view: NodeView) -> None:
        view.quorum_configuration = view.configuration
        view.quorum = view.quorum_configuration.quorum()
        view.voter_incarnations = _voter_incarnations(view.quorum_configuration)

    def _on_local_event(self, view: NodeView, event: Event) -> None:
        if isinstance(event, Persisted):
            _persist(view, event.ticket)
        elif isinstance(event, ReadIndex):
            view.pending_reads[event.read_id] = len(self.committed)
        elif isinstance(event, Compacted):
            self._check_compacted(view, event.index)
        elif isinstance(event, SnapshotSent) and event.index is not None:
            self.counts.snapshots_sent += 1
        elif isinstance(event, Wake):
            self.counts.leader_wakes += view.leadership.role is Role.LEADER
            self.counts.follower_wakes += view.leadership.role is not Role.LEADER

    # --- log -----------------------------------------------------------------------------------------------

    def _write(self, view: NodeView, records: Sequence[Record], install: InstallSnapshot | None) -> None:
        written = view.written
        for record in records:
            if isinstance(record, SaveEntry):
                entry = record.entry
                prev_term = written.term_at(entry.index - 1)
                if prev_term is None:
                    raise Violation(
                        "log matching",
                        Text(
                            "node {node} wrote index {index} after a gap in its log", node=view.node, index=entry.index
                        ),
                    )
                self._check_entry(view.node, entry, prev_term)
                written.write(record)
                if is_configuration(entry.payload):
                    view.config_changes.append((entry.index, decode_configuration(entry.payload)))
            elif isinstance(record, TruncateFrom):
                self.counts.truncations_by_snapshot += install is not None
                self._truncate(view, record)
            elif isinstance(record, CompactedThrough):
                if record.index > view.delivered_index and (install is None or install.index != record.index):
                    raise Violation(
                        "snapshot",
                        Text(
                            "node {node} compacted through index {index} but has applied only through {delivered}",
                            node=view.node,
                            index=record.index,
                            delivered=view.delivered_index,
                        ),
                    )
                self._check_snapshot(view.node, record.index, record.term)
                written.write(record)
                self._compact(view, record)
            else:
                written.write(record)

    def _check_entry(self, node: NodeId, entry: Entry, prev_term: int) -> None:
        seen = self._seen_entries.setdefault((entry.index, entry.term), (entry, prev_term))
        if seen[1] != prev_term or (seen[0] is not entry and seen[0] != entry):
            raise Violation(
                "log matching",
                Text(
                    "node {node} wrote {entry} after an entry of term {prev_term}, but another log has {other} "
                    "after an entry of term {other_term}",
                    node=node,
                    entry=describe_entry(entry),
                    prev_term=prev_term,
                    other=describe_entry(seen[0]),
                    other_term=seen[1],
                ),
            )

    def _truncate(self, view: NodeView, record: TruncateFrom) -> None:
        index, end_index = record.index, view.written.end_index
        if index <= view.delivered_index:
            raise Violation(
                "state machine safety",
                Text(
                    "node {node} truncated from index {index} but has already delivered through {delivered}",
                    node=view.node,
                    index=index,
                    delivered=view.delivered_index,
                ),
            )
        self.counts.truncations += index <= end_index
        committed_in_range = self.committed[index - 1 : end_index]
        removed = [entry for entry in committed_in_range if view.written.contains(entry)]
        view.written.write(record)
        while view.config_changes and view.config_changes[-1][0] >= index:
            view.config_changes.pop()
        if view.quorum_configuration is not view.configuration:
            self._refresh_quorum(view)
        for entry in removed:
            self._check_quorum(view, entry, Text("truncates"))

    def _compact(self, view: NodeView, record: CompactedThrough) -> None:
        """Set the base configuration to the one in effect at the snapshot, from the record or else the log."""
        while view.config_changes and view.config_changes[0][0] <= record.index:
            view.base_configuration = view.config_changes.pop(0)[1]
        if record.configuration:
            view.base_configuration = decode_configuration(record.configuration)

    def _check_compacted(self, view: NodeView, index: int) -> None:
        if index > view.delivered_index:
            raise Violation(
                "snapshot",
                Text(
                    "node {node} has a snapshot at index {index} but has delivered only through {delivered}",
                    node=view.node,
                    index=index,
                    delivered=view.delivered_index,
                ),
            )

    def _check_snapshot(self, node: NodeId, index: int, term: int) -> None:
        if index > len(self.committed):
            raise Violation(
                "snapshot",
                Text(
                    "node {node} has a snapshot at index {index} but the commit index is {commit_index}",
                    node=node,
                    index=index,
                    commit_index=len(self.committed),
                ),
            )
        entry = self.committed[index - 1]
        if entry.term != term:
            raise Violation(
                "snapshot",
                Text(
                    "node {node} has a snapshot at {index}/{term} but the committed entry is {entry}",
                    node=node,
                    index=index,
                    term=term,
                    entry=describe_entry(entry),
                ),
            )

    def _install(self, view: NodeView, install: InstallSnapshot) -> None:
        self._check_snapshot(view.node, install.index, install.term)
        if install.index <= view.delivered_index:
            raise Violation(
                "state machine safety",
                Text(
                    "node {node} installed a snapshot at index {index} but has already delivered through {delivered}",
                    node=view.node,
                    index=install.index,
                    delivered=view.delivered_index,
                ),
            )
        view.delivered_index = install.index
        self.counts.snapshots_installed += 1

    # --- commitment ----------------------------------------------------------------------------------------

    def _deliver(self, view: NodeView, entries: Sequence[Entry]) -> None:
        committed = self.committed
        for entry in entries:
            index = entry.index
            check_delivery(view, entry, is_durable=view.durable.contains(entry))
            if index > len(committed):
                self._commit(view, entry)
            elif committed[index - 1] != entry:
                raise Violation(
                    "state machine safety",
                    Text(
                        "node {node} delivered {entry} but the committed entry is {committed}",
                        node=view.node,
                        entry=describe_entry(entry),
                        committed=describe_entry(committed[index - 1]),
                    ),
                )
            view.delivered_index = index

    def _commit(self, view: NodeView, entry: Entry) -> None:
        """Append a newly committed entry to `committed`, after checking that it is durable on a quorum."""
        self._check_quorum(view, entry, Text("commits"))
        if is_configuration(entry.payload):
            leader = view.node if view.leadership.role is Role.LEADER else None
            self.history.commit(entry.index, decode_configuration(entry.payload), leader)
        self.committed.append(entry)
        self.counts.entries_committed += 1

    def _record_commit_terms(self, view: NodeView, new_leadership: Leadership | None) -> None:
        """Record the commit term of newly committed entries.

        The step that committed them may also have changed the term.
        """
        current_term = max(view.leadership.term, new_leadership.term if new_leadership is not None else 0)
        for entry in self.committed[len(self._commit_terms) :]:
            self._commit_terms.append(max(current_term, entry.term))

    def _check_quorum(self, view: NodeView, entry: Entry, action: Text) -> None:
        holders = self.durable_holders(entry, view.voter_incarnations)
        if not view.quorum.is_quorum(holders):
            raise Violation(
                "durable quorum",
                Text(
                    "node {node} {action} {entry}, which is then durable only on nodes {holders}, not on a quorum",
                    node=view.node,
                    action=action,
                    entry=describe_entry(entry),
                    holders=holders,
                ),
            )

    def durable_holders(self, entry: Entry, voter_incarnations: Sequence[NodeIncarnation]) -> list[NodeId]:
        """Return those of the given voters that hold `entry` durably and have no in-flight write that removes it."""
        views, nodes = self.views_by_incarnation, []
        for voter in voter_incarnations:
            view = views.get(voter)
            if view is not None and view.durable.contains(entry) and view.written.contains(entry):
                nodes.append(voter[0])
        return nodes

    # --- leadership ----------------------------------------------------------------------------------------

    def _on_leadership_change(self, view: NodeView, leadership: Leadership, true_s: float) -> None:
        previous, view.leadership = view.leadership, leadership
        term = leadership.term
        if term < previous.term:
            raise Violation(
                "term monotonicity",
                Text(
                    "node {node} went back from term {previous} to term {term}",
                    node=view.node,
                    previous=previous.term,
                    term=term,
                ),
            )
        if leadership.leader is not None:
            leader = self._leader_by_term.setdefault(term, leadership.leader)
            if leader != leadership.leader:
                raise Violation(
                    "election safety",
                    Text(
                        "node {node} reported node {reported} as the leader of term {term}, but node {leader} "
                        "was reported earlier",
                        node=view.node,
                        reported=leadership.leader,
                        term=term,
                        leader=leader,
                    ),
                )
        if previous.role is Role.LEADER and (leadership.role is not Role.LEADER or previous.term != term):
            self.counts.step_downs += 1
        if leadership.role is Role.LEADER:
            if previous.role is not Role.LEADER or previous.term != term:
                view.step_times.clear()
                self._on_elected(view, term, true_s)
            if leadership.ready:
                self._check_ready(view, term)
            view.step_times.append((view.now_ms, true_s))

    def _on_elected(self, view: NodeView, term: int, true_s: float) -> None:
        if term in self._elected_at_s:
            raise Violation(
                "election safety",
                Text("node {node} was elected in term {term}, which already had a leader", node=view.node, term=term),
            )
        self._elected_at_s[term] = true_s
        self._latest_elected_term = max(self._latest_elected_term, term)
        self.counts.elections += 1
        self.counts.elections_in_joint_configuration += view.configuration.is_joint
        self._check_leader_completeness(view, term)

    def _check_leader_completeness(self, view: NodeView, term: int) -> None:
        start = view.written.compacted.index
        for entry, commit_term in zip(self.committed[start:], self._commit_terms[start:], strict=True):
            if commit_term < term and not view.written.contains(entry):
                raise Violation(
                    "leader completeness",
                    Text(
                        "node {node} was elected in term {term} without the committed entry {entry}",
                        node=view.node,
                        term=term,
                        entry=describe_entry(entry),
                    ),
                )

    def _check_ready(self, view: NodeView, term: int) -> None:
        index = len(self.committed)
        while index > view.delivered_index:
            if self._commit_terms[index - 1] < term:
                entry = self.committed[index - 1]
                raise Violation(
                    "ready leader",
                    Text(
                        "node {node} became a ready leader in term {term} before it delivered {entry}",
                        node=view.node,
                        term=term,
                        entry=describe_entry(entry),
                    ),
                )
            index -= 1

    # --- read index ----------------------------------------------------------------------------------------

    def _check_confirmed_reads(self, view: NodeView, reads: Sequence[ReadIndexConfirmed]) -> None:
        for read in reads:
            min_index = view.pending_reads.pop(read.read_id, None)
            if min_index is None:
                raise Violation(
                    "read index",
                    Text("node {node} returned {read} for a read that is not pending", node=view.node, read=read),
                )
            if read.index < min_index:
                raise Violation(
                    "read index",
                    Text(
                        "node {node} returned {read}, but index {min_index} was committed before the read was "
                        "requested",
                        node=view.node,
                        read=read,
                        min_index=min_index,
                    ),
                )
            if read.index > len(self.committed) and not self._is_durable_on_quorum(read.index):
                raise Violation(
                    "read index",
                    Text(
                        "node {node} returned {read}, but no entry at that index can have been committed",
                        node=view.node,
                        read=read,
                    ),
                )
            self.counts.reads_confirmed += 1

    def _is_durable_on_quorum(self, index: int) -> bool:
        """Return whether some entry at `index`, which no node has delivered yet, is durable on a quorum."""
        entries = [view.durable.entries.get(index) for view in self.views.values()]
        return any(
            entry is not None and view.quorum.is_quorum(self.durable_holders(entry, view.voter_incarnations))
            for entry in entries
            for view in self.views.values()
        )


def check_delivery(view: NodeView, entry: Entry, *, is_durable: bool) -> None:
    """Check that a node delivers its entries in order, and each only once it is durable on that node."""
    if entry.index != view.delivered_index + 1:
        raise Violation(
            "state machine safety",
            Text(
                "node {node} delivered index {index} directly after {delivered}",
                node=view.node,
                index=entry.index,
                delivered=view.delivered_index,
            ),
        )
    if not is_durable:
        raise Violation(
            "durable before applied",
            Text(
                "node {node} delivered {entry} before it was durable on that node",
                node=view.node,
                entry=describe_entry(entry),
            ),
        )


def describe_entry(entry: Entry) -> str:
    """Return a short description of an entry: its index, its term and a checksum of its payload."""
    return f"{entry.index}/{entry.term} #{crc32(entry.payload):08x}"


def _voter_incarnations(configuration: Configuration) -> tuple[NodeIncarnation, ...]:
    return tuple({**configuration.old_voters, **configuration.voters}.items())


def _persist(view: NodeView, ticket: int) -> None:
    unsynced, durable = view.unsynced, view.durable
    while unsynced and unsynced[0][0] <= ticket:
        for record in unsynced.popleft()[1]:
            durable.write(record)


def _true_time_of(view: NodeView, local_ms: int) -> float:
    """Return the true time of the first recorded step at or after `local_ms`, or minus infinity if it is unknown."""
    first_s = float("-inf")
    for step_ms, true_s in reversed(view.step_times):
        if step_ms < local_ms:
            return first_s
        first_s = true_s
    return first_s if view.step_times[0][0] == local_ms else float("-inf")


def _check_recovered(previous: NodeView, recovered_log: LogModel) -> None:
    """Check that the recovered log equals the durable records plus a prefix of the in-flight ones.

    Only a prefix is acceptable because the WAL is written in order.
    """
    expected = LogModel(previous.durable.recover())
    if expected.equals(recovered_log):
        return
    for _, records in previous.unsynced:
        for record in records:
            expected.write(record)
            if expected.equals(recovered_log):
                return
    durable = previous.durable
    missing = [index for index, entry in durable.entries.items() if not recovered_log.contains(entry)]
    raise Violation(
        "durability",
        Text(
            "node {node} recovered state {state!r}, compacted index {compacted} and last index {last}, but "
            "before the crash it had durable state {old_state!r}, compacted index {old_compacted} and last "
            "index {old_last}, with {writes} writes in flight (missing or changed entries: {missing})",
            node=previous.node,
            state=recovered_log.state,
            compacted=recovered_log.compacted.index,
            last=recovered_log.end_index,
            old_state=durable.state,
            old_compacted=durable.compacted.index,
            old_last=durable.end_index,
            writes=len(previous.unsynced),
            missing=sorted(missing)[:10],
        ),
    )
