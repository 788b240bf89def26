"""Tests that transactions across shards are atomic and strictly serializable, and take effect once."""

from __future__ import annotations

import asyncio

import pytest

from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import ConsistencyLevel
from quorate.services.objects.execution.result import ObjectReadOptions
from quorate.services.objects.shard import ShardFrontend
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.transactions.coordinator import AttemptFailed, Coordinator
from quorate.services.objects.transactions.participant import Participant
from quorate.services.objects.transactions.resolution import Resolver
from quorate.simulation.harness.cluster import node_host
from tests.components.services.objects.transactions.bank import Bank, Gate


@pytest.fixture
def bank() -> Bank:
    return Bank()


def hold_resolution(monkeypatch: pytest.MonkeyPatch) -> Gate:
    """Keep the participants from learning any outcome."""
    return Gate(monkeypatch, Resolver, "_resolve")


@pytest.mark.integration
def test_transfers_over_two_to_five_shards_leave_nothing_that_keeps_a_shard_awake() -> None:
    bank = Bank(shard_count=5)
    keys = [bank.account(shard) for shard in bank.shard_ids]
    for size in range(2, 6):
        amounts = {keys[0]: 1 - size, **dict.fromkeys(keys[1:size], 1)}
        bank.value(bank.start("add", 5 - size, node=size % 3, amounts=amounts))
    assert bank.counts(*keys) == [0, 14, 13, 12, 11]
    bank.settle()
    assert sum(bank.leading(shard).stats()["cross_shard_transactions"] for shard in bank.shard_ids) == 4
    bank.wait_until(lambda: not any(node._quiescence.awake for node in bank.nodes.nodes.values()), 10)


@pytest.mark.integration
def test_participant_does_not_serve_the_old_value_after_the_primary_has_committed(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Trap 2 of the design. The last transaction has read the old value before the lock was taken."""
    first, second = bank.account(0), bank.account(1)
    validation = Gate(monkeypatch, Participant, "on_validate")
    early = bank.start("add", 2, amounts={second: 0})
    bank.step_until(lambda: validation.held_count)
    resolution = hold_resolution(monkeypatch)
    bank.value(bank.start("add", 0, amounts={first: -1, second: 1}))
    validation.open()
    readers = [*(bank.start("add", primary, amounts={second: 0}) for primary in (0, 1)), early]
    read = bank.start_count(second)
    bank.sleep(0.2)
    resolution.open()
    assert [*map(bank.value, readers), bank.value(read)] == [[11], [11], [11], 11]
    bank.settle()


def test_retry_that_would_touch_other_shards_gets_the_first_result(bank: Bank) -> None:
    """Trap 4 of the design."""
    pointer, keys, request_id = bank.key(0), [bank.key(1), bank.key(2)], bank.request_id(0)
    attempts = [
        bank.start("follow", request_id, node=node, is_retry=node > 0, pointer=pointer, keys=keys) for node in range(3)
    ]
    assert [*map(bank.value, attempts)] == [keys[0]] * 3
    bank.reshard(2, 1)
    for node in range(3):
        assert bank.value(bank.start("follow", request_id, node=node, pointer=pointer, keys=keys)) == keys[0]
    assert bank.counts(pointer, *keys) == [1, 1, 0]


@pytest.mark.integration
def test_error_that_was_raised_on_states_from_two_moments_is_not_returned(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = bank.account(1, 1), bank.account(2)
    gate = Gate(monkeypatch, Participant, "on_read", lambda _, request: request.targets[0].key == second)
    withdrawal = bank.start("add", 0, amounts={first: -5, second: 5})
    bank.step_until(lambda: gate.held_count)
    bank.add(0, ObjectName("cell", first), 4)
    gate.open()
    assert bank.value(withdrawal) == [0, 15]
    bank.settle()
    indexes = [bank.leading(shard).group.session_token() for shard in bank.shard_ids]
    problem = bank.result(bank.start("add", 0, amounts={second: 5, first: -5})).problem
    assert problem is not None and problem.name == "TooFew"
    assert bank.value(bank.start("add", 0, amounts={first: 0, second: 0, bank.key(1): 0})) == [0, 15, 0]
    assert [bank.leading(shard).group.session_token() for shard in bank.shard_ids] == indexes, "a read was logged"


@pytest.mark.integration
@pytest.mark.parametrize("shards", [(1, 2), (0, 2), (1, 0)])
@pytest.mark.parametrize("is_second_missing", [False, True])
def test_object_that_is_missing_twice_may_have_existed_in_between(
    bank: Bank, monkeypatch: pytest.MonkeyPatch, shards: tuple[int, int], is_second_missing: bool
) -> None:
    """At no moment is `first` missing while `second` has the value that the reader saw, so it must not return that."""
    first, second = bank.key(shards[0]), bank.account(shards[1])
    delay, target = bank.account(1), ObjectName("cell", second)
    read = Gate(monkeypatch, Participant, "on_read", lambda _, request: request.targets[0].key == delay)
    reader = bank.start("add", 0, amounts={first: 0, delay: 0, second: 0})
    bank.step_until(lambda: read.held_count)
    bank.add(0, ObjectName("cell", first), 1)
    if is_second_missing:
        bank.run(0, bank.frontend(0).delete(target))
    else:
        bank.add(0, target, 1)
    # The shard of `first` is slow to validate. Meanwhile, `second` changes again, and only then is `first` deleted.
    validation = Gate(monkeypatch, ShardFrontend, "read_index", lambda replica: replica.shard_id == shards[0])
    read.open()
    bank.sleep(0.1)
    bank.add(0, target, 5)
    bank.run(0, bank.frontend(0).delete(ObjectName("cell", first)))
    validation.open()
    assert bank.value(reader) != [0, 10, 0 if is_second_missing else 11]
    bank.settle()


@pytest.mark.integration
def test_speculative_read_is_confirmed_before_the_reads_of_other_shards(bank: Bank) -> None:
    """The write that was read may commit only after the other object has changed."""
    target, primary = ObjectName("cell", bank.account(1)), bank.leading(0)
    node, row = bank.leader_of(0), bank.leading(1).store.objects.get(object_key(target))
    assert row is not None

    async def confirm_local() -> bool:
        await asyncio.sleep(0.05)
        await bank.frontend(node).call(target, "add", b'{"n": 1}')
        return True

    coordinator = Coordinator(primary, primary.context.client, primary.context.locator, primary.resolver)
    with pytest.raises(AttemptFailed):
        bank.run(node, coordinator.confirm_reads({b"key": b"commit"}, {object_key(target): row[0]}, confirm_local))


@pytest.mark.integration
def test_session_read_on_a_lagging_participant_sees_the_transaction_even_if_its_result_was_cached() -> None:
    bank = Bank(shard_count=2, replica_count=3)
    key, request_id, leader = bank.account(1), bank.request_id(0), bank.leader_of(1)
    lagging = next(node for node in range(3) if node not in (leader, bank.leader_of(0)))
    token = bank.result(bank.start_count(key, lagging)).token  # Session reads now need no read index.
    assert bank.value(bank.start_count(key, lagging, ObjectReadOptions(ConsistencyLevel.SESSION, token=token))) == 10
    bank.simulation.network.cut(node_host(leader), node_host(lagging))
    results = [bank.result(bank.start("add", request_id, node=leader, amounts={key: 1})) for _ in range(2)]
    reads = [
        bank.start_count(key, lagging, ObjectReadOptions(ConsistencyLevel.SESSION, token=result.token))
        for result in results
    ]
    bank.sleep(0.05)
    bank.simulation.network.heal(node_host(leader), node_host(lagging))
    assert [*map(bank.value, reads)] == [11, 11]


@pytest.mark.integration
def test_generated_key_is_in_the_primary_slot(bank: Bank) -> None:
    request_id = bank.request_id(2)
    key = bank.value(bank.start("create", request_id, node=0, payer=bank.key(1)))
    assert key_slot(key) == key_slot(request_id)
    assert key_slot(bank.value(bank.start("create", 0, payer="{ann}"))) == key_slot("ann")
    assert bank.counts(key) == [1]


@pytest.mark.integration
def test_full_participant_is_named_and_nothing_is_written() -> None:
    bank = Bank(quota_bytes=2_000)
    keys = [bank.account(shard) for shard in bank.shard_ids]
    bank.run(0, bank.frontend(0).call(ObjectName("cell", keys[1]), "grow", b'{"bytes": 3000}'))
    refused = bank.start("add", 0, amounts={keys[0]: -1, keys[2]: -1, bank.key(1): 2})
    assert bank.failure(refused) == ("unavailable", 1) and "quota" in str(refused.result().problem)
    assert bank.value(bank.start("add", 0, amounts={keys[0]: -1, keys[1]: 1, keys[2]: 0})) == [9, 11, 10]
    bank.settle()
