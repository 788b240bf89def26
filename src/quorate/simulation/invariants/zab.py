"""Checks ZAB's integrity and primary order, and the rules that establish them (ZAB paper, sections 3 and 5).

They add to the invariants in `common`, whose "state machine safety" covers total order and agreement. The other
properties from section 3 are:

- "integrity": A delivered entry was proposed by the leader of its epoch.
- "local primary order": A leader proposes consecutive indexes, starting with its no-op entry, and they are delivered in
  that order.
- "global primary order": The epochs of delivered entries never decrease.
- "primary integrity": A leader proposes no client command until it has delivered every entry that any node delivered in
  earlier epochs (together with the common "ready leader" check).

The rules from section 5 that establish these properties are checked in the step that breaks them:

- "election round reply": A server that is looking for a leader sends its election round to any server that is
  looking in an earlier round. Otherwise that server would catch up by only one round per election timeout.
- "epoch monotonicity": Neither the accepted nor the current epoch decreases, and an accepted epoch stays promised to
  one leader. The common "durability" check extends this across crashes.
- "promise": A server acknowledges nothing in an epoch earlier than its accepted epoch.
- "discovery": The leader of an epoch has promises from a quorum of servers whose histories are not ahead of its own.
- "initial history": A server saves its current epoch only after all of that epoch's initial history.
- "commit after sync": A leader advances its commit index only once its no-op entry is durable on a quorum. No server
  without the last committed entry could then be elected.
- "durable before sent": A server sends no epoch, history or acknowledgement before it is durable.
- "durable quorum": An entry that a leader announces as committed is durable on a quorum, whichever server delivers it
  first.
- "read index": See `leader_reads` and `follower_reads`.
- "leadership transfer": See `elections`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import TypeAlias

from quorate.consensus.api.membership import is_configuration
from quorate.consensus.api.records import Entry, Record, SaveEntry, SaveState
from quorate.consensus.api.replica import Effects, Event, NodeId, Receive, Role, Send, Status
from quorate.consensus.api.replica import Propose as ProposeEvent
from quorate.consensus.zab.hard_state import HardState, decode_hard_state
from quorate.consensus.zab.messages import (
    Ack,
    AckEpoch,
    AckLeader,
    Commit,
    Diff,
    Notification,
    OutOfSync,
    Ping,
    Propose,
    ReadIndexRequest,
    ReadIndexResponse,
    TransferRequest,
    Truncate,
    UpToDate,
    ZabMessage,
)
from quorate.simulation.invariants.common import GroupInvariants, NodeIncarnation, NodeView, describe_entry
from quorate.simulation.invariants.durable_log import LogModel
from quorate.simulation.invariants.elections import check_leadership_transfer, find_stale_electable
from quorate.simulation.invariants.follower_reads import FollowerReadChecker
from quorate.simulation.invariants.leader_reads import LeaderReadChecker
from quorate.simulation.runtime.violation import Violation

COVERAGE_KEYS = ("discoveries", "DIFF", "TRUNC", "SNAP", "UPTODATE", "histories accepted", "leadership transfers")
"""The names of the coverage counters specific to ZAB. Uppercase names count sent messages, or for SNAP requested
snapshots.
"""

HistoryRank: TypeAlias = tuple[int, int, int]
"""The tuple by which elections rank histories: (current epoch, epoch of the last entry, last index)."""


@dataclass(slots=True)
class _LeaderEpoch:
    """The ZAB invariant checker's record of one leader's epoch: its no-op entry, progress and read checker."""

    noop_entry: Entry
    commit_index: int
    """The highest commit index that has been observed on the leader."""
    proposed_index: int
    reads: LeaderReadChecker


class ZabInvariants:
    """Checks the ZAB invariants of one group. Each step must be passed to the common checker `group` first."""

    def __init__(self, group: GroupInvariants) -> None:
        self.counts = dict.fromkeys(COVERAGE_KEYS, 0)
        self._group = group
        self._checked_index = len(group.committed)
        """The committed log has been checked through this index."""
        self.decode_state = cache(decode_hard_state)
        self._saved_states: dict[NodeId, tuple[NodeView, HardState]] = {}
        """The hard state that each server saved last, with the view of the process that saved it."""
        self._promised_leaders: dict[tuple[int, NodeIncarnation], NodeId | None] = {}
        """Maps (epoch, server) to the leader to which the server promised that epoch, across restarts."""
        self._reported_histories: dict[tuple[int, NodeId], HistoryRank] = {}
        """Maps (epoch, server) to the history in the server's latest ACK-E."""
        self._leader_epochs: dict[NodeId, _LeaderEpoch] = {}
        """Each server's latest epoch as leader."""
        self._proposals: dict[tuple[int, int], Entry] = {}
        """Maps (index, epoch) to the entry that the epoch's leader proposed at that index."""
        self._follower_reads = FollowerReadChecker(group.counts)

    def on_step(self, node: NodeId, event: Event, effects: Effects, status: Callable[[], Status]) -> None:
        """Check one step of a replica.

        Messages that are sent immediately may depend only on state that is already durable. The node is responsible for
        holding back `messages_after_persist`, so their durability is not checked here.
        """
        view = self._group.views[node]
        # `view.written` already includes this step's records, but `view.durable` does not.
        if effects.records:
            self._check_records(view, effects.records)
        if type(event) is Receive:
            received = event.message
            if type(received) is ReadIndexResponse:
                self._follower_reads.on_response(view, received.read_nonce, effects)
            elif type(received) is Notification and (protocol_state := status().protocol_state)["state"] == "looking":
                _check_notification_reply(view, event, effects, protocol_state)
        leadership = effects.leadership
        if leadership is not None and leadership.role is Role.LEADER:
            self._on_elected(view, leadership.term, status().commit_index)
        if view.leadership.role is Role.LEADER:
            self._check_leader_step(view, event, effects)
            self._leader_epochs[node].reads.on_step(view, event, effects, status)
        self.counts["SNAP"] += len(effects.snapshots)
        accepted_epoch = self.decode_state(view.durable.state).accepted_epoch
        for send in effects.messages:
            message = send.message
            self._check_outgoing(view, send)
            if (type(message) is Propose or type(message) is Ping) and message.epoch <= accepted_epoch:
                continue  # the most frequent messages, and only their epoch must be durable
            self.check_durable_before_send(node, send, view.durable, entry_acked_by(view.written, message))
        for send in effects.messages_after_persist:
            self._check_outgoing(view, send)
        if len(self._group.committed) != self._checked_index:
            self._check_delivered()

    def _history_of(self, records: LogModel) -> HistoryRank:
        term = records.term_at(records.end_index)
        assert term is not None, "ZAB's logs have no holes"
        return max(self.decode_state(records.state).current_epoch, term), term, records.end_index

    # --- epochs and entries --------------------------------------------------------------

    def _check_records(self, view: NodeView, records: Sequence[Record]) -> None:
        for index, record in enumerate(records):
            if isinstance(record, SaveEntry):
                entry = record.entry
                prev_epoch = view.written.term_at(entry.index - 1)
                if prev_epoch is not None and (entry.term < prev_epoch or (entry.term > prev_epoch and entry.payload)):
                    raise Violation(
                        "global primary order",
                        f"server {view.node} wrote {describe_entry(entry)} directly after an entry of epoch "
                        f"{prev_epoch}",
                    )
            elif isinstance(record, SaveState):
                self._check_state(view, self.decode_state(record.data), records[index + 1 :])

    def _check_state(self, view: NodeView, state: HardState, later_records: Sequence[Record]) -> None:
        node, previous = view.node, self._saved_state(view)
        same_promise = previous.promised_to is None or state.promised_to == previous.promised_to
        if (
            state.accepted_epoch < previous.accepted_epoch
            or state.current_epoch < previous.current_epoch
            or (state.accepted_epoch == previous.accepted_epoch and not same_promise)
        ):
            raise Violation("epoch monotonicity", f"server {node} saved {state} after {previous}")
        self._saved_states[node] = (view, state)
        self._promised_leaders[state.accepted_epoch, (node, view.incarnation)] = state.promised_to
        if state.promised_to == node and state.accepted_epoch > previous.accepted_epoch:
            self.counts["discoveries"] += 1
            self._reported_histories[state.accepted_epoch, node] = self._history_of(view.written)
        if state.current_epoch > previous.current_epoch:
            self.counts["histories accepted"] += 1
            later_entries = [record for record in later_records if isinstance(record, SaveEntry)]
            if view.written.term_at(view.written.end_index) != state.current_epoch or later_entries:
                raise Violation(
                    "initial history",
                    f"server {node} saved {state} before its history was complete (entries written afterwards: "
                    f"{later_entries})",
                )

    def _saved_state(self, view: NodeView) -> HardState:
        saved_view, saved = self._saved_states.get(view.node, (None, None))
        return saved if saved_view is view and saved is not None else self.decode_state(view.durable.state)

    # --- outgoing messages -------------------------------------------------------------------------

    def _check_outgoing(self, view: NodeView, send: Send) -> None:
        """Check and count an outgoing message, which is sent either now or once all pending writes are durable."""
        node, message, message_type = view.node, send.message, type(send.message)
        if message_type is Ack or message_type is AckLeader or message_type is OutOfSync or message_type is AckEpoch:
            assert isinstance(message, ZabMessage)
            state = self._saved_state(view)
            if message.epoch != state.accepted_epoch:
                raise Violation(
                    "promise", f"server {node} sent {message}, whose epoch is not the accepted epoch in {state}"
                )
            if message_type is AckEpoch:
                self._reported_histories[message.epoch, node] = self._history_of(view.written)
        elif message_type is ReadIndexRequest:
            assert isinstance(message, ReadIndexRequest)
            self._follower_reads.on_request_sent(view, message.read_nonce)
        elif message_type is Diff:
            self.counts["DIFF"] += 1
        elif message_type is Truncate:
            self.counts["TRUNC"] += 1
        elif message_type is UpToDate:
            self.counts["UPTODATE"] += 1
        elif message_type is TransferRequest:
            self.counts["leadership transfers"] += 1
            check_leadership_transfer(self._group, view, send.to)

    def check_durable_before_send(self, node: NodeId, send: Send, durable: LogModel, acked_entry: Entry | None) -> None:
        """Check that a message that is leaving the server reports only state that is in `durable`.

        `acked_entry` is the entry at the index that the message acknowledges, or None if a snapshot covers that index.
        """
        message = send.message
        assert isinstance(message, ZabMessage), message
        state = self.decode_state(durable.state)
        detail = None
        if message.epoch > state.accepted_epoch:
            detail = f"while its durable state is {state}"
        elif isinstance(message, AckEpoch) and message.epoch == state.accepted_epoch:
            reported, durable_history = (message.current_epoch, message.term, message.index), self._history_of(durable)
            if reported[1:] != durable_history[1:] or message.current_epoch > durable_history[0]:
                detail = f"while its durable history is {durable_history}"
        elif isinstance(message, Ack) and message.index > durable.compacted.index:
            entry = durable.entries.get(message.index)
            if state.accepted_epoch == message.epoch and (entry is None or entry != (acked_entry or entry)):
                detail = f"while its durable entry at that index is {None if entry is None else describe_entry(entry)}"
        if isinstance(message, AckLeader) and self._history_of(durable)[0] < message.epoch:
            detail = f"while its durable state is {state}"
        if detail is not None:
            raise Violation("durable before sent", f"server {node} sent {message} to server {send.to} {detail}")

    # --- leaders -----------------------------------------------------------------------------------

    def _on_elected(self, view: NodeView, epoch: int, commit_index: int) -> None:
        node = view.node
        previous = self._leader_epochs.get(node)
        if previous is not None and previous.noop_entry.term == epoch:
            return  # the existing leader has only become ready
        noop_entry = view.written.entries[view.written.end_index]
        if noop_entry.term != epoch or noop_entry.payload:
            raise Violation(
                "local primary order",
                f"server {node} became the leader of epoch {epoch}, but its history ends with "
                f"{describe_entry(noop_entry)} instead of that epoch's no-op entry",
            )
        self._proposals[noop_entry.index, epoch] = noop_entry
        self._leader_epochs[node] = _LeaderEpoch(
            noop_entry, commit_index, noop_entry.index, LeaderReadChecker(epoch, noop_entry.index, self._group.counts)
        )
        leader_history = self._reported_histories.get((epoch, node))
        promised_by = [voter for voter in view.voter_incarnations if self._promised_leaders.get((epoch, voter)) == node]
        histories = {voter: self._reported_histories.get((epoch, voter)) for voter, _ in promised_by}
        not_ahead = [
            voter
            for voter, history in histories.items()
            if leader_history is not None and history is not None and history <= leader_history
        ]
        if not view.quorum.is_quorum(not_ahead):
            raise Violation(
                "discovery",
                f"server {node} became the leader of epoch {epoch} with history {leader_history}, without promises "
                f"from a quorum that is not ahead of it (histories of the servers that promised: {histories})",
            )

    def _check_leader_step(self, view: NodeView, event: Event, effects: Effects) -> None:
        leader_epoch = self._leader_epochs[view.node]
        for record in effects.records:
            if isinstance(record, SaveEntry) and record.entry is not leader_epoch.noop_entry:
                self._check_proposal(view, leader_epoch, record.entry, type(event) is ProposeEvent)
        if effects.committed:
            self._check_committed(view, leader_epoch, effects.committed[-1].index)
        for send in effects.messages:
            message = send.message
            if (
                type(message) is Propose
                or type(message) is Ping
                or type(message) is Commit
                or type(message) is UpToDate
            ):
                if message.commit_index > leader_epoch.commit_index:
                    self._check_committed(view, leader_epoch, message.commit_index)
                if message.commit_index > len(self._group.committed):
                    self._group.learn_commit(view.node, message.commit_index)

    def _check_proposal(self, view: NodeView, leader_epoch: _LeaderEpoch, entry: Entry, is_requested: bool) -> None:
        node, epoch = view.node, leader_epoch.noop_entry.term
        if entry.term != epoch or entry.index != leader_epoch.proposed_index + 1:
            raise Violation(
                "local primary order",
                f"server {node}, the leader of epoch {epoch}, proposed {describe_entry(entry)} directly after index "
                f"{leader_epoch.proposed_index}",
            )
        is_delivered = view.leadership.ready and view.delivered_index >= leader_epoch.noop_entry.index
        if (is_requested or not is_configuration(entry.payload)) and not is_delivered:
            raise Violation(
                "primary integrity",
                f"server {node}, the leader of epoch {epoch} with its no-op entry at {leader_epoch.noop_entry.index}, "
                f"proposed {describe_entry(entry)} before it was ready, having delivered through "
                f"{view.delivered_index}",
            )
        leader_epoch.proposed_index = entry.index
        self._proposals[entry.index, epoch] = entry

    def _check_committed(self, view: NodeView, leader_epoch: _LeaderEpoch, commit_index: int) -> None:
        if commit_index <= leader_epoch.commit_index:
            return
        noop_entry = leader_epoch.noop_entry
        holders = self._group.durable_holders(noop_entry, view.voter_incarnations)
        # The delivered entries may still end before the no-op entry, because the leader's own disk may be the slowest.
        if not view.quorum.is_quorum(holders):
            raise Violation(
                "commit after sync",
                f"server {view.node} committed index {commit_index}, but its no-op entry {describe_entry(noop_entry)} "
                f"is durable only on servers {holders}",
            )
        leader_epoch.commit_index = commit_index

    def _check_delivered(self) -> None:
        committed = self._group.committed
        prev_epoch = committed[self._checked_index - 1].term if self._checked_index else 0
        for entry in committed[self._checked_index :]:
            if self._proposals.get((entry.index, entry.term)) != entry:
                raise Violation(
                    "integrity", f"{describe_entry(entry)} was delivered, but the leader of its epoch never proposed it"
                )
            if entry.term < prev_epoch:
                raise Violation(
                    "global primary order",
                    f"{describe_entry(entry)} was delivered after an entry of epoch {prev_epoch}",
                )
            prev_epoch = entry.term
        self._checked_index = len(committed)
        self._check_no_stale_node_electable(committed[-1])

    def _check_no_stale_node_electable(self, last: Entry) -> None:
        """Check that no server that lacks the last committed entry has a history that a quorum would accept."""
        if stale := find_stale_electable(self._group, last, self._history_of):
            candidate, voters = stale
            raise Violation(
                "commit after sync",
                f"{describe_entry(last)} was committed, but servers {voters} could elect server {candidate}, "
                "which does not have it",
            )


def _check_notification_reply(
    view: NodeView, event: Receive, effects: Effects, protocol_state: Mapping[str, int | str]
) -> None:
    """Check that a server that is looking for a leader replies to a notification from an earlier election round."""
    message, sender, round = event.message, event.sender, protocol_state["election_round"]
    assert isinstance(message, Notification) and isinstance(round, int)
    members = view.configuration.learners | view.configuration.old_voters | view.configuration.voters
    incarnation_matches = members.get(sender, event.incarnation) == event.incarnation
    if not incarnation_matches or not message.looking or message.round >= round:
        return
    sends = (*effects.messages, *effects.messages_after_persist)
    if not any(send.to == sender and isinstance(send.message, Notification) for send in sends):
        text = (
            f"server {view.node}, in election round {round}, did not reply to server {sender}, which is still in "
            f"round {message.round}"
        )
        raise Violation("election round reply", text)


def entry_acked_by(written: LogModel, message: object) -> Entry | None:
    """Return the entry that `message` acknowledges, or None if it is not an `Ack` or there is no such entry."""
    return written.entries.get(message.index) if isinstance(message, Ack) else None
