"""During a partition, an isolated node must either refuse a read or risk a stale answer.

Node 2 is cut off. Ann books a seat through the other two nodes. Bob can reach only node 2, where he tries to read the
seat and to book another one. The broken run chooses availability for the read, by making it an eventual read.
"""

from __future__ import annotations

from typing import Final

from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import KV
from quorate.demos.api import Outcome
from quorate.demos.support.cluster import scripted_cluster

ISOLATED_NODE: Final = 2
BOB_NODE: Final = 2


def run(broken: bool) -> Outcome:
    with scripted_cluster() as cluster:
        ann, bob = cluster.client("ann", node=0), cluster.client("bob", node=BOB_NODE)
        cluster.put(ann, "seat1", "free")
        cluster.start_diagram()

        cluster.isolate(ISOLATED_NODE)
        ann_booked = cluster.put(ann, "seat1", "ann")
        cluster.wait(0.01)
        seat = cluster.get(bob, "seat1", strong=not broken)
        anomaly = check(cluster.history, KV).verdict is not Verdict.VALID
        if anomaly:
            cluster.note("bob", "violation", "stale read")

        bob_booked = cluster.put(bob, "seat2", "bob")
        bob_side = "minority" if BOB_NODE == ISOLATED_NODE else "majority"
        return Outcome(
            cluster.events(),
            f"On the majority side, Ann's write {'succeeded' if ann_booked else 'failed'}. On the {bob_side} side, "
            f"Bob's read {'failed' if seat is None else f'returned {seat!r}'} and his write "
            f"{'succeeded' if bob_booked else 'was not acknowledged'}. "
            f"The history is {'not ' if anomaly else ''}linearizable.",
            anomaly,
        )
