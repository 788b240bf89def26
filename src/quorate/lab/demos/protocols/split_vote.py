"""One vote per term lets an election fail, but never lets it produce two leaders.

Nodes 1 and 4 of four Raft replicas campaign at the same moment. Node 2 hears from node 1 first, and node 3 from node 4.
The diagram omits the pre-votes.

In the broken run, a follower votes for every candidate that asks.
"""

from __future__ import annotations

from quorate.consensus.raft.messages import (
    RequestVote,
    RequestVoteResponse,
)
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.log_script import LogScript
from quorate.lab.interactive.run import Envelope
from quorate.lab.interactive.systems.raft import VOTE_ONCE
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = LogScript("raft", 4, VOTE_ONCE, broken)

    def requests() -> dict[tuple[int, int], int]:
        return {(each.sender, each.receiver): each.id for each in script.run.in_flight.values() if _is_election(each)}

    script.begin(Text("Nodes 1 and 4 time out at the same moment, and both pass the pre-vote."))
    # Waiting for the later timer makes the other one due as well.
    for node in sorted((1, 4), key=script.system.deadline_ms, reverse=True):
        script.do(f"timeout:{node}")
    script.settle(until=lambda: {(1, 2), (4, 3)} <= requests().keys())

    script.caption = Text("A candidate needs three votes. Node 2 hears from node 1 first, and node 3 from node 4.")
    script.do(f"deliver:{requests()[1, 2]},deliver:{requests()[4, 3]}")
    script.settle()
    if script.run.violation:
        first, second = script.leaders()
        conclusion = Text(
            "Nodes {first} and {second} both became the leader of term 1.\n"
            "Their majorities overlapped, but the shared nodes voted twice.",
            first=first,
            second=second,
        )
        return script.outcome(conclusion, _is_election)

    script.caption = Text(
        "The vote is split two to two. Timeouts are random, so one node tries again before the others."
    )
    leader = min(script.run.nodes, key=script.system.deadline_ms)
    script.elect(leader)
    conclusion = Text(
        "Term 1 had no leader. Node {leader} timed out first, and won term {term}.\n"
        "The split vote cost one more timeout, and did no harm.",
        leader=leader,
        term=script.system.processes[leader].status.term,
    )
    script.settle(until=lambda: not requests())
    return script.outcome(conclusion, _is_election)


def _is_election(envelope: Envelope) -> bool:
    return isinstance(envelope.message, RequestVote | RequestVoteResponse) and not envelope.message.pre_vote
