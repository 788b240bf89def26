"""Tests transactions across shards while nodes fail, shards are unreachable, and the first reshard takes place."""

from __future__ import annotations

import json
from collections.abc import Callable
from itertools import permutations

import pytest

from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.shard import ShardFrontend
from quorate.services.objects.transactions.executor import TransactionExecutor
from quorate.simulation.harness.cluster import node_host
from tests.components.services.objects.transactions.bank import Bank, Gate

pytestmark = pytest.mark.integration


STEPS: dict[str, Callable[[ShardFrontend, ShardFrontend], object]] = {
    "reading": lambda primary, _: primary.context.client.pending_count(),
    "preparing": lambda primary, _: primary.resolver._running,
    "prepared": lambda _, participant: participant.store.prepared,
    "committed": lambda primary, _: primary.store.decisions.committed(1),
    "resolved": lambda primary, participant: primary.store.decisions.committed(1) and not participant.store.prepared,
}


@pytest.mark.parametrize("replica_count", [1, 3])
@pytest.mark.parametrize("victim", [0, 1], ids=["coordinator", "participant"])
def test_transaction_takes_effect_once_whenever_a_leader_dies(victim: int, replica_count: int) -> None:
    """A shard with one replica recovers from its log, and one with three elects another leader."""
    bank = Bank(replica_count=replica_count)
    keys = [bank.account(shard) for shard in bank.shard_ids]
    for done, has_reached in enumerate(STEPS.values(), 1):
        primary, participant, node = bank.leading(0), bank.leading(1), bank.leader_of(victim)
        client = next(other for other in range(3) if other != node)
        request = bank.start("add", 0, node=client, amounts=dict.fromkeys(keys, 1))
        bank.step_until(lambda: has_reached(primary, participant))  # noqa: B023
        bank.nodes.kill(node, power_loss=True)
        bank.sleep(1 if replica_count == 1 else 3)
        bank.restart(node)
        assert bank.value(request) == [10 + done] * 3
        bank.settle(5)
        assert bank.counts(*keys) == [10 + done] * 3


def test_participants_abort_by_themselves_if_nobody_retries() -> None:
    bank = Bank()
    keys, node, participant = [bank.account(1), bank.account(2)], bank.leader_of(0), bank.leading(1)
    bank.start("add", 0, amounts=dict.fromkeys(keys, 1))
    bank.step_until(lambda: participant.store.prepared)
    bank.nodes.kill(node)
    bank.sleep(2)
    assert participant.store.prepared, "the outcome is unknown while the primary is down"
    assert bank.failure(bank.start("add", 1, timeout_s=1, amounts={keys[0]: 1})) == ("unavailable", 1)
    bank.restart(node)
    bank.settle(3)
    assert bank.counts(*keys) == [10, 10] and participant.stats()["recovered_transactions"] == 1


def test_timeout_at_any_moment_leaks_nothing_and_is_reported_truthfully() -> None:
    bank = Bank(replica_count=3)
    keys, outcomes = [bank.account(shard) for shard in bank.shard_ids], set[str]()
    rival = bank.account(0)
    start_s = bank.simulation.now_s
    bank.value(bank.start("add", 0, amounts=dict.fromkeys(keys, 1)))
    duration_s = bank.simulation.now_s - start_s
    # Latencies are random and the primary's commit is short, so one sweep of the timeout may miss it.
    for attempt in range(240):
        sweeps, step = divmod(attempt, 24)
        if sweeps and {"ok", "unknown"} < outcomes:
            break
        timeout_s = duration_s * (step + 1 - sweeps / 10) / 8
        [before] = bank.counts(rival)
        # The second transaction conflicts with the first, so it also takes advisory locks.
        other = bank.start("add", 0, amounts=dict.fromkeys(keys, 1))
        bank.sleep(duration_s / 10)
        # The router is bypassed, because its own timeout would hide the coordinator's.
        arguments = json.dumps({"amounts": dict.fromkeys([*keys, rival], 1)}).encode()
        request = bank.leading(0).transactions.run(
            "add", arguments, bank.request_id(0), is_retry=False, timeout_s=timeout_s, local_only=True
        )
        problem = bank.run(bank.leader_of(0), request).problem
        bank.value(other)
        bank.settle(0.4 if problem is None or problem.code != "unknown" else 1)
        outcome = ("ok" if problem is None else problem.code, bank.counts(rival)[0] - before)
        assert outcome in {("ok", 1), ("unknown", 0), ("unknown", 1), ("unavailable", 0), ("conflict", 0)}
        outcomes.add(outcome[0])
    assert {"ok", "unknown"} < outcomes
    assert len(set(bank.counts(*keys))) == 1


def test_unreachable_shard_is_named_and_does_not_hold_up_the_objects_of_others() -> None:
    bank = Bank()
    hot, lost, node = bank.account(1), bank.account(2), bank.leader_of(2)
    bank.value(bank.start("transfer", 0, source=hot, to=lost))
    bank.settle()
    bank.nodes.kill(node)
    bank.sleep(2)
    healthy = [bank.start("add", 0, amounts={hot: 1}) for _ in range(5)]
    stuck = []
    for _ in range(5):
        bank.sleep(0.005)
        stuck.append(bank.start("transfer", 0, timeout_s=4, source=hot, to=lost))
    stuck.append(bank.start("schedule", 0, timeout_s=4, payer=hot, keys=[lost]))  # It never reads the lost shard.
    bank.sleep(0.2)
    start_s = bank.simulation.now_s
    for request in [*healthy, bank.start("add", 0, amounts={hot: 1})]:
        bank.value(request)
    assert bank.simulation.now_s - start_s < 0.5
    assert {*map(bank.failure, stuck)} == {("unavailable", 2)}
    assert bank.failure(bank.start("add", 0, is_retry=True, timeout_s=1, amounts={lost: 1})) == ("unknown", 2)
    bank.settle()  # Nothing accumulates while the shard is down.
    bank.restart(node)
    assert bank.counts(hot, lost) == [15, 11]


@pytest.mark.parametrize("delay_s", [0.6, 1.0])
def test_transaction_commits_while_a_participant_has_a_leader_with_slow_links(delay_s: float) -> None:
    """The vote takes two round trips: from the coordinator to that leader, and from there to a follower."""
    bank = Bank(replica_count=3)
    key, slow, coordinator = bank.account(1), bank.leader_of(1), bank.leader_of(0)
    assert slow != coordinator
    for step in range(1, 11):  # A sudden delay would look like a failure, and cause an election.
        for other in {0, 1, 2} - {slow}:
            for link in permutations([node_host(slow), node_host(other)]):
                bank.simulation.network.link(*link).delay_s = (delay_s * step / 10,) * 2
        bank.sleep(1)
    assert bank.value(bank.start("add", 0, node=coordinator, timeout_s=10, amounts={key: 1})) == [11]
    assert bank.leader_of(1) == slow


def test_decision_outlasts_a_long_outage_of_its_participant_and_aborts_are_given_up() -> None:
    bank = Bank()
    keys, node, primary = [bank.account(1), bank.account(1)], bank.leader_of(1), bank.leading(0)
    committed = bank.start("add", 0, amounts={keys[0]: 1})
    bank.step_until(lambda: bank.shard(node, 1).store.prepared)
    bank.step_until(lambda: primary.store.decisions.committed(1))
    aborted = bank.start("schedule", 0, timeout_s=1, keys=[keys[1]])
    bank.step_until(lambda: primary.context.client.pending_count() > 1)
    bank.nodes.kill(node)
    assert bank.value(committed) == [11] and bank.failure(aborted) == ("unavailable", 1)
    bank.sleep(15)  # This is past the attempt's deadline.
    assert primary.context.client.pending_count() <= 1
    bank.restart(node)
    bank.settle(3)
    assert bank.counts(*keys) == [11, 10]


def test_transactions_that_start_before_the_first_reshard_finish_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of the three nodes also lose their replica of the first shard."""
    bank = Bank(shard_count=1)
    keys = [str(number) for number in range(6)]
    gate = Gate(monkeypatch, TransactionExecutor, "_execute")
    requests = [
        bank.start("add", bank.request_id(0), node=number % 3, amounts=dict.fromkeys(keys, 1)) for number in range(6)
    ]
    bank.step_until(lambda: gate.held_count == len(requests))
    bank.reshard(3, 1)
    bank.wait_until(lambda: len(bank.replicas(0)) == 1)
    gate.open()
    assert sorted(bank.value(request)[0] for request in requests) == [1, 2, 3, 4, 5, 6]
    assert bank.counts(*keys) == [6] * 6
    bank.settle()


@pytest.mark.parametrize("is_deletion", [False, True])
def test_requests_succeed_while_the_first_reshard_removes_the_replica_of_their_node(is_deletion: bool) -> None:
    bank = Bank(shard_count=1)
    is_running = True

    async def client(node: int, key: str) -> None:
        router = bank.frontend(node)
        while is_running:
            arguments = b'{"amounts": {"%b": 1}}' % key.encode()
            result = await (router.delete(ObjectName("cell", key)) if is_deletion else router.run("add", arguments))
            assert result.problem is None

    clients = [bank.simulation.start(bank.nodes.machine(n), client(n, str(n))) for n in range(3)]
    bank.reshard(3, 1)
    bank.wait_until(lambda: len(bank.replicas(0)) == 1)
    is_running = False
    bank.wait_until(lambda: all(task.done() for task in clients), 3)
    assert [task.result() for task in clients] == [None] * 3
