"""The runs that docs/consistency.md shows are what happens."""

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


class Story:
    """Ann and Bob count apples, and what they say and hear is drawn."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.leader, self.follower = self.cluster.leader, self.cluster.follower
        self.cluster.add(self.leader, APPLES, 1)
        self.cluster.simulation.run_until(self.cluster.simulation.now_s + 1)
        self.trace = Trace()
        self._began_s = self.cluster.simulation.now_s
        self.token = 0
        """Of the last answer."""

    def _now_s(self) -> float:
        return self.cluster.simulation.now_s - self._began_s

    def ask(self, who: str, node: int, text: str, freshness: ReadOptions | None = None) -> None:
        """Without a `freshness`, one is added."""
        place = "leader" if node == self.leader else "follower"
        self.trace.receive(place, self._now_s(), self.trace.send(who, self._now_s(), place, text))
        door = self.cluster.door(node)
        method, arguments = ("add", b'{"n":1}') if freshness is None else ("count", b"{}")
        call = door.call(APPLES, method, arguments, read_options=freshness)
        asked = self.cluster.simulation.start(self.cluster.nodes.machine(node), call)

        def answer() -> None:
            outcome = asked.result()
            self.token = outcome.token
            told = outcome.value.decode()
            age = "" if freshness is None or outcome.age_ms is None else f", {outcome.age_ms} ms old"
            self.trace.receive(who, self._now_s(), self.trace.send(place, self._now_s(), who, f"{told}{age}"))

        asked.add_done_callback(lambda _: answer())

    def wait(self, seconds: float) -> None:
        self.cluster.simulation.run_until(self.cluster.simulation.now_s + seconds)

    def draw(self) -> str:
        return render_text(self.trace.events, WIDTH)


def a_node_behind() -> str:
    """Ann writes at the leader, and reads at another node, at once."""
    story = Story()
    story.ask("ann", story.leader, "add 1")
    while not story.token:
        story.wait(0.0001)
    story.ask("ann", story.follower, "eventual", ReadOptions(ConsistencyLevel.EVENTUAL))
    story.ask("ann", story.follower, "session", ReadOptions(ConsistencyLevel.SESSION, token=story.token))
    story.wait(0.1)
    return story.draw()


def a_node_cut_off() -> str:
    """Nothing reaches the follower any more, and it does not know that."""
    story = Story()
    network = story.cluster.simulation.network
    others = [node_host(node) for node in range(3) if node != story.follower]
    story.ask("bob", story.follower, "strong", ReadOptions())
    story.wait(0.1)
    for other in others:
        network.cut(other, node_host(story.follower))
    story.trace.note("follower", story._now_s(), "fault", "cut off")
    story.ask("ann", story.leader, "add 1")
    story.wait(0.1)
    story.ask("bob", story.follower, "eventual", ReadOptions(ConsistencyLevel.EVENTUAL))
    story.ask("bob", story.follower, "at most 1 s old", ReadOptions(ConsistencyLevel.BOUNDED, max_age_ms=1000))
    story.wait(1)
    story.ask("bob", story.follower, "at most 1 s old", ReadOptions(ConsistencyLevel.BOUNDED, max_age_ms=1000))
    story.wait(1)
    for other in others:
        network.heal(other, node_host(story.follower))
    story.trace.note("follower", story._now_s(), "fault", "is back")
    story.wait(5)
    return story.draw()


def timeless(drawing: str) -> str:
    """How long each step takes depends on what the nodes draw by chance, so it changes with every part of them."""
    return re.sub(r"(?m)^\d+\.\d+ |\d+ ms old", "", drawing)


@pytest.mark.parametrize("draw", [a_node_behind, a_node_cut_off])
def test_the_page_shows(draw: Callable[[], str]) -> None:
    drawing = draw()
    assert timeless(drawing) in timeless(PAGE.read_text(encoding="utf-8")), f"this belongs on the page:\n{drawing}"
