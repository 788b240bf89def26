"""Two Paxos proposers keep interrupting each other, until one backs off for long enough.

Nodes 1 and 3 cannot reach each other, and compete for node 2. The `Accept` of each arrives after the other's next
`Prepare`. The diagram omits the messages between the two, and their own acceptances.

In the broken run, node 2 accepts a proposal although it has promised a higher ballot.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.run import Envelope
from quorate.lab.interactive.systems.single_decree_paxos import KEEP_PROMISE, SingleDecreePaxos
from quorate.lab.textbook.single_decree_paxos.messages import Accept, Accepted, Rejected
from quorate.lab.textbook.single_decree_paxos.proposer import Phase
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = Script("paxos", 3, [KEEP_PROMISE.name] if broken else [])
    paxos, sent = script.run.system, script.run.sent
    assert isinstance(paxos, SingleDecreePaxos)
    proposers = {node: process.proposer for node, process in paxos.processes.items()}

    def finish_phase_one(node: int) -> int:
        """Run until a proposer has its promises, and return the ID of its `Accept` to node 2."""
        script.settle(_is_between_proposers, until=lambda: proposers[node].phase is Phase.ACCEPT)
        return max(each.id for each in sent if isinstance(each.message, Accept) and each.receiver == 2)

    script.begin(Text("Nodes 1 and 3 can reach only node 2. Node 1 gets its promise, but the proposal is slow."))
    script.do("write:1:red")
    script.do(f"delay:{finish_phase_one(1)}")
    script.caption = Text("Node 3 gets a promise for a higher ballot before the proposal of node 1 arrives.")
    script.do("write:3:blue")
    blue = finish_phase_one(3)
    script.do(f"delay:{blue}")
    script.settle(_is_between_proposers, until=lambda: proposers[1].phase is Phase.BACK_OFF)

    if script.run.violation:
        conclusion = Text(
            "Node 2 broke its promise and accepted red. Node 3 relied on that promise, so blue was chosen too."
        )
    else:
        script.caption = Text("Node 1 retries, and interrupts node 3 in the same way. This could go on forever.")
        script.do(f"timeout:1,delay:{blue}")
        finish_phase_one(1)
        script.do(f"deliver:{blue}")
        script.caption = Text("This time, node 3 backs off for long enough, and node 1 finishes.")
        script.settle(_is_between_proposers)
        conclusion = Text(
            "Node 2 rejected {count} proposals before {value} was chosen. The duel cost time, but not safety.",
            count=sum(isinstance(each.message, Rejected) for each in sent),
            value=min(paxos.checker.chosen).decode(),
        )
    return script.outcome(conclusion, _is_drawn)


def _is_between_proposers(envelope: Envelope) -> bool:
    return 2 not in (envelope.sender, envelope.receiver)


def _is_drawn(envelope: Envelope) -> bool:
    return envelope.sender == 2 or (envelope.receiver == 2 and not isinstance(envelope.message, Accepted))
