"""Synchronous replication keeps an acknowledged write when the leader fails.

A client sends an order to the leader of three Raft replicas, and the leader crashes before any follower has a copy.
Node 2 takes over. The client retries unless it has received an acknowledgement.

Normally a leader acknowledges a write once it is committed. In the broken run, it acknowledges the write as soon as it
is on its own disk, as an asynchronously replicated database does.
"""

from __future__ import annotations

from quorate.consensus.raft.messages import (
    AppendEntriesResponse,
    Commit,
)
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.run import Envelope
from quorate.lab.interactive.systems.replicated_log import (
    SYNCHRONOUS_REPLICATION,
)
from quorate.player.text import Text

ORDER = "A"
"""The value of a run's first write."""


def run(broken: bool) -> Outcome:
    script = LogScript("raft", 3, SYNCHRONOUS_REPLICATION, broken)
    script.elect(1)
    script.settle()

    script.begin(Text("Node 1 stores order A, and crashes before a follower has a copy."))
    script.do("write")
    script.settle(drop=lambda each: True)
    script.do("crash:1")

    script.caption = Text("Node 2 takes over. The client retries its order unless it has received an OK.")
    script.elect(2)
    script.settle()

    node = script.system.acknowledged_by[ORDER]
    if script.applied(2) == ORDER:
        conclusion = Text(
            "Node {node} acknowledged order A. After the failover, the leader has order A.\n"
            "Node 1 never acknowledged its only copy, so the client knew that it had to retry.",
            node=node,
        )
    else:
        conclusion = Text(
            "Node {node} acknowledged order A. After the failover, the leader has no orders.\n"
            "The only copy was on the node that crashed, so an acknowledged write was lost.",
            node=node,
        )
    return script.outcome(conclusion, _is_about_order)


def _is_about_order(envelope: Envelope) -> bool:
    match envelope.message:
        case AppendEntriesResponse(match_index=index) | Commit(commit_index=index):
            return index == 3  # The retry follows the no-ops of both leaders.
    return any(envelope.message.payloads())
