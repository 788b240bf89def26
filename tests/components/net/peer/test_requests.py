"""Tests the table of pending requests between nodes. Time is simulated."""

from __future__ import annotations

import asyncio
from random import Random

from quorate.net.peer.requests import AwaitedRequests
from quorate.simulation.runtime.scheduler import Simulation


def test_request_ends_with_its_response_its_link_or_its_deadline() -> None:
    reachable = {1, 2, 3}
    table = AwaitedRequests[str](Random(0), reachable.__contains__)
    request_id, simulation = table.next_id(), Simulation(0)

    async def ask(node: int) -> tuple[str | None, int]:
        return await table.exchange(node, request_id, lambda: None, 5), round(simulation.now_s)

    async def work() -> None:
        results = asyncio.gather(*map(ask, range(4)))
        await asyncio.sleep(1)
        table.on_response(1, request_id + 1, "for another request")
        table.on_response(1, request_id, "first")
        table.on_response(1, request_id, "duplicate")
        await asyncio.sleep(1)
        reachable.remove(2)
        table.on_links_changed()
        assert await results == [(None, 0), ("first", 1), (None, 2), (None, 5)]
        assert not table

    simulation.run(simulation.boot("10.0.0.1", "node"), work())


def test_restarted_node_uses_other_ids() -> None:
    assert len({AwaitedRequests[str](Random(seed), bool).next_id() for seed in range(3)}) == 3
