"""Two-phase commit blocks if its coordinator dies between the phases.

Both participants vote yes. The coordinator logs the decision to commit, and crashes before a participant has received
it. In the broken run, a participant stops waiting and aborts.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.systems.two_phase_commit import BLOCK_IN_DOUBT
from quorate.lab.textbook.two_phase_commit.messages import Decision
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = Script("two-phase-commit", 3, [BLOCK_IN_DOUBT.name] if broken else [])
    script.begin(Text("In phase one, both participants lock their data and vote yes."))
    script.do("write:1:apple")
    script.settle(until=lambda: isinstance(script.run.sent[-1].message, Decision))

    script.caption = Text("The coordinator dies, and its decision reaches no participant.")
    script.do("crash:1")
    crashed_ms = script.run.now_ms
    script.settle(drop=lambda _: True)
    script.caption = Text("The participants are in doubt: the coordinator may have committed or aborted.")
    script.do("timeout:2")
    script.settle()
    if script.run.violation:
        return script.outcome(Text("Node 2 aborted on its own, but the coordinator had already committed the order."))

    script.caption = Text("Only the coordinator can end the wait. It restarts, and finds the decision in its log.")
    script.do("restart:1")
    downtime_ms = script.run.now_ms - crashed_ms
    script.settle()
    return script.outcome(
        Text(
            "The participants kept their locks for the {time} ms that the coordinator was down, and then committed.",
            time=downtime_ms,
        )
    )
