"""A linearizable read sees the latest write, even on a follower that lags behind.

Ann changes a price at the leader. The link to node 2 is slow, so the write commits without that node. Bob then reads
the price from node 2. The broken run uses an eventual read. Both histories go through the linearizability checker.
"""

from __future__ import annotations

from typing import Final

from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import scripted_cluster
from quorate.player.text import Text
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.tracing.trace import FAULTS_PLACE

SLOW_LINK_S: Final = 0.05


def run(broken: bool) -> Outcome:
    with scripted_cluster() as cluster:
        ann, bob = cluster.client("ann", node=0), cluster.client("bob", node=2)
        cluster.put(ann, "price", "10")
        cluster.start_diagram(Text("Ann changes the price from 10 to 20."))

        cluster.simulation.network.link(node_host(0), node_host(2)).delay_s = (SLOW_LINK_S, SLOW_LINK_S)
        delay_ms = round(SLOW_LINK_S * 1000)
        explanation = Text("The link from node-0 to node-2 slows down to {time} ms.", time=delay_ms)
        cluster.trace.explain(FAULTS_PLACE, "fault", f"messages from node-0 to node-2 take {delay_ms} ms", explanation)
        cluster.put(ann, "price", "20")
        cluster.wait(0.01)
        cluster.trace.caption = Text("Ann's write has completed. Bob now reads from the node that lags behind.")
        price = cluster.get(bob, "price", strong=not broken)

        verdict = cluster.check_history("bob")
        cluster.wait(0.1)
        return cluster.trace.outcome(
            Text(
                "Ann's write of 20 was acknowledged before Bob's read began. Bob read {price} after {time:.0f} "
                "ms. The checker finds that the history is {verdict}.",
                price=price,
                time=cluster.last_latency_ms,
                verdict=verdict,
            )
        )
