"""Tests that bugs injected into Multi-Paxos and ZAB break the expected invariant within a few random walks.

`test_injected_raft_bugs` does the same for Raft.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from quorate.consensus.api.replica import Message, NodeId, Send
from quorate.consensus.common.read_index import HeartbeatRounds
from quorate.consensus.common.state import ReplicaState
from quorate.consensus.paxos import state as paxos_state
from quorate.consensus.paxos.candidate import Candidate, PromiseProgress
from quorate.consensus.paxos.hard_state import encode_hard_state
from quorate.consensus.paxos.messages import PreVoteResponse, Promise
from quorate.consensus.zab import state as zab_state
from quorate.consensus.zab.discovery import Discovery
from quorate.consensus.zab.leader import Leader as ZabLeader
from quorate.consensus.zab.messages import AckLeader
from quorate.simulation.runtime.violation import Violation
from tests.support.consensus import paxos_walk, zab_walk

STEPS = 2000
SEEDS = 24

Patch = tuple[object, str, Callable[..., Any]]
"""The class or module to patch, the attribute name, and the replacement."""


def reuse_previous_round() -> Callable[[HeartbeatRounds, int, int | None], int]:
    begin = HeartbeatRounds.begin

    def patched(self: HeartbeatRounds, now_ms: int, read_index: int | None) -> int:
        number = begin(self, now_ms, read_index)
        self._batches = deque([replace(batch, round=min(batch.round, number - 1)) for batch in self._batches])
        return number

    return patched


def send_before_persist(
    state_class: type[ReplicaState], message_type: type[Message]
) -> Callable[[ReplicaState, NodeId, Message], None]:
    send = state_class.send

    def patched(self: ReplicaState, to: NodeId, message: Message) -> None:
        if isinstance(message, message_type):
            self.effects.messages.append(Send(to, message))
        else:
            send(self, to, message)

    return patched


def count_pre_votes_as_promises(self: Candidate, sender: NodeId, message: PreVoteResponse) -> None:
    self._votes.setdefault(sender, message.granted)
    incarnation = self.state.configuration.voter_incarnation(sender) or ""
    self.promises.setdefault(sender, PromiseProgress(incarnation, self.first_index, complete=message.granted))


def prefer_own_value() -> Callable[[Candidate, NodeId, str, Promise], None]:
    receive = Candidate.receive_promise

    def patched(self: Candidate, sender: NodeId, incarnation: str, message: Promise) -> None:
        log = self.state.log
        missing = tuple(value for value in message.accepted if log.get(value.entry.index) is None)
        receive(self, sender, incarnation, msgspec.structs.replace(message, accepted=missing, commit_index=0))

    return patched


def encode_without_promise(promised: int, chosen_index: int, reaccepted: dict[tuple[int, int], int]) -> bytes:
    return encode_hard_state(0, chosen_index, reaccepted)


def lead_without_a_quorum(self: Discovery) -> bool:
    return self.epoch is not None and self.state.promise_is_durable()


def save_the_epoch_first() -> Callable[[zab_state.ZabState], None]:
    accept = zab_state.ZabState.accept_history

    def patched(self: zab_state.ZabState) -> None:
        accept(self)
        self.effects.records.insert(0, self.effects.records.pop())

    return patched


def commit_before_noop(self: ZabLeader) -> None:
    quorum_index = self.state.quorum.highest_quorum_value(self._match_indexes)
    if quorum_index > self.state.commit_index:
        self._commit(quorum_index)


PAXOS_BUGS: dict[str, tuple[Patch, str]] = {
    "count own acceptance before its ballot is durable": (
        (paxos_state.PaxosState, "accepted_index", ReplicaState.accepted_index),
        "durable before sent",
    ),
    "count pre-votes as promises": (
        (Candidate, "receive_pre_vote_response", count_pre_votes_as_promises),
        "election by promises",
    ),
    "propose own value although a promise carries another": (
        (Candidate, "receive_promise", prefer_own_value()),
        "chosen value",
    ),
    "do not save the promise": ((paxos_state, "encode_hard_state", encode_without_promise), "durable before sent"),
    "promise before it is durable": (
        (paxos_state.PaxosState, "send", send_before_persist(paxos_state.PaxosState, Promise)),
        "durable before sent",
    ),
    "reuse the previous heartbeat round": ((HeartbeatRounds, "begin", reuse_previous_round()), "read index"),
}
ZAB_BUGS: dict[str, tuple[Patch, str]] = {
    "lead before a quorum has promised": ((Discovery, "is_complete", lead_without_a_quorum), "discovery"),
    "save the current epoch before its history": (
        (zab_state.ZabState, "accept_history", save_the_epoch_first()),
        "initial history",
    ),
    "commit before the no-op entry is on a quorum": (
        (ZabLeader, "_advance_commit", commit_before_noop),
        "commit after sync",
    ),
    "acknowledge the leader before it is durable": (
        (zab_state.ZabState, "send", send_before_persist(zab_state.ZabState, AckLeader)),
        "durable before sent",
    ),
    "reuse the previous heartbeat round": ((HeartbeatRounds, "begin", reuse_previous_round()), "read index"),
}


def first_failed_check(explore: Callable[[int, int, int], object]) -> str | None:
    """Return the check that fails in the first failing walk, or `None` if all walks pass."""
    for seed in range(SEEDS):
        try:
            explore(3, seed, STEPS)
        except Violation as violation:
            return violation.check
    return None


@pytest.mark.parametrize("name", PAXOS_BUGS)
def test_injected_multi_paxos_bug_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    patch, check = PAXOS_BUGS[name]
    monkeypatch.setattr(*patch)
    assert first_failed_check(paxos_walk.run_walk) == check


@pytest.mark.parametrize("name", ZAB_BUGS)
def test_injected_zab_bug_is_detected(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    patch, check = ZAB_BUGS[name]
    monkeypatch.setattr(*patch)
    assert first_failed_check(zab_walk.run_walk) == check
