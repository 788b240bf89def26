"""ZAB synchronizes each follower with the leader's history before the follower takes part in a new epoch.

The leader, node 3, logs x=1 and crashes before any follower has it. Node 2 starts epoch 2 and commits y=2. Then node 3
restarts with its leftover entry. The diagram omits the election and the heartbeats.

In the broken run, node 3 does not drop the leftover entry, but carries it into the new epoch.
"""

from __future__ import annotations

from quorate.consensus.zab.messages import Leading, Notification, UpToDate
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.systems.zab import DISCARD_LEFTOVERS
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("zab", 3, DISCARD_LEFTOVERS, broken)
    script.elect(3)
    script.settle()

    script.begin(Text("Node 3, the leader of epoch 1, logs x=1 and crashes before a follower has it."))
    script.do("write:3:x=1")
    script.settle(drop=lambda each: True)
    script.do("crash:3")

    script.caption = Text("Node 2 is elected, establishes epoch 2 and synchronizes node 1.")
    script.do("timeout:1,timeout:2")
    script.settle()
    script.caption = Text("Node 2 broadcasts y=2.")
    script.do("write:2:y=2")
    script.settle()

    script.caption = Text("Node 3 returns with x=1, which is not in the new leader's history.")
    script.do("restart:3,timeout:3")
    script.settle()

    if script.run.violation:
        lesson = Text("Node 3 kept a proposal of epoch 1 that was never committed, so the replicas have diverged.")
    else:
        lesson = Text("Synchronization removed the proposal of epoch 1 that was never committed.")
    conclusion = Text(
        "The leader delivered {leader}, and node 3 delivered {rejoined}.\n{lesson}",
        leader=script.applied(2),
        rejoined=script.applied(3),
        lesson=lesson,
    )
    return script.outcome(conclusion, lambda each: not isinstance(each.message, Notification | Leading | UpToDate))
