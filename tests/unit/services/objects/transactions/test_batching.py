"""Tests that concurrent cross-shard transactions share log entries."""

from __future__ import annotations

import asyncio
import json
from random import Random

from tests.unit.services.objects.transactions.bank import Bank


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
