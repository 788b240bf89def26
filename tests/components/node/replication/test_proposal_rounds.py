"""Tests that the shards of a busy node wait only a bounded time for their next round of proposals."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

from quorate.node.replication.driver import MAX_ROUND_GAP_S, _ProposalRounds
from tests.support.deadlines import scaled


def test_long_loop_iterations_do_not_multiply_the_gap_between_rounds() -> None:
    async def scenario() -> None:
        rounds = _ProposalRounds(lambda: None)
        rounds.begin([1, 2])
        rounds.on_commit(2)
        loop = asyncio.get_running_loop()
        with patch.object(loop, "time", return_value=loop.time() + MAX_ROUND_GAP_S):
            await asyncio.sleep(0)
        assert rounds.is_open

    asyncio.run(scenario())


def test_round_ends_although_none_of_its_shards_commits() -> None:
    async def scenario() -> None:
        opened = asyncio.Event()
        rounds = _ProposalRounds(opened.set)
        rounds.begin([1, 2])
        assert not rounds.is_open
        await asyncio.wait_for(opened.wait(), scaled(60))

    asyncio.run(scenario())
