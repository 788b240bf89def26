"""Tests that the diagrams on the FloodSet page match real runs."""

from __future__ import annotations

from collections.abc import Callable, Collection

import pytest

from quorate.simulation.tracing.diagram_text import render_text
from quorate.simulation.tracing.trace import Trace
from quorate.textbook.floodset.floodset import FloodSetResult, run_floodset
from quorate.textbook.floodset.late_message import run_late_message_scenario
from quorate.textbook.floodset.rounds import Crash
from tests.support.paths import DOCS

PAGE = DOCS / "protocols" / "synchronous.md"


def draw(result: FloodSetResult, crashes: Collection[Crash], rounds: int) -> str:
    """Render a run with one second per round. Nodes send at the start, receive in the middle and decide at the end."""
    trace = Trace()
    message_numbers: dict[int, int] = {}
    for round_ in range(1, rounds + 2):
        for index, delivery in enumerate(result.deliveries):
            if delivery.sent_round == round_:
                text = f"round {round_}: {{{', '.join(sorted(delivery.message))}}}"
                message_numbers[index] = trace.send(
                    node_name(delivery.sender), round_, node_name(delivery.receiver), text
                )
        for crash in crashes:
            if crash.round == round_:
                trace.note(node_name(crash.process), round_ + 0.1, "crash", "")
        for index, delivery in enumerate(result.deliveries):
            if delivery.received_round == round_:
                trace.receive(node_name(delivery.receiver), round_ + 0.5, message_numbers[index])
        if round_ == rounds:
            for node, decision in result.decisions.items():
                trace.note(node_name(node), round_ + 0.9, "note", f"decides {decision}")
    return render_text(trace.events, 100)


def node_name(node: int) -> str:
    return f"node-{node}"


def draw_late_message() -> str:
    _, late_result = run_late_message_scenario()
    return draw(late_result, [Crash(1, 1, frozenset({2}))], 2)


def draw_timely_message() -> str:
    timely_result, _ = run_late_message_scenario()
    return draw(timely_result, [Crash(1, 1, frozenset({2}))], 2)


def draw_too_few_rounds() -> str:
    crashes = [Crash(1, 1, frozenset({2})), Crash(2, 2, frozenset({3}))]
    return draw(run_floodset({1: "a", 2: "b", 3: "c", 4: "d"}, 2, crashes), crashes, 2)


@pytest.mark.parametrize("draw_diagram", [draw_late_message, draw_timely_message, draw_too_few_rounds])
def test_documented_diagram_matches_the_run(draw_diagram: Callable[[], str]) -> None:
    text = draw_diagram()
    assert text in PAGE.read_text(encoding="utf-8"), f"the page should contain this diagram:\n{text}"
