"""Tests for the objects client's choice among its nodes."""

from __future__ import annotations

import asyncio
from random import Random
from unittest.mock import AsyncMock

import pytest

from quorate.client.objects.node_pool import NodePool, ObjectsNode
from quorate.net.failover import DEMOTION_S, MAX_UNSERVED_S
from tests.support.zookeeper.frontend_cluster import on_simulated_loop


def test_weak_reads_avoid_demoted_nodes_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ObjectsNode, "has_leader", AsyncMock(return_value=True))

    async def scenario() -> None:
        pool = NodePool(["a,b,c"], None, {}, Random(0))
        failover, nodes = pool.failover, pool.failover.nodes
        await asyncio.wait([failover.probe(node) for node in nodes])
        started_s = asyncio.get_running_loop().time()
        await asyncio.sleep(MAX_UNSERVED_S + 0.1)
        for node in nodes[:2]:
            failover.report_unserved(node, started_s)
        await failover.choose()
        await asyncio.wait([failover.probe(node) for node in nodes])
        assert {pool.choose(None, index) for index in range(9)} == {nodes[2]}
        assert pool.choose_eventual(None, "one") is nodes[2]
        await asyncio.sleep(DEMOTION_S + 0.1)
        assert {pool.choose(None, index) for index in range(9)} == {*nodes}
        await pool.close()

    on_simulated_loop(scenario)
