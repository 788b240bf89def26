"""During a partition, an isolated node must either refuse a read or risk a stale answer.

Node 3 is cut off, and Ann books a seat through the other two nodes. At node 3, an eventual read is available but stale,
and a strong read fails. In the broken run, node 3 answers the strong read without a quorum.
"""

from __future__ import annotations

from quorate.consensus.raft.messages import Commit
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.systems.reads import READ_INDEX
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("raft", 3, READ_INDEX, broken)
    script.elect(1)
    script.do("write:free")
    script.settle()

    script.begin(Text("Ann books a seat on the majority side of a partition."))
    script.do("partition:3,write:1:Ann")
    script.settle()
    script.caption = Text("Bob can reach only node 3. He chooses availability, and makes an eventual read.")
    script.do("read:3:eventual")
    script.caption = Text("Bob now chooses consistency, and makes a strong read.")
    script.do("read:3:strong")
    script.settle()
    for _ in range(3):  # Without these heartbeats, node 1 would step down as soon as a reader takes over.
        script.do("timeout:1")
        script.settle()
    script.do("timeout:3")
    script.caption = Text("Bob cannot write at node 3 either, but the majority still serves strong reads.")
    script.do("write:3:Bob,read:2:strong")
    script.settle()

    if script.run.violation:
        lesson = Text("Node 3 stayed available without a quorum, so its strong read was not linearizable.")
    else:
        lesson = Text("The isolated node could be available or consistent, but not both.")
    eventual, strong, *_ = script.system.view_reads()
    conclusion = Text(
        "After Ann's booking, the eventual read at node 3 returned “{value}”.\nThe strong read {status}.\n{lesson}",
        value=eventual.value,
        status=strong.status,
        lesson=lesson,
    )
    return script.outcome(conclusion, lambda each: not isinstance(each.message, Commit))
