"""Tests how simulated nodes react to a disk that hangs, and that the fault's check can fail."""

from __future__ import annotations

import pytest

from quorate.node.admin.health import readyz
from quorate.node.membership.peer_status import PeerTracker
from tests.support.simulation.fault_cluster import FaultHarness


def start(nodes: int = 3, *, is_idle: bool = False) -> FaultHarness:
    harness = FaultHarness(nodes)
    harness.wait_for_leader()
    if not is_idle:
        harness.start_writer(0, pause_s=0.1)
    harness.advance(2)
    return harness


def ready_nodes(harness: FaultHarness) -> list[int]:
    return [number for number, node in sorted(harness.cluster.nodes.items()) if readyz(node.status())[0]]


@pytest.mark.parametrize("slow_s", [0.0, 1.0], ids=["inline", "threaded"])
@pytest.mark.parametrize("target", ["leader", "follower", "majority"])
def test_cluster_serves_unless_a_majority_hangs_and_then_recovers(target: str, slow_s: float) -> None:
    harness = start()
    harness.inject("hung-disk", target, slow_s, for_s=20)
    harness.advance(13)
    assert harness.count("hung disks checked") == 1
    assert bool(harness.writes_within(5)) == (target != "majority")
    harness.advance(2.1)
    harness.wait_for(lambda: ready_nodes(harness) == [0, 1, 2] and harness.writes_within(0.5))
    assert not harness.violations


@pytest.mark.parametrize("nodes", [1, 3])
def test_idle_leader_notices_its_hung_disk(nodes: int) -> None:
    harness = start(nodes, is_idle=True)
    leader = harness.wait_for_leader()
    harness.inject("hung-disk", "leader")
    harness.advance(9)
    assert ready_nodes(harness) == [node for node in range(nodes) if node != leader]
    harness.world.heal()
    harness.wait_for(lambda: len(ready_nodes(harness)) == nodes)
    assert not harness.violations


def test_cluster_forms_after_a_disk_has_hung_during_a_handshake() -> None:
    harness = FaultHarness()
    harness.inject("crash", "0,2", for_s=3)
    harness.advance(2.9)
    harness.inject("hung-disk", "1", for_s=12)
    harness.advance(13)
    harness.wait_for_leader()


def test_slow_disk_is_not_hung() -> None:
    harness = start()
    follower = harness.follower()
    harness.inject("slow-disk", str(follower), 4.0)
    for _ in range(30):
        harness.advance(0.5)
        assert not harness.cluster.nodes[follower].status().disk_hung


def test_healing_restarts_a_node_that_is_blocked_on_its_disk() -> None:
    harness = start()
    harness.inject("hung-disk", "all")
    harness.advance(1)
    harness.world.heal()
    harness.wait_for(lambda: harness.writes_within(0.5))


def test_check_fails_if_hung_nodes_stay_connected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PeerTracker, "disconnect_all", lambda self: None)
    harness = start(is_idle=True)
    harness.inject("hung-disk", "majority")
    harness.advance(12)
    assert [violation.check for violation in harness.violations] == ["hung disk"]
