"""Intersecting quorums prevent split brain during a network partition.

Five Multi-Paxos replicas are split into nodes 1 and 2, which include the leader, and nodes 3, 4 and 5, which elect a
new leader. Each side tries to sell the same seat.

Elections need three nodes. Writes normally need three too, but only two in the broken run.
"""

from __future__ import annotations

from quorate.consensus.paxos.messages import Accept, Accepted, Prepare, Promise
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.systems.multi_paxos import INTERSECTING_QUORUMS
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("multi-paxos", 5, INTERSECTING_QUORUMS, broken)
    script.elect(1)
    script.settle()

    script.begin(Text("The leader and node 2 are cut off. The other three nodes elect node 4."))
    script.do("partition:1:2")
    script.elect(4)
    script.settle()
    sent_before_sales = len(script.run.sent)

    script.caption = Text("Node 4 sells the last seat to Bob.")
    script.do("write:4:Bob")
    script.settle()
    script.caption = Text("Node 1 still believes that it leads, and tries to sell the same seat to Alice.")
    script.do("write:1:Alice")
    script.settle()

    if script.run.violation:
        lesson = Text(
            "An election needs 3 of 5 nodes and a write only 2. The two quorums shared no node, so two leaders sold "
            "the same seat."
        )
    else:
        lesson = Text("Elections and writes both need 3 of 5 nodes, so only one side of the partition could decide.")
    left, right = (script.applied(node) or Text("no one") for node in (1, 4))
    conclusion = Text(
        "Node 4 sold the seat to {right}, and node 1 sold it to {left}.\n{lesson}",
        left=left,
        right=right,
        lesson=lesson,
    )
    return script.outcome(
        conclusion,
        lambda each: isinstance(each.message, Accept | Accepted if each.id > sent_before_sales else Prepare | Promise),
    )
