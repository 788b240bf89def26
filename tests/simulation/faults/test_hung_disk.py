"""Tests how simulated nodes react to a disk that hangs, and that the fault's check can fail."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from quorate.consensus.registry import PROTOCOLS
from quorate.node.admin.health import readyz
from quorate.node.membership.peer_links import PeerLinks
from quorate.node.monitoring.stall_detector import StallDetector
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.runtime.plan import Injection, RunResult
from tests.support.simulation.fault_cluster import FaultHarness

pytestmark = pytest.mark.integration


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
    monkeypatch.setattr(PeerLinks, "disconnect_all", lambda self: None)
    harness = start(is_idle=True)
    harness.inject("hung-disk", "majority")
    harness.advance(12)
    assert [violation.check for violation in harness.violations] == ["hung disk"]


def run_with_persistent_hang(protocol: str, target: str, slow_s: float) -> RunResult:
    plan = generate_plan(1, PlanOptions(protocol, clients=3, operations_per_s=15, duration_s=5, faults=()))
    return run(replace(plan, injections=(Injection("persistent-hung-disk", 3.0, 2.0, target, slow_s),)))


@pytest.mark.parametrize("slow_s", [0.0, 1.0], ids=["inline", "threaded"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_all_clients_make_progress_while_the_leader_hangs_forever(protocol: str, slow_s: float) -> None:
    result = run_with_persistent_hang(protocol, "leader", slow_s)
    assert (result.violation, result.coverage["served without hung nodes"]) == (None, 1)


def test_progress_is_not_required_while_a_majority_hangs_forever() -> None:
    result = run_with_persistent_hang("raft", "majority", 1.0)
    assert (result.violation, result.coverage["served without hung nodes"]) == (None, 0)


@pytest.mark.parametrize("slow_s", [0.0, 1.0], ids=["inline", "threaded"])
def test_only_a_restart_ends_a_persistent_hang(slow_s: float) -> None:
    harness = start()
    cluster, follower = harness.cluster, harness.follower()
    harness.inject("persistent-hung-disk", str(follower), slow_s, for_s=1)
    harness.advance(2)
    harness.world.heal()
    index = cluster.applied_index(follower)
    harness.advance(30)
    assert cluster.applied_index(follower) == index and harness.writes_within(1)
    harness.world.crash(follower)()
    harness.wait_for(lambda: cluster.applied_index(follower) > index)
    assert not harness.violations


def test_liveness_check_fails_if_clients_stay_on_a_node_that_hangs_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StallDetector, "is_disk_hung", lambda self: False)
    violation = run_with_persistent_hang("raft", "follower", 1.0).violation
    assert violation is not None and "without the hung nodes" in str(violation)
