"""FloodSet reaches agreement in f + 1 synchronous rounds, despite f crashes.

Node 1 has the smallest input, and crashes when it has told only node 2. Node 2 passes the value on in the second round.
The broken run has no second round.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.systems.floodset import EXTRA_ROUND, SynchronousRounds
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = Script("floodset", 3, [EXTRA_ROUND.name] if broken else [])
    system = script.run.system
    assert isinstance(system, SynchronousRounds)
    script.do("release-timers")

    script.begin(Text("Node 1 has the smallest value, and crashes when it has told only node 2."))
    script.do("write:1:a,deliver:1,crash:1")
    script.settle(until=lambda: not script.run.in_flight)
    if not broken:
        script.caption = Text("One crash can spoil only one round. In the second round, node 2 passes the value on.")
    script.settle()

    conclusion = Text(
        "After round {round}, node 2 decided {first} and node 3 decided {second}.",
        round=system.round,
        first=system.processes[2].decision,
        second=system.processes[3].decision,
    )
    return script.outcome(conclusion)
