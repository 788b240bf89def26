"""Across continents, the read level decides whether a request meets its latency budget.

The leader is in Europe, and the followers are in America and Asia. Ann turns on a feature flag. A second later, Bob's
web server in Asia reads the flag, for which a slightly stale value is acceptable. The broken run uses a strong read.
"""

from __future__ import annotations

from typing import Final

from quorate.lab.comparison.profiles import CONTINENTS
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import scripted_cluster

BUDGET_MS: Final = 100


def run(broken: bool) -> Outcome:
    with scripted_cluster(CONTINENTS) as cluster:
        ann, bob = cluster.client("ann", node=0), cluster.client("bob", node=2)
        cluster.start_diagram()
        for node, site in enumerate(CONTINENTS.sites):
            cluster.note(f"node-{node}", "note", f"in {site}")

        cluster.put(ann, "flag", "on")
        write_ms = cluster.last_latency_ms
        cluster.wait(1.0)
        flag = cluster.get(bob, "flag", strong=broken)
        read_ms = cluster.last_latency_ms

        anomaly = read_ms > BUDGET_MS
        if anomaly:
            cluster.note("bob", "violation", f"slower than {BUDGET_MS} ms")
        return Outcome(
            cluster.events(),
            f"Ann's write in Europe took {write_ms:.0f} ms. Bob's {'strong' if broken else 'eventual'} read in Asia "
            f"returned {flag!r} after {read_ms:.1f} ms, which {'exceeds' if anomaly else 'meets'} his budget of "
            f"{BUDGET_MS} ms.",
            anomaly,
        )
