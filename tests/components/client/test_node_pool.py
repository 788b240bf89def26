"""Tests for the objects client's choice among its nodes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from quorate.client.objects.node_pool import NodePool, ObjectsNode
from quorate.client.objects.sender import RequestSender
from quorate.errors import Unavailable
from quorate.net.failover import DEMOTION_S, MAX_UNSERVED_S
from quorate.net.http1.client import ClientResponse, HttpClient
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


@pytest.mark.parametrize(("timeout_s", "responds"), [(10, True), (60, True), (30, False)])
def test_calls_try_each_node_once_until_one_serves(timeout_s: float, responds: bool) -> None:
    """Two nearby nodes pass their probes but serve no call, and the distant third node works."""
    round_trips_s, called = {"a": 0.001, "b": 0.002, "c": 0.08}, []
    success = ClientResponse(200, {}, b'{"nodes": []}')
    refusal = ClientResponse(503, {"content-type": "application/problem+json"}, b'{"code": "unavailable"}')

    class ScriptedClient(HttpClient):
        async def probe(self, *_: Any, **__: Any) -> ClientResponse:
            await asyncio.sleep(round_trips_s[self.host[0]])
            self.last_received_s = asyncio.get_running_loop().time()
            return success

        async def request(self, method: str, path: str, headers: Any, *_: Any, **__: Any) -> ClientResponse:
            called.append(self.host[0])
            if called[-1] == "c":
                return await self.probe()
            await asyncio.sleep(float(headers["quorate-timeout"]) if responds else 2 * timeout_s)
            return refusal

    async def scenario() -> None:
        sender = RequestSender(NodePool(["a,b,c"], None, {}, Random(0), ScriptedClient), timeout_s, "one")
        for _ in range(3):
            with suppress(Unavailable):
                await sender.read("/cell/x", "x", "strong")
        assert called[:3] == ["a", "b", "c"]
        await sender.close()

    on_simulated_loop(scenario)
