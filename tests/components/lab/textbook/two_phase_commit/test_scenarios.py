"""Scenario tests for two-phase commit, using an order that reduces the stock and charges a customer."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from quorate.lab.textbook.two_phase_commit.effects import Begin, Receive, RejectionReason
from quorate.lab.textbook.two_phase_commit.messages import (
    Acknowledgement,
    Address,
    AnyMessage,
    Decision,
    Inquiry,
    Outcome,
    Prepare,
    TransactionId,
    Vote,
)
from quorate.lab.textbook.two_phase_commit.states import CoordinatorState, ParticipantState
from quorate.lab.textbook.two_phase_commit.table import Add, Create, Delete, Read, encode_operation
from tests.support.two_phase_commit.environment import CLIENT, COORDINATOR, MESSAGE_DECODER, Environment
from tests.support.two_phase_commit.shop import decode_result

ORDERS, STOCK, PAYMENT = "orders", "stock", "payment"
PARTICIPANTS = (ORDERS, STOCK, PAYMENT)
TABLES: dict[Address, dict[str, int]] = {ORDERS: {}, STOCK: {"apples": 10}, PAYMENT: {"ann": 100, "till": 0}}


def order(number: int = 1, apples: int = 2, price: int = 30) -> dict[Address, bytes]:
    return {
        ORDERS: encode_operation(Create(f"order-{number}", apples)),
        STOCK: encode_operation(Add("apples", -apples)),
        PAYMENT: encode_operation(Add("ann", -price), Add("till", price)),
    }


def make_shop(*groups: Address) -> Environment:
    env = Environment(TABLES, frozenset(groups))
    env.settle()
    return env


def tables(env: Environment) -> tuple[dict[str, int], ...]:
    return tuple(env.hosts[name].table.values for name in PARTICIPANTS)


BEFORE: tuple[dict[str, int], ...] = ({}, {"apples": 10}, {"ann": 100, "till": 0})
AFTER = ({"order-1": 2}, {"apples": 8}, {"ann": 70, "till": 30})


def running(env: Environment) -> list[Address]:
    return [name for name in PARTICIPANTS if env.hosts[name].instances]


def in_doubt(env: Environment) -> list[Address]:
    return [name for name in running(env) if env.participant(name).in_doubt]


def locked(env: Environment) -> list[Address]:
    return [name for name in running(env) if len(env.participant(name).locks)]


def stop(env: Environment, name: Address) -> None:
    """Crash the newest instance of a host, losing its unsynced records."""
    env.crash(env.hosts[name], env.hosts[name].instances[-1])


def start(env: Environment, name: Address) -> None:
    env.start(env.hosts[name])


def deliver(env: Environment, sender: Address, to: Address, message: AnyMessage) -> None:
    host = env.hosts[to]
    env.step(host, host.instances[-1], Receive(sender, message))


def outcomes(env: Environment) -> list[bool]:
    return [outcome.committed for outcome in env.outcomes]


# --- atomicity -------------------------------------------------------------------------------


def test_order_commits_at_all_three_participants() -> None:
    env = make_shop()
    env.begin(order())
    env.settle()
    assert tables(env) == AFTER
    [outcome] = env.outcomes
    assert outcome.committed
    results = {name: decode_result(result) for name, result in outcome.results.items()}
    assert results == {ORDERS: [None], STOCK: [10], PAYMENT: [100, 0]}
    assert env.coordinator().unfinished == () and locked(env) == []


def test_one_no_vote_aborts_everywhere_and_reports_the_reason() -> None:
    env = make_shop()
    env.begin(order(apples=11))
    env.settle()
    env.pass_time(1000)
    assert tables(env) == BEFORE and locked(env) == []
    [outcome] = env.outcomes
    assert not outcome.committed
    assert outcome.reason == "stock: apples is 10, and -11 would leave it outside of 0 to 9223372036854775807"


def test_lock_conflict_causes_an_immediate_no_vote() -> None:
    env = make_shop()
    first, second = env.begin(order(1)), env.begin(order(2))
    env.settle()
    rejected, committed = env.outcomes
    assert (rejected.transaction.number, rejected.committed) == (second, False)
    assert rejected.reason == "payment: ann is locked by another transaction"
    assert (committed.transaction.number, committed.committed) == (first, True)
    assert tables(env) == AFTER


def test_transactions_that_read_the_same_key_run_concurrently() -> None:
    env = make_shop()
    for number in range(5):
        env.begin({ORDERS: encode_operation(Create(f"order-{number}", 1)), STOCK: encode_operation(Read("apples"))})
    env.settle()
    assert outcomes(env) == [True] * 5


def test_read_locks_are_held_until_the_decision() -> None:
    """The read-only optimization, in which a participant that only reads leaves early, would break this.

    See the package docstring.
    """
    env = make_shop()
    audit = env.begin({STOCK: encode_operation(Read("apples")), PAYMENT: encode_operation(Read("till"))})
    env.settle(lost_to=[PAYMENT])
    env.begin(order())
    env.settle()
    assert outcomes(env) == [False]
    env.pass_time(200)  # The audit's `Prepare` is retried.
    assert env.outcomes[-1].transaction.number == audit and outcomes(env) == [False, True]
    results = env.outcomes[-1].results
    assert [decode_result(results[name]) for name in (STOCK, PAYMENT)] == [[10], [0]]


def test_vote_timeout_aborts_and_names_the_missing_participant() -> None:
    env = make_shop()
    stop(env, STOCK)
    env.begin(order())
    env.settle()
    assert in_doubt(env) == locked(env) == [ORDERS, PAYMENT]
    env.pass_time(1200)
    [outcome] = env.outcomes
    assert (outcome.committed, outcome.reason) == (False, "no vote from stock within 1000 ms")
    start(env, STOCK)
    env.settle()
    assert tables(env) == BEFORE and locked(env) == []


def test_prepare_is_retried_after_a_lost_prepare_or_vote() -> None:
    env = make_shop()
    env.begin(order())
    env.settle(lost_to=[STOCK, COORDINATOR])
    assert in_doubt(env) == [ORDERS, PAYMENT]
    env.pass_time(300)
    assert outcomes(env) == [True] and tables(env) == AFTER


def test_yes_vote_and_acknowledgement_are_sent_only_when_durable() -> None:
    env = make_shop()
    stock = env.hosts[STOCK]
    env.begin(order())
    env.settle(stuck=[STOCK])
    assert locked(env) == list(PARTICIPANTS) and outcomes(env) == []
    env.sync(stock, stock.instances[-1])
    env.settle(stuck=[STOCK])
    assert locked(env) == [] and outcomes(env) == [True]
    assert len(env.coordinator().unfinished) == 1 and tables(env) == (AFTER[0], BEFORE[1], AFTER[2])
    env.settle()
    assert env.coordinator().unfinished == () and tables(env) == AFTER


# --- single processes and replicated groups --------------------------------------------------


def crash_coordinator_before_decision(env: Environment) -> None:
    """Let all participants vote yes, then crash the coordinator before its decision is durable."""
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    assert in_doubt(env) == list(PARTICIPANTS)
    stop(env, COORDINATOR)


def crash_coordinator_after_decision(env: Environment) -> None:
    """Crash the coordinator after its decision is durable, but before it has sent the decision."""
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    host = env.hosts[COORDINATOR]
    env.crash(host, host.instances[-1], surviving_records=1)
    assert in_doubt(env) == list(PARTICIPANTS)


@pytest.mark.parametrize("crash_coordinator", [crash_coordinator_before_decision, crash_coordinator_after_decision])
def test_unreplicated_coordinator_blocks_participants_until_it_restarts(
    crash_coordinator: Callable[[Environment], None],
) -> None:
    env = make_shop()
    crash_coordinator(env)
    env.pass_time(60_000)
    assert in_doubt(env) == locked(env) == list(PARTICIPANTS)
    assert outcomes(env) == []
    start(env, COORDINATOR)
    env.pass_time(500)
    assert in_doubt(env) == locked(env) == []
    assert tables(env) == (AFTER if crash_coordinator is crash_coordinator_after_decision else BEFORE)


@pytest.mark.parametrize("crash_coordinator", [crash_coordinator_before_decision, crash_coordinator_after_decision])
def test_replicated_coordinator_resolves_transactions_after_failover(
    crash_coordinator: Callable[[Environment], None],
) -> None:
    env = make_shop(COORDINATOR)
    crash_coordinator(env)
    start(env, COORDINATOR)  # Another replica takes over with the same records. The crashed one never returns.
    env.pass_time(500)
    assert in_doubt(env) == locked(env) == []
    assert tables(env) == (AFTER if crash_coordinator is crash_coordinator_after_decision else BEFORE)


def test_coordinator_keeps_a_commit_until_a_crashed_participant_restarts() -> None:
    env = make_shop()
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    stop(env, STOCK)
    env.settle()
    env.pass_time(60_000)
    # The client has the outcome and the other participants have committed, but the coordinator must keep the
    # transaction.
    assert outcomes(env) == [True] and len(env.coordinator().unfinished) == 1
    assert tables(env) == (AFTER[0], BEFORE[1], AFTER[2])
    start(env, STOCK)
    assert locked(env) == [STOCK]
    env.settle()
    assert tables(env) == AFTER and env.coordinator().unfinished == ()


def test_new_leader_of_a_replicated_participant_honors_the_yes_vote() -> None:
    env = make_shop(STOCK)
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    start(env, STOCK)
    env.settle()
    env.pass_time(300)
    assert outcomes(env) == [True] and tables(env) == AFTER and locked(env) == []


def test_a_deposed_coordinator_cannot_commit_what_its_successor_aborts() -> None:
    env = make_shop(COORDINATOR)
    host = env.hosts[COORDINATOR]
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    [deposed] = host.instances
    successor = env.start(host)
    env.sync(host, successor)
    env.sync(host, deposed)  # Its `Committed` record comes after the successor's `IncarnationStarted`.
    assert host.instances == [successor] and env.fenced == 1
    env.pass_time(500)
    assert tables(env) == BEFORE and locked(env) == [] and outcomes(env) == []


def test_successor_that_missed_the_last_decision_is_fenced() -> None:
    env = make_shop(COORDINATOR)
    host = env.hosts[COORDINATOR]
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    [deposed] = host.instances
    premature = env.start(host)
    env.sync(host, deposed)
    env.sync(host, premature)
    assert host.instances == [deposed]
    env.settle()
    assert tables(env) == AFTER and outcomes(env) == [True]


def test_new_coordinator_sends_nothing_until_its_incarnation_is_durable() -> None:
    env = make_shop(COORDINATOR)
    host = env.hosts[COORDINATOR]
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    [transaction] = env.participant(STOCK).in_doubt
    premature = env.start(host)
    # It would presume an abort, although the leader's commit may become durable before the new incarnation starts.
    env.step(host, premature, Receive(STOCK, Inquiry(transaction)))
    assert env.packets == []


def test_deposed_coordinator_does_not_presume_abort_for_a_later_transaction() -> None:
    env = make_shop(COORDINATOR)
    host = env.hosts[COORDINATOR]
    [deposed] = host.instances
    successor = env.start(host)
    env.settle()
    env.begin(order(), successor)
    env.settle(stuck=[COORDINATOR])
    [transaction] = env.participant(STOCK).in_doubt
    env.step(host, deposed, Receive(STOCK, Inquiry(transaction)))
    assert env.packets == []
    env.settle()
    assert outcomes(env) == [True] and tables(env) == AFTER


def test_deposed_participant_does_not_acknowledge_an_unknown_transaction() -> None:
    env = make_shop(STOCK)
    host = env.hosts[STOCK]
    [deposed] = host.instances
    env.start(host)
    env.settle()
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    [transaction] = env.participant(STOCK).in_doubt
    env.step(host, deposed, Receive(COORDINATOR, Decision(transaction, True)))
    assert env.packets == []


# --- in-doubt participants -------------------------------------------------------------------


def test_in_doubt_participant_learns_the_decision_from_a_peer() -> None:
    env = make_shop()
    env.begin(order())
    env.settle(lost_to=[STOCK], stuck=[COORDINATOR])
    env.pass_time(200, stuck=[COORDINATOR])  # `STOCK` receives the retried `Prepare` and votes yes.
    assert in_doubt(env) == list(PARTICIPANTS)
    env.settle(lost_to=[STOCK])
    stop(env, COORDINATOR)
    assert in_doubt(env) == [STOCK]
    env.pass_time(1000)
    assert in_doubt(env) == [] and tables(env) == AFTER


def test_peer_that_has_not_voted_aborts_the_transaction_on_inquiry() -> None:
    env = make_shop()
    env.begin(order())
    env.settle(lost_to=[STOCK, COORDINATOR])
    stop(env, COORDINATOR)
    assert in_doubt(env) == [ORDERS, PAYMENT]
    [transaction] = env.participant(ORDERS).in_doubt
    env.pass_time(1000)
    assert in_doubt(env) == locked(env) == [] and tables(env) == BEFORE
    # The `Prepare` that `STOCK` had missed arrives late.
    deliver(env, COORDINATOR, STOCK, Prepare(transaction, PARTICIPANTS, 0, order()[STOCK]))
    [packet] = env.packets
    assert MESSAGE_DECODER.decode(packet.data) == Vote(transaction, False, reason="was already aborted")


def test_peer_reports_its_abort_only_when_it_is_durable() -> None:
    env = make_shop()
    transaction = TransactionId(COORDINATOR, 1 << 32)
    deliver(env, ORDERS, STOCK, Inquiry(transaction))
    assert env.packets == []
    env.sync(env.hosts[STOCK], env.hosts[STOCK].instances[-1])
    assert [MESSAGE_DECODER.decode(packet.data) for packet in env.packets] == [Decision(transaction, False)]


def test_locks_and_votes_survive_a_crash_of_all_participants() -> None:
    env = make_shop()
    crash_coordinator_before_decision(env)
    for name in PARTICIPANTS:
        stop(env, name)
        start(env, name)
    env.settle()
    assert in_doubt(env) == locked(env) == list(PARTICIPANTS)
    start(env, COORDINATOR)
    env.pass_time(500)
    env.begin(order(2))
    env.settle()
    assert outcomes(env) == [True] and tables(env)[0] == {"order-2": 2}


# --- duplicate, late and unknown messages ----------------------------------------------------


def messages_in_flight(env: Environment) -> list[tuple[Address, AnyMessage]]:
    return [(packet.to, MESSAGE_DECODER.decode(packet.data)) for packet in env.packets]


def test_duplicate_prepare_after_commit_is_not_executed_again() -> None:
    env = make_shop()
    env.begin(order())
    late = messages_in_flight(env)
    env.settle()
    for name, message in late:
        deliver(env, COORDINATOR, name, message)
    assert locked(env) == []
    env.settle()
    # The same holds once the participants have discarded the transaction, because a later one marked it as finished.
    env.begin(order(2))
    env.settle()
    for name, message in late:
        deliver(env, COORDINATOR, name, message)
    assert locked(env) == [] and env.packets == []
    assert tables(env) == ({"order-1": 2, "order-2": 2}, {"apples": 6}, {"ann": 40, "till": 60})


def test_unfinished_commit_is_remembered_and_not_executed_again() -> None:
    env = make_shop()
    env.begin({ORDERS: encode_operation(Create("order-0", 1))})
    env.packets.clear()  # This keeps the transaction unfinished when the next one begins.
    env.begin(order())
    late = messages_in_flight(env)
    env.settle(stuck=[COORDINATOR])
    env.settle(lost_to=[PAYMENT])
    env.pass_time(300, lost_to=[PAYMENT])
    assert outcomes(env) == [True, True] and locked(env) == [PAYMENT]
    # The participants discard the transactions before the order, but `PAYMENT` has not received the order's decision
    # yet.
    env.begin({ORDERS: encode_operation(Create("order-2", 1)), STOCK: encode_operation(Add("apples", -1))})
    env.settle(lost_to=[PAYMENT])
    assert outcomes(env) == [True, True, True]
    for name, message in late:
        deliver(env, COORDINATOR, name, message)
    assert locked(env) == [PAYMENT]


def test_finished_transactions_are_discarded() -> None:
    env = make_shop()
    for number in range(20):
        env.begin(
            {
                STOCK: encode_operation(Add("apples", -1), Add("apples", 1)),
                ORDERS: encode_operation(Create(f"{number}", 1)),
            }
        )
        env.settle()
    assert outcomes(env) == [True] * 20
    for name in (STOCK, ORDERS):
        state = env.hosts[name].state
        assert isinstance(state, ParticipantState) and len(state.resolved) == 1
    state = env.hosts[COORDINATOR].state
    assert isinstance(state, CoordinatorState) and not state.committed


def test_vote_after_abort_gets_an_abort_decision() -> None:
    env = make_shop()
    deliver(env, STOCK, COORDINATOR, Vote(TransactionId(COORDINATOR, 5), True))
    [packet] = env.packets
    assert (packet.to, MESSAGE_DECODER.decode(packet.data)) == (STOCK, Decision(TransactionId(COORDINATOR, 5), False))


def test_a_late_presumed_abort_does_not_undo_a_commit() -> None:
    env = make_shop()
    number = env.begin(order())
    env.settle()
    deliver(env, COORDINATOR, STOCK, Decision(TransactionId(COORDINATOR, number), False))
    env.settle()
    assert tables(env) == AFTER


# --- invalid input ---------------------------------------------------------------------------


def begin_rejection(env: Environment, number: int, operations: dict[Address, bytes]) -> tuple[RejectionReason, str]:
    host = env.hosts[COORDINATOR]
    rejected = env.step(host, host.instances[-1], Begin(number, CLIENT, operations))
    assert rejected is not None and env.packets == []
    return rejected.reason, rejected.message


def test_reused_number_is_rejected_after_completion_and_after_restart() -> None:
    env = make_shop()
    number = env.begin(order())
    for _ in range(2):
        text = f"transaction number {number} is stale: the next number of coordinator is {number + 1}"
        env.settle()
        assert begin_rejection(env, number, order(2)) == (RejectionReason.STALE_NUMBER, text)
    stop(env, COORDINATOR)
    start(env, COORDINATOR)
    assert begin_rejection(env, number, order(2))[0] is RejectionReason.NOT_READY
    env.settle()
    assert begin_rejection(env, number, order(2))[0] is RejectionReason.STALE_NUMBER
    assert tables(env) == AFTER


def test_begin_rejects_a_future_number_and_an_empty_participant_list() -> None:
    env = make_shop()
    assert begin_rejection(env, 2 << 32, order())[0] is RejectionReason.NUMBER_OUT_OF_RANGE
    assert begin_rejection(env, env.coordinator().next_number, {})[0] is RejectionReason.NO_PARTICIPANTS


@pytest.mark.parametrize(
    ("steps", "reason"),
    [
        (b"\x00nonsense", "the operation is not a list of steps on a table"),
        (encode_operation(Create("apples", 1)), "apples already exists"),
        (encode_operation(Add("pears", 1)), "pears does not exist"),
        (encode_operation(Delete("apples"), Add("apples", 1)), "apples does not exist"),
        (encode_operation(Add("apples", 1 << 62), Add("apples", 1 << 62)), "would leave it outside"),
        (encode_operation(Create("plums", (1 << 63) + 5)), "plums cannot be"),
    ],
)
def test_invalid_operation_causes_a_no_vote(steps: bytes, reason: str) -> None:
    env = make_shop()
    env.begin({STOCK: steps, PAYMENT: encode_operation(Add("ann", 1))})
    env.settle()
    assert outcomes(env) == [False] and reason in env.outcomes[0].reason
    assert tables(env) == BEFORE and locked(env) == []


def test_bogus_messages_are_ignored() -> None:
    env = make_shop()
    env.begin(order())
    env.settle(stuck=[COORDINATOR])
    [transaction] = env.participant(STOCK).in_doubt
    other = TransactionId("elsewhere", 7)
    before = [env.participant(name).locks for name in PARTICIPANTS]
    for number in (-1, 1 << 70, transaction.number):
        unknown = TransactionId(COORDINATOR, number)
        for to in (COORDINATOR, *PARTICIPANTS):
            deliver(env, "stranger", to, Prepare(unknown, PARTICIPANTS, number, b""))
            deliver(env, "stranger", to, Vote(unknown, True))
            deliver(env, "stranger", to, Decision(unknown, False))
            deliver(env, "stranger", to, Acknowledgement(unknown))
            deliver(env, "stranger", to, Outcome(unknown, False))
            deliver(env, "elsewhere", to, Prepare(other, ("nobody",), 0, order()[STOCK]))
            later = TransactionId(COORDINATOR, transaction.number + 1)
            deliver(
                env, COORDINATOR, to, Prepare(later, PARTICIPANTS, later.number + 1, encode_operation(Read("pears")))
            )
    assert in_doubt(env) == locked(env) == list(PARTICIPANTS)
    assert all(len(env.participant(name).in_doubt) == 1 for name in PARTICIPANTS)
    assert [env.participant(name).locks for name in PARTICIPANTS] == before
    env.settle(lost_to=["stranger"])
    assert outcomes(env) == [True] and tables(env) == AFTER
