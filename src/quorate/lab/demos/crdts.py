"""CRDT replicas accept writes during a partition, and converge when it heals.

Ann's cart holds tea. During a partition, she removes the tea at node 1 and adds milk at node 2. Then anti-entropy
repairs the replicas. In the broken run, a merge ignores the dots of the entries that the replica has removed.
"""

from __future__ import annotations

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.script import Script
from quorate.lab.interactive.systems.crdt import REMEMBER_REMOVALS, ReplicatedSet
from quorate.player.text import Text


def run(broken: bool) -> Outcome:
    script = Script("crdt", 3, [REMEMBER_REMOVALS.name] if broken else [])
    system = script.run.system
    assert isinstance(system, ReplicatedSet)
    script.do("write:1:tea")
    script.settle()

    script.begin(Text("Ann's cart holds tea. During a partition, she removes it at node 1, and adds milk at node 2."))
    script.do("partition:1,write:1:tea,write:2:milk")
    script.settle()
    script.caption = Text("The network heals, and each node fetches the updates that it has missed.")
    script.do("heal")
    for node in (1, 3, 2):
        script.do(f"timeout:{node}")
        script.settle()

    carts = ", ".join(f"{{{', '.join(process.replica.data)}}}" for process in system.processes.values())
    if script.run.violation:
        return script.outcome(
            Text("The carts are {carts}. Node 1 took the removed tea for a new element.", carts=carts)
        )
    return script.outcome(Text("The carts are {carts}. Both of Ann's changes have survived.", carts=carts))
