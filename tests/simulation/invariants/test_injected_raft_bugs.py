"""Tests that bugs injected into Raft break the expected invariant within a few random walks.

The table of bugs also reveals when a check has become weaker.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from quorate.consensus.api.replica import Effects, Event, NodeId, ReadIndexConfirmed, Send
from quorate.consensus.common.progress import Progress
from quorate.consensus.common.read_index import HeartbeatRounds, PendingRead
from quorate.consensus.raft import state
from quorate.consensus.raft.candidate import Candidate
from quorate.consensus.raft.follower import Follower
from quorate.consensus.raft.hard_state import encode_hard_state
from quorate.consensus.raft.leader import Leader
from quorate.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Commit,
    RaftMessage,
    RequestVote,
    RequestVoteResponse,
)
from quorate.consensus.raft.replica import RaftReplica
from quorate.consensus.raft.state import RaftState
from quorate.consensus.registry import PROTOCOLS
from quorate.simulation.invariants.raft import RaftInvariants
from quorate.simulation.runtime.violation import Violation
from tests.support.consensus.random_walk import RandomWalk
from tests.support.consensus.sim_cluster import Server

pytestmark = pytest.mark.integration


STEPS = 3000
SEEDS = 20

Patch = tuple[object, str, Callable[..., Any]]
"""The class or module to patch, the attribute name, and the replacement."""


def vote_again(self: RaftState, node: NodeId) -> None:
    self.voted_for = node
    self._save_state()


def grant_second_vote(self: RaftReplica, sender: NodeId, message: RequestVote) -> bool:
    log = self._state.log
    return message.term >= self._state.term and (
        (message.last_term, message.last_index) >= (log.last_term, log.last_index)
    )


def grant_vote_to_any_log(self: RaftReplica, sender: NodeId, message: RequestVote) -> bool:
    raft_state, role = self._state, self._role
    if message.term == raft_state.term and isinstance(role, Follower) and role.leader not in (None, sender):
        return False
    return message.term > raft_state.term or (
        message.term == raft_state.term and raft_state.voted_for in (None, sender)
    )


def grant_vote_to_longer_log(self: RaftReplica, sender: NodeId, message: RequestVote) -> bool:
    return grant_vote_to_any_log(self, sender, message) and message.last_index >= self._state.log.last_index


def save_no_vote(term: int, voted_for: NodeId | None) -> bytes:
    return encode_hard_state(term, None)


def count_pre_votes_as_votes(self: Candidate, sender: NodeId, message: RequestVoteResponse) -> None:
    if not self.pre_vote or not message.granted or message.term == self.term:
        self._votes.setdefault(sender, message.granted)


def truncate_in_memory(self: RaftState, index: int) -> None:
    self.log.truncate_from(index)
    self.durable_index = min(self.durable_index, index - 1)
    self._unpersisted = deque([(ticket, min(last, index - 1)) for ticket, last in self._unpersisted])


def commit_by_counting(self: Leader) -> None:
    """A copy of `_advance_commit` that omits the term check."""
    raft_state = self.state
    quorum_index, old_commit_index = (
        raft_state.quorum.highest_quorum_value(self._match_indexes),
        raft_state.commit_index,
    )
    if raft_state.commit(quorum_index):
        for entry in raft_state.log.between(max(old_commit_index, raft_state.log.base_index) + 1, quorum_index):
            if entry.index > self.noop_index:
                self.uncommitted_bytes -= len(entry.payload)
        self._maybe_begin_read_round()
        for progress in self._progress_by_id.values():
            self._send_commit(progress)
        if quorum_index >= self._pending_config_index:
            self._on_configuration_committed()


def send_before_persist(*message_types: type) -> Callable[[RaftState, NodeId, RaftMessage], None]:
    send = RaftState.send

    def patched(self: RaftState, to: NodeId, message: RaftMessage) -> None:
        if isinstance(message, message_types):
            self.effects.messages.append(Send(to, message))
        else:
            send(self, to, message)

    return patched


def truncate_matching_entries(self: Follower, previous_index: int, message: AppendEntries, count: int) -> bool:
    if previous_index < self.state.log.last_index:
        self.state.truncate_from(previous_index + 1)
    self.state.append_all(message.entries[len(message.entries) - count :])
    return True


def count_own_log_before_it_is_durable(self: Leader) -> None:
    self._match_indexes[self.state.node_id] = self.state.log.last_index
    self._advance_commit()


def confirm_read_without_round(self: Leader, read: PendingRead) -> None:
    if read.read_nonce is None:
        self.state.effects.reads_confirmed.append(ReadIndexConfirmed(read.read_id, self.state.commit_index))


def reuse_previous_round() -> Callable[[HeartbeatRounds, int, int | None], int]:
    begin = HeartbeatRounds.begin

    def patched(self: HeartbeatRounds, now_ms: int, read_index: int | None) -> int:
        number = begin(self, now_ms, read_index)
        self._batches = deque([replace(batch, round=min(batch.round, number - 1)) for batch in self._batches])
        return number

    return patched


def begin_round_at_delivered_index(self: Leader) -> None:
    raft_state = self.state
    index = raft_state.delivered_index if self._is_noop_committed() else None
    self._acked_rounds[raft_state.node_id] = self.rounds.begin(raft_state.now_ms, index)
    self._confirm_rounds()


def send_match_index_as_commit(self: Leader, progress: Progress) -> None:
    if progress.match_index > progress.sent_commit_index:
        progress.sent_commit_index = progress.match_index
        self.state.send(progress.peer, Commit(self.state.term, progress.match_index))


def deliver_before_durable() -> Callable[[RaftState], Effects]:
    finish = RaftState.finish_step

    def patched(self: RaftState) -> Effects:
        durable_index, self.durable_index = self.durable_index, self.commit_index
        effects = finish(self)
        self.durable_index = durable_index
        return effects

    return patched


def campaign_without_pre_vote(self: RaftReplica) -> None:
    self._campaign()


def transfer_without_catch_up(self: Leader) -> None:
    assert self.transfer is not None
    self._send_transfer_request(self.transfer.target)


BUGS: dict[str, tuple[tuple[Patch, ...], str, str | None]] = {
    # name: (patches, first check to fail, first check to fail without the Raft-specific invariants)
    "vote twice in a term": (
        ((RaftState, "vote_for", vote_again), (RaftReplica, "_can_grant_vote", grant_second_vote)),
        "one vote per term",
        "election safety",
    ),
    "forget the up-to-date check": (
        ((RaftReplica, "_can_grant_vote", grant_vote_to_any_log),),
        "election restriction",
        "leader completeness",
    ),
    "compare logs by their length alone": (
        ((RaftReplica, "_can_grant_vote", grant_vote_to_longer_log),),
        "election restriction",
        "leader completeness",
    ),
    "do not save the vote": (((state, "encode_hard_state", save_no_vote),), "durable before sent", None),
    "count pre-votes as votes": (((Candidate, "receive_vote", count_pre_votes_as_votes),), "election by votes", None),
    "do not record a truncation": (((RaftState, "truncate_from", truncate_in_memory),), "log matching", None),
    # Without the Raft-specific invariants, hundreds of seeds do not detect this bug.
    "commit an earlier term's entry by counting": (
        ((Leader, "_advance_commit", commit_by_counting),),
        "commit from earlier term",
        None,
    ),
    "vote before it is durable": (
        ((RaftState, "send", send_before_persist(RequestVoteResponse)),),
        "durable before sent",
        None,
    ),
    "acknowledge before it is durable": (
        ((RaftState, "send", send_before_persist(AppendEntriesResponse)),),
        "durable before sent",
        "durable quorum",
    ),
    "truncate matching entries": (
        ((Follower, "_append_new_entries", truncate_matching_entries),),
        "durable quorum",
        "durable quorum",
    ),
    "a leader counts itself too early": (
        ((Leader, "on_persisted", count_own_log_before_it_is_durable),),
        "durable quorum",
        "durable quorum",
    ),
    "deliver an entry before it is durable": (
        ((RaftState, "finish_step", deliver_before_durable()),),
        "durable before applied",
        "durable before applied",
    ),
    "serve reads before the no-op entry is committed": (
        ((Leader, "_is_noop_committed", lambda self: True),),
        "read index",
        "read index",
    ),
    "confirm a read without a heartbeat round": (
        ((Leader, "request_read_index", confirm_read_without_round),),
        "read index",
        "read index",
    ),
    "reuse the previous heartbeat round": (((HeartbeatRounds, "begin", reuse_previous_round()),), "read index", None),
    "use the delivered index as the read index": (
        ((Leader, "_begin_round", begin_round_at_delivered_index),),
        "read index",
        None,
    ),
    "send a follower its match index as the commit index": (
        ((Leader, "_send_commit", send_match_index_as_commit),),
        "durable quorum",
        "durable quorum",
    ),
    "grant a pre-vote while the leader is alive": (
        ((RaftReplica, "_leader_is_alive", lambda self: False),),
        "pre-vote",
        None,
    ),
    "campaign without a pre-vote": (((RaftReplica, "_begin_election", campaign_without_pre_vote),), "pre-vote", None),
    "transfer leadership to a lagging server": (
        ((Leader, "_maybe_trigger_transfer", transfer_without_catch_up),),
        "leadership transfer",
        None,
    ),
    "report readiness immediately": (((Leader, "is_ready", lambda self: True),), "ready leader", "ready leader"),
    "claim quorum contact without evidence": (
        ((RaftReplica, "quorum_contact_ms", lambda self: self._state.now_ms if self._leadership().ready else None),),
        "quorum contact",
        "quorum contact",
    ),
}


def first_failed_check(raft_checks: bool) -> str | None:
    """Return the check that fails in the first failing walk, or `None` if all walks pass."""
    return next((check for seed in range(SEEDS) if (check := failed_check(seed, raft_checks)) is not None), None)


def failed_check(seed: int, raft_checks: bool) -> str | None:
    """Return the check that fails in one walk, with or without the Raft-specific invariants."""
    walk = RandomWalk(PROTOCOLS["raft"], 3, seed)
    raft = RaftInvariants(walk.invariants.group)

    def on_step(server: Server, event: Event, effects: Effects) -> None:
        raft.on_step(server.config.node_id, event, effects, server.running().status)

    if raft_checks:
        walk.cluster.step_observers.append(on_step)
    try:
        walk.run(STEPS)
    except Violation as violation:
        return violation.check
    return None


@pytest.mark.parametrize("name", BUGS)
def test_injected_raft_bug_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    patches, check, general_check = BUGS[name]
    for owner, method, replacement in patches:
        monkeypatch.setattr(owner, method, replacement)
    assert first_failed_check(raft_checks=True) == check
    if general_check is not None:
        assert first_failed_check(raft_checks=False) == general_check


def test_commit_by_counting_also_breaks_election_restriction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Leader, "_advance_commit", commit_by_counting)
    monkeypatch.setattr(RaftInvariants, "_check_earlier_term_commit", lambda self, view, last: None)
    monkeypatch.setattr(RaftInvariants, "_check_commit_before_noop", lambda self, view, leadership, index: None)
    # Few walks get this far, so this test tries more than `SEEDS`.
    assert next(filter(None, (failed_check(seed, raft_checks=True) for seed in range(200)))) == "election restriction"


def test_unmodified_raft_has_no_violations() -> None:
    assert first_failed_check(raft_checks=True) is None
