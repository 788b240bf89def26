"""A linearizable read sees the latest write, even on a follower that lags behind.

Ann changes a price at the leader. The link to node 2 is slow, so the write commits without that node. Bob then reads
the price from node 2. The broken run uses an eventual read. Both histories go through the linearizability checker.
"""

from __future__ import annotations

from typing import Final

from quorate.lab.checking.linearizability import Verdict, check
from quorate.lab.checking.models import KV
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import scripted_cluster
from quorate.lab.simulation.harness.cluster import node_host
from quorate.lab.simulation.tracing.trace import FAULTS_PLACE

SLOW_LINK_S: Final = 0.05


def run(broken: bool) -> Outcome:
    with scripted_cluster() as cluster:
        ann, bob = cluster.client("ann", node=0), cluster.client("bob", node=2)
        cluster.put(ann, "price", "10")
        cluster.start_diagram()

        cluster.simulation.network.link(node_host(0), node_host(2)).delay_s = (SLOW_LINK_S, SLOW_LINK_S)
        cluster.note(FAULTS_PLACE, "fault", f"messages from node-0 to node-2 take {SLOW_LINK_S * 1000:.0f} ms")
        cluster.put(ann, "price", "20")
        cluster.wait(0.01)
        price = cluster.get(bob, "price", strong=not broken)

        anomaly = check(cluster.history, KV).verdict is not Verdict.VALID
        if anomaly:
            cluster.note("bob", "violation", "stale read")
        cluster.wait(0.1)
        return Outcome(
            cluster.events(),
            f"Ann's write of 20 was acknowledged before Bob's read began. Bob read {price} after "
            f"{cluster.last_latency_ms:.0f} ms. "
            f"The checker finds that the history is {'not ' if anomaly else ''}linearizable.",
            anomaly,
        )
