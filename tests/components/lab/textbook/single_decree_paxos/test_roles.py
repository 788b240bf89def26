"""Message-by-message tests for the acceptor, proposer and learner of single-decree Paxos."""

from __future__ import annotations

from random import Random

import msgspec
import pytest

from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import Send
from quorate.lab.textbook.single_decree_paxos import Acceptor, Learner, Proposer
from quorate.lab.textbook.single_decree_paxos.hard_state import (
    InvalidHardStateError,
    decode_acceptor,
    decode_proposer,
    encode_acceptor,
    encode_proposer,
)
from quorate.lab.textbook.single_decree_paxos.messages import (
    NO_BALLOT,
    Accept,
    Accepted,
    AnyMessage,
    Ballot,
    Effects,
    Prepare,
    Promise,
    Proposal,
    Rejected,
)
from quorate.lab.textbook.single_decree_paxos.proposer import Phase

LOW, MIDDLE, HIGH = Ballot(1, 4), Ballot(2, 1), Ballot(2, 5)
ACCEPTORS = Majority((1, 2, 3))


# --- acceptor --------------------------------------------------------------------------------


def test_promise_is_persisted_and_reports_the_accepted_proposal() -> None:
    acceptor = Acceptor(learners=(7,))
    assert acceptor.receive(4, Prepare(LOW)) == Effects(encode_acceptor(LOW, None), (Send(4, Promise(LOW, None)),))
    acceptor.receive(4, Accept(LOW, b"x"))
    effects = acceptor.receive(5, Prepare(HIGH))
    assert effects.messages == (Send(5, Promise(HIGH, Proposal(LOW, b"x"))),)
    assert effects.state == encode_acceptor(HIGH, Proposal(LOW, b"x"))


def test_accepted_proposal_is_persisted_and_sent_to_every_learner() -> None:
    acceptor = Acceptor(learners=(7, 8))
    response = Accepted(LOW, b"x")
    effects = acceptor.receive(4, Accept(LOW, b"x"))
    assert effects == Effects(encode_acceptor(LOW, Proposal(LOW, b"x")), (Send(7, response), Send(8, response)))


def test_ballots_below_the_promise_are_rejected() -> None:
    acceptor = Acceptor(learners=(7,))
    acceptor.receive(5, Prepare(HIGH))
    for message in (Prepare(MIDDLE), Accept(MIDDLE, b"x")):
        assert acceptor.receive(1, message) == Effects(messages=(Send(1, Rejected(MIDDLE, HIGH)),))
    assert acceptor.receive(5, Accept(HIGH, b"y")).messages == (Send(7, Accepted(HIGH, b"y")),)


def test_accept_without_prepare_also_raises_the_promise() -> None:
    acceptor = Acceptor(learners=(7,))
    acceptor.receive(5, Accept(HIGH, b"y"))
    assert acceptor.receive(1, Accept(MIDDLE, b"x")).messages == (Send(1, Rejected(MIDDLE, HIGH)),)


def test_duplicate_request_gets_the_same_response_without_a_write() -> None:
    acceptor = Acceptor(learners=(7,))
    for message in (Prepare(LOW), Accept(LOW, b"x")):
        first, second = acceptor.receive(4, message), acceptor.receive(4, message)
        assert second == Effects(None, first.messages)


def test_promise_and_accepted_proposal_survive_a_crash() -> None:
    before_crash = Acceptor(learners=(7,))
    before_crash.receive(4, Accept(LOW, b"x"))
    state = before_crash.receive(5, Prepare(HIGH)).state
    acceptor = Acceptor(learners=(7,), recovered=state)
    assert acceptor.receive(1, Accept(MIDDLE, b"y")).messages == (Send(1, Rejected(MIDDLE, HIGH)),)
    assert acceptor.receive(5, Prepare(Ballot(3, 5))).messages == (Send(5, Promise(Ballot(3, 5), Proposal(LOW, b"x"))),)


# --- proposer --------------------------------------------------------------------------------


def make_proposer(recovered: bytes | None = None) -> Proposer:
    return Proposer(4, ACCEPTORS, Random(0), recovered, timeout_ms=100)


def to_all(message: Prepare | Accept) -> tuple[Send, ...]:
    return tuple(Send(node, message) for node in ACCEPTORS.members)


def test_proposer_sends_its_own_value_after_a_majority_of_empty_promises() -> None:
    proposer = make_proposer()
    assert proposer.propose(b"mine", 0) == Effects(encode_proposer(1), to_all(Prepare(Ballot(1, 4))))
    assert proposer.receive(2, Promise(LOW, None), 10) == Effects()
    assert proposer.receive(2, Promise(LOW, None), 11) == Effects(), (
        "two promises from the same acceptor are not a majority"
    )
    assert proposer.receive(9, Promise(LOW, None), 12) == Effects(), "node 9 is not an acceptor"
    assert proposer.receive(3, Promise(LOW, None), 13) == Effects(None, to_all(Accept(LOW, b"mine")))
    assert proposer.receive(1, Promise(LOW, Proposal(Ballot(0, 1), b"late")), 14) == Effects()


def test_proposer_adopts_the_value_of_the_highest_reported_proposal() -> None:
    proposer = Proposer(4, Majority((1, 2, 3, 5, 6)), Random(0), encode_proposer(8))
    proposer.propose(b"mine", 0)
    ballot = Ballot(9, 4)
    proposer.receive(1, Promise(ballot, Proposal(MIDDLE, b"older")), 10)
    proposer.receive(2, Promise(ballot, Proposal(HIGH, b"newer")), 10)
    effects = proposer.receive(3, Promise(ballot, None), 10)
    assert effects.messages[0] == Send(1, Accept(ballot, b"newer"))


def test_rejected_proposer_backs_off_and_retries_with_a_higher_ballot() -> None:
    proposer = make_proposer()
    proposer.propose(b"mine", 0)
    assert proposer.receive(1, Rejected(LOW, Ballot(6, 5)), 10) == Effects()
    assert proposer.phase is Phase.BACK_OFF
    assert proposer.receive(2, Promise(LOW, None), 11) == Effects(), "an abandoned ballot must not be resumed"
    assert proposer.receive(3, Promise(LOW, None), 11) == Effects()
    assert proposer.deadline_ms is not None and 10 <= proposer.deadline_ms < 110
    assert proposer.tick(proposer.deadline_ms - 1) == Effects()
    assert proposer.tick(proposer.deadline_ms) == Effects(encode_proposer(7), to_all(Prepare(Ballot(7, 4))))


def test_back_off_doubles_after_each_failure_up_to_a_limit() -> None:
    class MaxBackOff:
        """A random source that always returns the longest wait."""

        def randrange(self, start: int, stop: int) -> int:
            return stop - 1

    proposer = Proposer(4, ACCEPTORS, MaxBackOff(), timeout_ms=100)
    proposer.propose(b"mine", 0)
    waits = []
    now_ms = 0
    for _ in range(8):
        now_ms += 100
        proposer.tick(now_ms)  # The ballot times out without a response.
        assert proposer.deadline_ms is not None
        waits.append(proposer.deadline_ms - now_ms + 1)
        now_ms = proposer.deadline_ms
        proposer.tick(now_ms)
    assert waits == [100, 200, 400, 800, 1600, 3200, 3200, 3200]


def test_round_is_not_reused_after_a_crash() -> None:
    state = make_proposer(encode_proposer(5)).propose(b"before", 0).state
    assert make_proposer(state).propose(b"after", 0).messages[0] == Send(1, Prepare(Ballot(7, 4)))


def test_stopped_proposer_sends_nothing() -> None:
    proposer = make_proposer()
    proposer.propose(b"mine", 0)
    proposer.stop()
    assert proposer.deadline_ms is None
    assert [proposer.receive(node, Promise(LOW, None), 10) for node in (1, 2, 3)] == [Effects()] * 3
    assert proposer.tick(10_000) == Effects()


# --- learner ---------------------------------------------------------------------------------


def test_a_value_is_chosen_when_a_majority_has_accepted_it_in_one_ballot() -> None:
    learner = Learner(ACCEPTORS)
    learner.receive(1, Accepted(LOW, b"x"))
    learner.receive(1, Accepted(LOW, b"x"))
    learner.receive(9, Accepted(LOW, b"x"))
    assert learner.chosen is None
    learner.receive(2, Accepted(HIGH, b"x"))
    assert learner.chosen is None, "acceptors 1 and 2 accepted the same value, but in different ballots"
    learner.receive(3, Accepted(HIGH, b"x"))
    assert learner.chosen == b"x"


def test_learner_ignores_reordered_and_late_messages() -> None:
    learner = Learner(ACCEPTORS)
    learner.receive(1, Accepted(HIGH, b"x"))
    learner.receive(1, Accepted(LOW, b"w"))
    learner.receive(2, Accepted(HIGH, b"x"))
    assert learner.chosen == b"x"
    learner.receive(3, Accepted(Ballot(9, 9), b"y"))
    assert learner.chosen == b"x"


# --- serialization ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    "message",
    [
        Prepare(LOW),
        Promise(HIGH, None),
        Promise(HIGH, Proposal(LOW, b"x")),
        Accept(LOW, b""),
        Accepted(LOW, b"x"),
        Rejected(LOW, HIGH),
    ],
)
def test_messages_round_trip_through_messagepack(message: AnyMessage) -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(message), type=AnyMessage) == message


@pytest.mark.parametrize("round_", [-1, 1 << 62])
def test_out_of_range_round_fails_to_decode(round_: int) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.msgpack.decode(msgspec.msgpack.encode(Prepare(Ballot(round_, 1))), type=AnyMessage)


def test_hard_state_round_trips() -> None:
    assert decode_acceptor(None) == (NO_BALLOT, None)
    assert decode_acceptor(encode_acceptor(HIGH, Proposal(LOW, b"x"))) == (HIGH, Proposal(LOW, b"x"))
    assert decode_proposer(None) == 0
    assert decode_proposer(encode_proposer(3)) == 3


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (b"", "cannot be read"),
        (b"\xff\x00", "cannot be read"),
        (encode_proposer(1), "cannot be read"),
        (msgspec.msgpack.encode((2, LOW, None)), "format 2, expected 1"),
        (encode_acceptor(LOW, Proposal(HIGH, b"x")), "above its promise"),
    ],
)
def test_acceptor_rejects_invalid_hard_state(state: bytes, reason: str) -> None:
    with pytest.raises(InvalidHardStateError, match=reason):
        Acceptor((1,), state)


@pytest.mark.parametrize("state", [b"", encode_acceptor(LOW, None), encode_proposer(0), msgspec.msgpack.encode((2, 1))])
def test_proposer_rejects_invalid_hard_state(state: bytes) -> None:
    with pytest.raises(InvalidHardStateError):
        make_proposer(state)
