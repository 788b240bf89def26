"""Across continents, the read level decides whether a request meets its latency budget.

The leader is in Europe, and the followers are in America and Asia. Ann turns on a feature flag. A second later, Bob's
web server in Asia reads the flag, for which a slightly stale value is acceptable. The broken run uses a strong read.
"""

from __future__ import annotations

from typing import Final

from quorate.lab.comparison.profiles import CONTINENTS
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import node_name, scripted_cluster
from quorate.player.text import Text

BUDGET_MS: Final = 100


def run(broken: bool) -> Outcome:
    with scripted_cluster(CONTINENTS) as cluster:
        ann, bob = cluster.client("ann", node=0), cluster.client("bob", node=2)
        cluster.start_diagram(Text("Ann turns on a feature flag in Europe."))
        sites = {"Europe": Text("Europe"), "America": Text("America"), "Asia": Text("Asia")}
        for node, site in enumerate(CONTINENTS.sites):
            name = node_name(node)
            cluster.trace.explain(
                name,
                "note",
                Text("in {site}", site=sites[site]),
                Text("{node} is in {site}.", node=name, site=sites[site]),
            )

        cluster.put(ann, "flag", "on")
        write_ms = cluster.last_latency_ms
        cluster.wait(1.0)
        cluster.trace.caption = Text("Bob reads the flag in Asia, with a budget of {time} ms.", time=BUDGET_MS)
        flag = cluster.get(bob, "flag", strong=broken)
        read_ms = cluster.last_latency_ms

        if is_slow := read_ms > BUDGET_MS:
            explanation = Text("The read has missed its latency budget, because it waited for other continents.")
            cluster.trace.explain("bob", "violation", Text("slower than {time} ms", time=BUDGET_MS), explanation)
        return cluster.trace.outcome(
            Text(
                "Ann's write in Europe took {write_ms:.0f} ms. Bob's {read} in Asia returned {flag!r} after "
                "{read_ms:.1f} ms, which {verdict} his budget of {budget_ms} ms.",
                write_ms=write_ms,
                read=Text("strong read") if broken else Text("eventual read"),
                flag=flag,
                read_ms=read_ms,
                verdict=Text("exceeds") if is_slow else Text("meets"),
                budget_ms=BUDGET_MS,
            )
        )
