"""Checks that real nodes move a leadership away from a broken link, and then leave it in place."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.node.leaders.policy import SHORT_PAUSE_MS
from tests.support.e2e.cluster import eventually, pause
from tests.support.e2e.preload import BLOCKED_PORT, build_library
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


def test_leadership_moves_once_to_the_node_that_reaches_all_others(make_cluster: MakeCluster, tmp_path: Path) -> None:
    """The leader keeps its quorum, so only a transfer can move it. The long timeout tolerates a busy machine."""
    cluster = make_cluster(settings={"timing": {"election_timeout_ms": 2_000}}).start()
    leader, (bridge, cut_off) = cluster.leader(), cluster.followers()
    cut_off.kill()
    cut_off.variables = {
        "LD_PRELOAD": str(build_library(tmp_path, BLOCKED_PORT)),
        "BLOCKED_PORT": str(leader.config.listen.peer.port),
    }
    cluster.start_node(cut_off)

    line = leader.wait_for_log(f"(zookeeper): transferred leadership to node {bridge.node}")
    assert "a link of this node is broken" in line

    def leaderships() -> list[tuple[int, int]]:
        groups = [group for node in cluster.nodes for group in node.require_status().raw["groups"]]
        return [(group["leader"], group["term"]) for group in groups]

    eventually(lambda: {node for node, _ in leaderships()} == {bridge.node}, "all groups follow the bridge")
    settled = leaderships()
    cluster.client().create("/written", b"")
    pause(2 * SHORT_PAUSE_MS / 1000)
    cluster.wait_ready()
    assert leaderships() == settled
