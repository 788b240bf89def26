"""Tests that the diagrams in `docs/guides/read-consistency.md` match simulated runs."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from quorate.services.api import ConsistencyLevel, ReadOptions
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.tracing.diagram_text import render_text
from quorate.simulation.tracing.trace import Trace
from tests.support.objects_cluster import APPLES, Cluster
from tests.support.paths import DOCS

PAGE = DOCS / "consistency.md"
WIDTH = 100


class Scenario:
    """A simulated cluster in which two clients, Ann and Bob, count apples. Their requests and responses are traced."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.leader, self.follower = self.cluster.leader, self.cluster.follower
        self.cluster.add(self.leader, APPLES, 1)
        self.cluster.simulation.run_until(self.cluster.simulation.now_s + 1)
        self.trace = Trace()
        self._started_s = self.cluster.simulation.now_s
        self.token = 0
        """The session token of the last response."""

    def _now_s(self) -> float:
        return self.cluster.simulation.now_s - self._started_s

    def send_request(self, client: str, node: int, text: str, read_options: ReadOptions | None = None) -> None:
        """Start a read of the count with `read_options`, or add one apple if no options are given."""
        node_role = "leader" if node == self.leader else "follower"
        self.trace.receive(node_role, self._now_s(), self.trace.send(client, self._now_s(), node_role, text))
        frontend = self.cluster.frontend(node)
        method, arguments = ("add", b'{"n":1}') if read_options is None else ("count", b"{}")
        call = frontend.call(APPLES, method, arguments, read_options=read_options)
        task = self.cluster.simulation.start(self.cluster.nodes.machine(node), call)

        def record_response() -> None:
            result = task.result()
            self.token = result.token
            value = result.value.decode()
            age = "" if read_options is None or result.age_ms is None else f", {result.age_ms} ms old"
            self.trace.receive(
                client, self._now_s(), self.trace.send(node_role, self._now_s(), client, f"{value}{age}")
            )

        task.add_done_callback(lambda _: record_response())

    def wait(self, seconds: float) -> None:
        self.cluster.simulation.run_until(self.cluster.simulation.now_s + seconds)

    def draw(self) -> str:
        return render_text(self.trace.events, WIDTH)


def draw_lagging_follower() -> str:
    """Ann writes at the leader and immediately reads from a follower."""
    scenario = Scenario()
    scenario.send_request("ann", scenario.leader, "add 1")
    while not scenario.token:
        scenario.wait(0.0001)
    scenario.send_request("ann", scenario.follower, "eventual", ReadOptions(ConsistencyLevel.EVENTUAL))
    scenario.send_request(
        "ann", scenario.follower, "session", ReadOptions(ConsistencyLevel.SESSION, token=scenario.token)
    )
    scenario.wait(0.1)
    return scenario.draw()


def draw_partitioned_follower() -> str:
    """A follower is partitioned from the other nodes and has not noticed yet."""
    scenario = Scenario()
    network = scenario.cluster.simulation.network
    others = [node_host(node) for node in range(3) if node != scenario.follower]
    scenario.send_request("bob", scenario.follower, "strong", ReadOptions())
    scenario.wait(0.1)
    for other in others:
        network.cut(other, node_host(scenario.follower))
    scenario.trace.note("follower", scenario._now_s(), "fault", "partitioned")
    scenario.send_request("ann", scenario.leader, "add 1")
    scenario.wait(0.1)
    scenario.send_request("bob", scenario.follower, "eventual", ReadOptions(ConsistencyLevel.EVENTUAL))
    scenario.send_request(
        "bob", scenario.follower, "at most 1 s old", ReadOptions(ConsistencyLevel.BOUNDED, max_age_ms=1000)
    )
    scenario.wait(1)
    scenario.send_request(
        "bob", scenario.follower, "at most 1 s old", ReadOptions(ConsistencyLevel.BOUNDED, max_age_ms=1000)
    )
    scenario.wait(1)
    for other in others:
        network.heal(other, node_host(scenario.follower))
    scenario.trace.note("follower", scenario._now_s(), "fault", "reconnected")
    scenario.wait(5)
    return scenario.draw()


def strip_timing(diagram: str) -> str:
    """Remove timestamps and ages. They depend on the nodes' random numbers, so almost any code change affects them."""
    return re.sub(r"(?m)^\d+\.\d+ |\d+ ms old", "", diagram)


@pytest.mark.parametrize("draw", [draw_lagging_follower, draw_partitioned_follower])
def test_documented_diagram_matches_the_run(draw: Callable[[], str]) -> None:
    diagram = draw()
    assert strip_timing(diagram) in strip_timing(PAGE.read_text(encoding="utf-8")), (
        f"the page should contain this diagram:\n{diagram}"
    )
