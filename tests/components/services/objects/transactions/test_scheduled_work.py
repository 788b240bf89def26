"""Tests the tasks that transactions schedule across shards, also while nodes fail."""

from __future__ import annotations

import pytest

from quorate.objects.protocol.messages import ObjectName
from tests.components.services.objects.transactions.bank import Bank

pytestmark = pytest.mark.integration


def test_named_task_is_replaced_and_cancelled_from_any_primary_and_by_deleting_its_object() -> None:
    bank = Bank()
    first, second, name = bank.account(1), bank.account(2), bank.key(0)
    bank.value(bank.start("schedule", 1, keys=[first], name=name, delay=0.5))
    bank.value(bank.start("schedule", 2, keys=[second], name=name, delay=0.5))
    bank.settle(7)
    assert bank.counts(first, second) == [10, 11]
    bank.value(bank.start("schedule", 1, keys=[first, second], name=name, delay=0.5))
    bank.value(bank.start("schedule", 2, keys=[], name=name))
    for task_name in (bank.key(0), ""):
        bank.value(bank.start("schedule", 2, keys=[first], name=task_name, delay=0.5))
    assert bank.run(0, bank.frontend(0).delete(ObjectName("cell", first))).value == b"true"
    bank.settle()
    assert bank.counts(first, second) == [0, 11]


@pytest.mark.parametrize("victim", [0, 1], ids=["task", "object"])
@pytest.mark.parametrize("shards", [(1,), (1, 2)], ids=["call", "transaction"])
def test_task_takes_effect_once_whenever_a_shard_crashes(shards: tuple[int, ...], victim: int) -> None:
    bank = Bank()
    keys = [bank.account(shard) for shard in shards]
    for done, step in enumerate(("prepared", "committed", "resolved"), 1):
        bank.value(bank.start("schedule", 2, keys=keys, name=bank.key(0), delay=1))
        bank.sleep(0.2)  # The task is not due yet, even if scheduling it had to wait for a new connection.
        primary, participant, node = bank.leading(0).store, bank.leading(1).store, bank.leader_of(victim)
        bank.step_until(lambda: participant.prepared)  # noqa: B023
        if step != "prepared":
            bank.step_until(lambda: primary.decisions.committed(1))  # noqa: B023
        if step == "resolved":
            bank.step_until(lambda: not participant.prepared)  # noqa: B023
        bank.nodes.kill(node, power_loss=True)
        bank.sleep(0.5)
        bank.restart(node)
        bank.wait_until(lambda: all(map(bank.replicas, bank.shard_ids)))
        bank.settle(5)
        assert bank.counts(*keys) == [10 + done] * len(keys)
