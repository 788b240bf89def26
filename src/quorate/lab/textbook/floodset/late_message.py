"""A FloodSet execution in which one late message makes two processes decide differently without noticing."""

from __future__ import annotations

from quorate.lab.textbook.floodset.floodset import FloodSetResult, run_floodset
from quorate.lab.textbook.floodset.rounds import Crash, LateMessage


def run_late_message_scenario() -> tuple[FloodSetResult, FloodSetResult]:
    """Run the same scenario twice: first with all messages on time, then with one message a round late.

    There are three processes and f = 1, so the algorithm takes two rounds. Only process 1 has the smallest value. It
    crashes in round 1 after reaching only process 2, which forwards the value to process 3 in round 2. If that message
    is late, process 3 sees what looks like a second crash, which the model excludes. But process 2 is alive and decides
    a different value.
    """
    values = {1: "a", 2: "b", 3: "c"}
    crashes = [Crash(1, 1, frozenset({2}))]
    return run_floodset(values, 2, crashes), run_floodset(values, 2, crashes, [LateMessage(2, 3, 2)])
