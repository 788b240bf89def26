"""Replicas that apply the same deterministic commands in the same order reach the same state.

Three Raft replicas run an auction. Bob's bid reaches the leader shortly before the auction closes. The leader applies
it before the deadline, and the followers apply it one message delay later, after the deadline.

The command normally reads the timestamp in the log entry. In the broken run, it reads the node's own clock.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.systems.replicated_log import (
    COMMAND_DEADLINE_MS,
    DETERMINISTIC_COMMANDS,
)
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("raft", 3, DETERMINISTIC_COMMANDS, broken)
    script.elect(1)
    script.settle()
    processes = script.system.processes

    script.begin(
        Text(
            "Bob outbids Alice {time} ms before the auction closes. The leader stamps his bid with the time.",
            time=COMMAND_DEADLINE_MS,
        )
    )
    script.do("write:1:Bob")
    script.settle(until=lambda: script.applied(1))
    script.caption = Text(
        "The leader has applied the bid in time. The followers apply it after the auction has closed."
    )
    script.settle()

    winners = ", ".join(process.value or "Alice" for process in processes.values() if process.applied_values)
    if script.run.violation:
        lesson = Text("Each node read its own clock when it applied the bid, so the replicas have diverged.")
    else:
        lesson = Text("Each node used the timestamp in the entry, so the replicas agree.")
    conclusion = Text(
        "The nodes that applied the bid have the same log. Their winners are {winners}.\n{lesson}",
        winners=winners,
        lesson=lesson,
    )
    return script.outcome(conclusion, lambda each: each.id not in script.run.in_flight)
