"""Tests that concurrent transactions share log entries and timers."""

from __future__ import annotations

import asyncio
import json
from random import Random

import pytest

from tests.components.services.objects.transactions.bank import Bank


@pytest.mark.integration
def test_concurrent_transfers_share_log_entries() -> None:
    bank, random = Bank(shard_count=9, replica_count=3), Random(0)
    pairs = [[bank.key(shard) for shard in random.sample(bank.shard_ids, 2)] for _ in range(128)]

    def entry_count() -> int:
        return sum(bank.leading(shard).group.session_token() for shard in bank.shard_ids)

    async def client(first: int) -> None:
        for source, to in pairs[first::32]:
            result = await bank.frontend(0).run("transfer", json.dumps({"source": source, "to": to}).encode())
            assert result.problem is None

    async def load() -> None:
        await asyncio.gather(*map(client, range(32)))

    before = entry_count()
    bank.run(0, load())
    bank.settle()
    assert entry_count() - before < 1.9 * len(pairs), "on its own, a transfer needs three entries"
    assert bank.counts(*pairs[0], *pairs[-1]) == [-1, 1, -1, 1]


def test_transaction_gets_all_of_a_short_timeout() -> None:
    bank = Bank(node_count=1, shard_count=1)
    source, to = bank.key(0), bank.key(0)
    bank.value(bank.start("transfer", 0, source=source, to=to))
    for _ in range(20):
        start_s = bank.simulation.now_s
        result = bank.result(bank.start("transfer", 0, timeout_s=0.008, source=source, to=to))
        assert result.problem is None or bank.simulation.now_s - start_s >= 0.0079, result.problem
        bank.sleep(0.023)
