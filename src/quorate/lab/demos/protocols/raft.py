"""Raft keeps committed entries by electing only a node whose log is up to date.

The leader, node 1, commits an entry that has reached node 2 but not node 3, and crashes. Node 3 times out first.

In the broken run, voters do not compare the candidate's log with their own.
"""

from __future__ import annotations

from quorate.consensus.raft.messages import (
    Commit,
)
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.systems.raft import UP_TO_DATE_LOG
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("raft", 3, UP_TO_DATE_LOG, broken)
    script.elect(1)
    script.settle()

    script.begin(Text("Node 1 commits x=1 without node 3, and crashes before the others learn of the commit."))
    script.do("write:1:x=1")
    script.settle(drop=lambda each: each.receiver == 3 or isinstance(each.message, Commit))
    script.do("crash:1")
    crashed_ms = script.run.now_ms

    script.caption = Text("Node 3, which lacks x=1, times out first.")
    script.do("timeout:3")
    script.settle()
    if not script.leaders():
        script.caption = Text("Node 2 has x=1. It wins the election and repairs the log of node 3.")
        script.elect(2)
        script.settle()

    [leader] = script.leaders()
    if script.run.violation:
        lesson = Text("A node with an outdated log won the election and overwrote a committed entry.")
    else:
        lesson = Text("Node 3 timed out first, but node 2 refused to vote for an outdated log.")
    conclusion = Text(
        "Node 1 committed {before} at index 2. Node {leader} became leader, and has {after} at index 2.\n{lesson}",
        before=script.applied(1),
        leader=leader,
        after=script.entry_at(leader, 2),
        lesson=lesson,
    )
    return script.outcome(
        conclusion,
        lambda each: not isinstance(each.message, Commit) and (each.receiver != 1 or each.sent_ms < crashed_ms),
    )
