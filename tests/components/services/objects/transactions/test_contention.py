"""Tests that transactions across shards make progress under contention, without wasting work or stalling."""

from __future__ import annotations

import json
import random
from itertools import pairwise

import pytest

from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.transactions.resolution import Resolver
from tests.components.services.objects.transactions.bank import Bank, Gate

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("do_exist", [True, False])
def test_many_clients_transfer_between_few_accounts(do_exist: bool) -> None:
    bank, rng = Bank(), random.Random(0)
    keys = [bank.account(number % 3, 0) if do_exist else bank.key(number % 3) for number in range(10)]
    expected, finished_s = dict.fromkeys(keys, 0), [bank.simulation.now_s]

    async def client(node: int) -> None:
        for _ in range(2):
            source, to = rng.sample(keys, 2)
            result = await bank.frontend(node).run("transfer", json.dumps({"source": source, "to": to}).encode())
            assert result.problem is None
            expected[source] -= 1
            expected[to] += 1
            finished_s.append(bank.simulation.now_s)

    clients = [bank.simulation.start(bank.nodes.machine(n % 3), client(n % 3)) for n in range(64)]
    bank.wait_until(lambda: all(task.done() for task in clients))
    assert [task.result() for task in clients] == [None] * 64
    assert bank.counts(*keys) == [*expected.values()]
    retries = sum(bank.leading(shard).transactions.retry_count for shard in bank.shard_ids)
    longest_pause_s = max(later - earlier for earlier, later in pairwise(finished_s))
    assert retries < 2 * 128 and longest_pause_s < 0.3
    bank.settle(0.4)


def test_transaction_is_not_starved_by_calls_to_its_objects() -> None:
    bank = Bank()
    keys = [bank.account(shard) for shard in bank.shard_ids]

    async def call_forever(key: str) -> None:
        while True:
            await bank.frontend(0).call(ObjectName("cell", key), "add", b'{"n": 1}')

    for key in keys * 3:
        bank.simulation.start(bank.nodes.machine(0), call_forever(key))
    bank.sleep(0.02)
    bank.value(bank.start("add", 0, timeout_s=0.5, amounts=dict.fromkeys(keys, 1)))
    assert 1 <= bank.leading(0).transactions.retry_count <= 3


@pytest.mark.parametrize("primary", [0, 1])
def test_writer_waits_for_a_read_lock_on_a_missing_object_instead_of_retrying(
    monkeypatch: pytest.MonkeyPatch, primary: int
) -> None:
    bank = Bank()
    missing, resolution = bank.key(1), Gate(monkeypatch, Resolver, "_resolve")
    bank.value(bank.start("add", 2, amounts={bank.key(2): 1, missing: 0}))
    writer = bank.start("add", primary, amounts={missing: 1})
    assert bank.failure(bank.start("add", primary, timeout_s=1, amounts={missing: 1})) == ("unavailable", 1)
    assert bank.leading(primary).transactions.retry_count <= 4
    resolution.open()
    assert bank.value(writer) == [1]
    bank.settle()
