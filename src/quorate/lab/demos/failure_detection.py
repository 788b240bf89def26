"""Timeouts replace an unreachable leader, and pre-vote keeps it from disrupting the cluster when it returns.

The leader is cut off. It steps down, and the other two nodes elect a new leader. Then the old leader is reconnected. In
the broken run, nodes start elections without a pre-vote, so the isolated node keeps increasing its term.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Final
from unittest.mock import patch

from quorate.consensus.raft.replica import RaftReplica
from quorate.lab.demos.api import Outcome
from quorate.lab.demos.support.cluster import ScriptedCluster, Traffic, node_name, scripted_cluster
from quorate.player.text import Text

PARTITION_S: Final = 3.0
"""How long the old leader remains isolated after the failover."""


def run(broken: bool) -> Outcome:
    without_pre_vote = patch.object(RaftReplica, "_begin_election", RaftReplica._campaign)
    with scripted_cluster() as cluster, without_pre_vote if broken else nullcontext():
        cluster.start_diagram(Text("Heartbeats tell the followers that their leader is alive."))
        cluster.shown = Traffic.HEARTBEATS
        cluster.wait(0.09)
        cluster.shown = Traffic.ELECTIONS

        cluster.trace.caption = Text("The followers cannot tell an isolated leader from a dead one.")
        cluster.isolate(0)
        isolated_s = cluster.simulation.now_s
        while cluster.testbed.cluster.leader() in (None, 0):
            cluster.wait(0.01)
        failover_ms = (cluster.simulation.now_s - isolated_s) * 1000
        leader = cluster.testbed.cluster.leader()
        assert leader is not None

        cluster.shown = Traffic.NONE  # Omit the isolated node's repeated attempts to reach the others.
        cluster.wait(PARTITION_S)
        term, isolated_term = _term(cluster, leader), _term(cluster, 0)
        cluster.trace.caption = Text("The old leader returns in term {term}.", term=isolated_term)
        cluster.reconnect(0)
        cluster.shown = Traffic.ELECTIONS
        while _term(cluster, 0) != _term(cluster, leader):
            cluster.wait(0.01)

        name, effect = node_name(leader), Text("rejoined as a follower")
        if cluster.testbed.leader_term(leader) != term:
            effect = Text("forced the healthy {node} to step down", node=name)
            explanation = Text(
                "Without pre-vote, the isolated node kept raising its term. That term has now deposed a healthy"
                " leader, so writes stop until the next election."
            )
            cluster.trace.explain(name, "violation", Text("a healthy leader was deposed"), explanation)
        cluster.shown = Traffic.NONE
        cluster.wait(0.02)  # Let the messages in flight arrive.
        return cluster.trace.outcome(
            Text(
                "After {time:.0f} ms, {node} took over in term {term}. The old leader returned in term "
                "{isolated_term} and {effect}.",
                time=failover_ms,
                node=name,
                term=term,
                isolated_term=isolated_term,
                effect=effect,
            )
        )


def _term(cluster: ScriptedCluster, node: int) -> int:
    group = cluster.testbed.cluster.group(node)
    assert group is not None
    return group.leadership.term
