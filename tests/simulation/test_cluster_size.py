"""Runs the smallest case of the benchmark for cluster sizes. Its counts are deterministic."""

from __future__ import annotations

import gc
import runpy

import pytest

from quorate.simulation.runtime.gc_control import isolated_run
from tests.support.paths import ROOT


@pytest.mark.integration
def test_unrelated_nodes_stay_alive_with_few_periodic_messages() -> None:
    benchmark = runpy.run_path(str(ROOT / "bench" / "cluster_size.py"))
    with isolated_run():
        cluster = benchmark["start_cluster"](12)
        simulation, last = cluster.simulation, cluster.nodes[11]
        counts = benchmark["observe"](cluster, 1.0).by_type
        assert counts["NodeHeartbeat"] < 2 * 10.5 * 12, "11 peers at the full rate would exceed this"
        assert max(counts["AppliedIndexes"], counts["ShardReport"]) < 2 * 10.5 * 2
        assert all(len(node.shard_operations.health().live) == 12 for node in cluster.nodes.values())

        peer = min(last.peer_status.unrelated_peers())
        cluster.machine(peer).pause()
        simulation.run_until(simulation.now_s + 2.6)
        assert peer not in last.shard_operations.health().live
        for host in [*simulation.machines]:
            simulation.kill(host)
        del cluster, simulation, last
        gc.collect()
