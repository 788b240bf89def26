"""Tests for the decisions of `Failover`, with scripted nodes in simulated time."""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from random import Random

import pytest

from quorate.net.failover import (
    DEMOTION_MEMORY_S,
    DEMOTION_S,
    MAX_UNSERVED_S,
    OUTCOME_WAIT_S,
    AbandonedError,
    Failover,
    Health,
    Node,
)
from tests.support.zookeeper.frontend_cluster import on_simulated_loop


def now_s() -> float:
    return asyncio.get_running_loop().time()


class ScriptedNode(Node):
    is_silent = False
    is_sending = False
    has_leader = True
    probe_s = 0.01
    probes = 0

    async def probe(self) -> bool:
        self.probes += 1
        await asyncio.sleep(1e6 if self.is_silent else self.probe_s)
        return self.has_leader

    @property
    def last_received_s(self) -> float:
        return now_s() if self.is_sending else 0.0


async def connect() -> tuple[Failover[ScriptedNode], ScriptedNode]:
    failover = Failover([ScriptedNode(name) for name in "abcde"], Random(0), logging.getLogger("quorate.client"))
    assert await failover.choose() is failover.nodes[0]
    return failover, failover.nodes[0]


async def time_attempt(failover: Failover[ScriptedNode], **options: bool) -> float | None:
    """Return the seconds until an unanswered attempt on the first node is abandoned, or None if it is not."""
    started_s = now_s()
    with suppress(AbandonedError), failover.attempt(failover.nodes[0], **options):
        await asyncio.sleep(10)
        return None
    return now_s() - started_s


def test_read_leaves_silent_node_before_write_does(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario() -> None:
        failover, first = await connect()
        first.is_silent = failover.nodes[1].is_silent = True
        read_s, write_s = await asyncio.gather(*(time_attempt(failover, can_repeat=each) for each in (True, False)))
        assert read_s and write_s and read_s < OUTCOME_WAIT_S <= write_s < 2.6

    on_simulated_loop(scenario)
    assert "failing over from a to c: no response" in caplog.text


def test_cancelled_calls_still_leave_silent_node() -> None:
    async def scenario() -> None:
        failover, first = await connect()
        first.is_silent = True
        for _ in range(40):
            with suppress(TimeoutError, AbandonedError), failover.attempt(first, can_repeat=True):
                await asyncio.wait_for(asyncio.Event().wait(), 0.05)
        assert failover.current is not first

    on_simulated_loop(scenario)


def test_cancelled_calls_leave_node_whose_probes_arrive_just_too_late() -> None:
    async def scenario() -> None:
        failover, first = await connect()
        for node in failover.nodes:
            node.probe_s = 1.05 if node is first else 0.4
        for _ in range(10):
            started_s = now_s()
            with suppress(TimeoutError, AbandonedError), failover.attempt(first, can_repeat=True):
                await asyncio.wait_for(asyncio.Event().wait(), 0.9)
            failover.report_unserved(first, started_s)
        assert failover.current is not first

    on_simulated_loop(scenario)


async def leave_unserving_node(failover: Failover[ScriptedNode]) -> str:
    """Let a call wait in vain for the current node, and return the name of the next one."""
    node, started_s = failover.current, now_s()
    assert node is not None
    await asyncio.sleep(MAX_UNSERVED_S + 0.1)
    failover.report_unserved(node, started_s)
    for each in failover.nodes:  # The objects client also probes its nodes without staggering.
        failover.probe(each)
    chosen = await failover.choose(now_s() + 5)
    assert chosen is not None
    return chosen.name


def test_nearby_nodes_that_serve_nothing_do_not_hide_distant_ones() -> None:
    async def scenario() -> None:
        failover, _ = await connect()
        for node, probe_s in zip(failover.nodes, (0.001, 0.002, 0.08, 0.09, 0.1), strict=True):
            node.probe_s = probe_s
        assert [await leave_unserving_node(failover) for _ in range(4)] == [*"bcde"]

    on_simulated_loop(scenario)


def test_demoted_node_is_used_if_the_others_are_silent() -> None:
    async def scenario() -> None:
        failover, first = await connect()
        for node in failover.nodes:
            node.is_silent = node is not first
        assert await leave_unserving_node(failover) == first.name

    on_simulated_loop(scenario)


@pytest.mark.parametrize(("pause_s", "expected"), [(0, "c"), (DEMOTION_S + DEMOTION_MEMORY_S, "a")])
def test_node_that_failed_before_the_failover_is_preferred_to_a_demoted_one(pause_s: float, expected: str) -> None:
    async def scenario() -> None:
        failover, _ = await connect()
        failover.set_nodes(failover.nodes[:3])
        failover.nodes[2].probe_s = 0.3
        assert await leave_unserving_node(failover) == "b"
        await asyncio.sleep(1 + pause_s)
        failover.report_failure(failover.nodes[2], "connection refused")
        assert await leave_unserving_node(failover) == expected

    on_simulated_loop(scenario)


def test_failover_does_not_wait_again_for_a_node_that_is_still_silent() -> None:
    async def scenario() -> None:
        failover, first = await connect()
        failover.set_nodes(failover.nodes[:3])
        _, second, third = failover.nodes
        third.is_silent = True
        assert await leave_unserving_node(failover) == second.name
        await asyncio.sleep(1.5)
        assert third.health is Health.FAILED
        second.is_silent = True
        failover.report_failure(second, "connection refused")
        assert await failover.choose(now_s() + 1) is first

    on_simulated_loop(scenario)


def test_demoted_node_is_used_if_a_failed_one_sends_data_but_responds_to_no_probe() -> None:
    async def scenario() -> None:
        failover, first = await connect()
        failover.set_nodes(failover.nodes[:3])
        _, second, third = failover.nodes
        third.is_silent = True
        assert await leave_unserving_node(failover) == second.name
        await asyncio.sleep(60)
        third.is_sending = second.is_silent = True
        failover.report_failure(second, "connection refused")
        assert await failover.choose(now_s() + 5) is first

    on_simulated_loop(scenario)


@pytest.mark.parametrize("is_downloading", [False, True])
def test_slow_response_causes_no_failover(is_downloading: bool) -> None:
    async def scenario() -> None:
        failover, first = await connect()
        first.is_silent = first.is_sending = is_downloading
        assert await time_attempt(failover, can_repeat=True) is None
        assert not failover.nodes[1].probes

    on_simulated_loop(scenario)


@pytest.mark.parametrize("election_s", [2.0, 2.1, 2.2, 2.3])
def test_election_causes_no_failover(election_s: float) -> None:
    async def scenario() -> None:
        failover, first = await connect()
        for node in failover.nodes:
            node.has_leader = False
            asyncio.get_running_loop().call_later(election_s, setattr, node, "has_leader", True)
        assert await time_attempt(failover, can_repeat=True) is None
        assert failover.current is first

    on_simulated_loop(scenario)


def test_leaderless_node_is_left_only_by_requests_that_need_a_leader() -> None:
    async def scenario() -> None:
        failover, first = await connect()
        first.has_leader = False
        stream_s, weak_read_s = await asyncio.gather(
            time_attempt(failover, can_repeat=True, is_stream=True),
            time_attempt(failover, can_repeat=True, needs_leader=False),
        )
        assert stream_s and stream_s < 1.5 and weak_read_s is None

    on_simulated_loop(scenario)


def test_attempt_continues_without_better_node_and_idle_client_stops_probing() -> None:
    async def scenario() -> None:
        failover, first = await connect()
        for node in failover.nodes:
            node.is_silent = True
        assert await time_attempt(failover, can_repeat=True) is None
        assert await failover.choose(now_s() + 1) is None
        assert failover.describe() == "tried " + ", ".join(f"{name} (no response)" for name in "abcde")
        await asyncio.sleep(5)
        probes = first.probes
        await asyncio.sleep(60)
        assert first.probes == probes

    on_simulated_loop(scenario)
