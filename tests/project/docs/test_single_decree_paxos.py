"""Tests that the diagrams on the single-decree Paxos page match real runs."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest

from quorate.consensus.api.replica import Message, NodeId
from quorate.simulation.tracing.diagram_text import render_text
from quorate.simulation.tracing.trace import Trace
from quorate.textbook.single_decree_paxos.messages import Accept
from tests.support.paths import DOCS
from tests.support.single_decree_paxos.environment import Environment
from tests.unit.textbook.single_decree_paxos.test_dueling_proposers import NoBackOff, duel

PAGE = DOCS / "protocols" / "single_decree_paxos.md"


class AcceptReachesOnlyNodeThree:
    """A network in which node 1's `Accept` messages reach only node 3, and node 5 has the highest latency."""

    def delivery_delays_ms(self, sender: NodeId, to: NodeId, message: Message) -> list[int]:
        if sender == 1 and isinstance(message, Accept) and to != 3:
            return []
        return [18 if 5 in (sender, to) else 10]

    def write_ms(self) -> int:
        return 0


def draw_proposer_crash() -> str:
    trace = Trace()
    world = Environment((3, 4, 5), {1: 0, 2: 60}, AcceptReachesOnlyNodeThree(), Random(0), trace=trace)
    world.after(35, lambda: world.crash(1))
    world.run(until_ms=200)
    assert world.checker.chosen == {b"a1"}
    return render_text(trace.events, 112)


def draw_dueling_proposers() -> str:
    trace = Trace()
    duel(NoBackOff(), 1, trace).run(until_ms=200)
    return "\n".join(render_text(trace.events, 100).splitlines()[:27])


def draw_dueling_proposers_with_backoff() -> str:
    trace = Trace()
    world = duel(Random(0), 1, trace)
    world.run(until_ms=5_000, stop_when=world.have_all_learned)
    return render_text(trace.events, 100)


@pytest.mark.parametrize("draw", [draw_proposer_crash, draw_dueling_proposers, draw_dueling_proposers_with_backoff])
def test_documented_diagram_matches_the_run(draw: Callable[[], str]) -> None:
    diagram = draw()
    assert diagram in PAGE.read_text(encoding="utf-8"), f"the page should contain this diagram:\n{diagram}"
