"""In Raft, an entry of an earlier term can be overwritten although a majority has it.

Three nodes are enough. Nodes 1, 2 and 3 play the paper's S1, S3 and S5, and the captions name its panels.
The entries of the later terms are the no-ops that new leaders append. The diagram omits the elections.

In the broken run, a leader commits an entry of an earlier term by counting its copies.
"""

from __future__ import annotations

from quorate.consensus.raft.messages import (
    Commit,
    RequestVote,
    RequestVoteResponse,
)
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.systems.raft import COMMIT_OWN_TERM
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("raft", 3, COMMIT_OWN_TERM, broken)
    script.elect(1)
    script.settle()

    script.begin(Text("(a) Node 1 stores x=1 at index 2 in term 1, but its copies are lost."))
    script.do("write:1:x=1")
    script.settle(drop=lambda each: True)

    script.caption = Text("(b) Node 1 crashes. Node 3 wins term 2, and stores another entry at index 2.")
    script.do("crash:1")
    script.elect(3)
    script.settle(drop=lambda each: True)

    script.caption = Text("(c) Node 3 crashes. Node 1 returns, wins term 3, and copies x=1 to a majority.")
    script.do("crash:3,restart:1")
    script.elect(1)
    script.settle(drop=lambda each: each.sender == 1 and script.system.processes[2].status.last_index == 2)

    script.caption = Text(
        "(d) Node 1 crashes. Node 3 returns and can win, because its last entry has a later term than x=1."
    )
    script.do("crash:1,restart:3")
    script.elect(3)
    script.settle()

    if script.applied(1):
        conclusion = Text(
            "Node 1 committed x=1 when a majority had it. Node 3 replaced it with its {entry}.\n"
            "Counting the copies of an earlier term's entry lost an acknowledged write.",
            entry=script.entry_at(2, 2),
        )
    else:
        conclusion = Text(
            "Node 1 did not commit x=1 when a majority had it. Node 3 replaced it with its {entry}.\n"
            "The client never got an OK, so no promise was broken. Had the no-op of term 3 reached node 2, both "
            "entries would have been committed, and node 3 could not have won.",
            entry=script.entry_at(2, 2),
        )
    return script.outcome(
        conclusion,
        lambda each: (
            2 in (each.sender, each.receiver)
            and not isinstance(each.message, RequestVote | RequestVoteResponse | Commit)
        ),
    )
