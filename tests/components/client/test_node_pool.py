"""Tests for the objects client's choice among its nodes."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from quorate.client.objects.node_pool import REQUIRE_LEADER, NodePool, ObjectsNode
from quorate.client.objects.sender import RequestSender
from quorate.errors import Unavailable
from quorate.net.failover import DEMOTION_S, MAX_UNSERVED_S
from quorate.net.http1.client import ClientResponse, HttpClient
from tests.support.zookeeper.frontend_cluster import on_simulated_loop

SUCCESS = ClientResponse(200, {}, b'{"nodes": []}')
REFUSAL = ClientResponse(503, {"content-type": "application/problem+json"}, b'{"code": "unavailable"}')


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


class ScriptedNodes:
    """Nodes a, b and c, of which c is distant. A stalled node passes its probes, but serves no call."""

    def __init__(self, timeout_s: float = 10, distant_s: float = 0.08, responds: bool = True) -> None:
        self.stalled, self.leaderless, self.called = "", "", ""
        self.refusing = ""
        """These nodes pass their probes, but refuse every call at once."""
        self.timeouts_s: list[float] = []
        nodes, round_trips_s = self, {"a": 0.001, "b": 0.002, "c": distant_s}

        class ScriptedClient(HttpClient):
            async def probe(self, path: str, headers: Any, *_: Any, **__: Any) -> ClientResponse:
                await asyncio.sleep(round_trips_s[self.host[0]])
                self.last_received_s = asyncio.get_running_loop().time()
                is_refused = self.host[0] in nodes.leaderless and REQUIRE_LEADER.keys() <= headers.keys()
                return REFUSAL if is_refused else SUCCESS

            async def request(self, method: str, path: str, headers: Any, *_: Any, **__: Any) -> ClientResponse:
                if path.startswith("/-/"):
                    return await self.probe(path, {})
                nodes.called += self.host[0]
                nodes.timeouts_s.append(float(headers["quorate-timeout"]))
                if self.host[0] in nodes.refusing:
                    return REFUSAL
                if self.host[0] not in nodes.stalled:
                    return await self.probe(path, headers)
                await asyncio.sleep(float(headers["quorate-timeout"]) if responds else 2 * timeout_s)
                return REFUSAL

        self.pool = NodePool(["a,b,c"], None, {}, Random(0), ScriptedClient)
        self.sender = RequestSender(self.pool, timeout_s, "one")

    async def read(self, count: int, timeout_s: float | None = None) -> str:
        """Make some calls in sequence, and return the names of the nodes that received them."""
        self.called = ""
        for _ in range(count):
            with suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self.sender.read("/cell/x", "x", "strong")
        return self.called


@pytest.mark.parametrize("distant_s", [0.08, 0.3])
@pytest.mark.parametrize(("timeout_s", "responds"), [(10, True), (60, True), (30, False)])
def test_calls_try_each_node_once_until_one_serves(timeout_s: float, responds: bool, distant_s: float) -> None:
    async def scenario() -> None:
        nodes = ScriptedNodes(timeout_s, distant_s, responds)
        nodes.stalled = "ab"
        assert (await nodes.read(3)).startswith("abc")
        await nodes.sender.close()

    on_simulated_loop(scenario)


def test_client_returns_to_the_node_that_it_left_first_even_after_a_long_call() -> None:
    async def scenario() -> None:
        nodes = ScriptedNodes(timeout_s=60)
        nodes.stalled = "a"
        assert await nodes.read(2) == "ab"
        assert nodes.pool.failover.nodes[0].demoted_until_s <= asyncio.get_running_loop().time() + DEMOTION_S
        nodes.stalled = "bc"
        assert await nodes.read(4, timeout_s=6) == "bcaa"
        await nodes.sender.close()

    on_simulated_loop(scenario)


@pytest.mark.parametrize("problem", ["full", "leaderless"])
def test_client_leaves_a_full_or_leaderless_node_for_one_that_is_not_demoted(problem: str) -> None:
    async def scenario() -> None:
        nodes = ScriptedNodes()
        nodes.stalled = "a"
        assert await nodes.read(2) == "ab"
        await asyncio.sleep(2)
        if problem == "full":
            await nodes.pool.failover.leave_full_node(nodes.pool.failover.nodes[1])
        else:
            nodes.leaderless = "b"
        for _ in range(4):
            assert "a" not in await nodes.read(1)
            await asyncio.sleep(0.5)
        await nodes.sender.close()

    on_simulated_loop(scenario)


def test_eventual_request_leaves_time_for_the_other_nodes_and_stays_with_the_one_that_served_it() -> None:
    async def scenario() -> None:
        nodes = ScriptedNodes(timeout_s=40)
        nodes.refusing = "ab"
        for _ in range(3):
            await nodes.sender.request_eventual("GET", "/likes/x", "x", "quorum", b"")
        assert nodes.called == "abccc"
        assert nodes.timeouts_s[:3] == pytest.approx([20, 20, 40], rel=0.2)
        await nodes.sender.close()

    on_simulated_loop(scenario)
