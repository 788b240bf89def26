"""Tests that the shards of a busy node wait only a bounded time for their next round of proposals."""

from __future__ import annotations

import asyncio
import time

from quorate.node.replication.driver import MAX_ROUND_GAP_S, _ProposalRounds


def test_long_loop_iterations_do_not_multiply_the_gap_between_rounds() -> None:
    async def scenario() -> None:
        rounds = _ProposalRounds(lambda: None)
        rounds.begin([1, 2])
        rounds.on_commit(2)
        time.sleep(1.1 * MAX_ROUND_GAP_S)  # noqa: ASYNC251
        await asyncio.sleep(0)
        assert rounds.is_open

    asyncio.run(scenario())


def test_round_ends_although_none_of_its_shards_commits() -> None:
    async def scenario() -> None:
        opened = asyncio.Event()
        rounds = _ProposalRounds(opened.set)
        rounds.begin([1, 2])
        assert not rounds.is_open
        await asyncio.wait_for(opened.wait(), 60)

    asyncio.run(scenario())
