"""Paxos never changes a chosen value, because a proposer adopts the values that acceptors report.

Node 1 reaches only node 2, and proposes red. Later, node 3 reaches only node 2, and wants blue. The diagram omits the
messages that cannot reach their receiver.

In the broken run, the proposers ignore the accepted values that the promises report.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.systems.single_decree_paxos import ADOPT_VALUE, SingleDecreePaxos
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = Script("paxos", 3, [ADOPT_VALUE.name] if broken else [])
    paxos = script.run.system
    assert isinstance(paxos, SingleDecreePaxos)

    script.begin(Text("Node 1 wants red. It reaches only node 2, but the two are a majority."))
    script.do("partition:3,write:1:red")
    script.settle()
    script.caption = Text("Node 3 has missed all this, and wants blue. Its majority also includes node 2.")
    script.do("partition:1,write:3:blue")
    script.settle()

    first, second = (proposal.value.decode() for proposal in paxos.checker.accepted)
    conclusion = Text(
        "Node 1 wanted red and proposed {first}. Node 3 wanted blue and proposed {second}.\n{result}",
        first=first,
        second=second,
        result=Text("Node 3 ignored the reported value, so two different values were chosen.")
        if script.run.violation
        else Text("Only one value was chosen."),
    )
    arrived = {event.message for event in script.run.trace.events if event.kind == "receive"}
    return script.outcome(conclusion, lambda envelope: envelope.trace_number in arrived)
