"""Tests that machine, disk and clock faults take effect, end on time and are distinguished from real failures."""

from __future__ import annotations

import pytest

from quorate.simulation.faults import FAULTS
from quorate.simulation.faults.disks import corruptible_bits
from quorate.simulation.harness.cluster import client_host, node_host
from quorate.simulation.runtime.disk import SYNC_LATENCY_S
from quorate.simulation.runtime.plan import Injection
from quorate.storage.wal.errors import CorruptWalError
from quorate.storage.wal.recovery import read_wal_contents
from quorate.storage.wal.segments import segment_path
from tests.support.marks import soak
from tests.support.simulation.fault_cluster import FaultHarness

pytestmark = pytest.mark.integration


def test_crashed_node_is_down_for_the_fault_duration() -> None:
    harness = FaultHarness()
    leader = harness.wait_for_leader()
    harness.inject("crash", "leader", for_s=2.0)
    assert harness.world.running_nodes() == [node for node in range(3) if node != leader]
    harness.advance(1.99)
    assert not harness.cluster.is_up(leader)
    harness.advance(0.02)
    assert harness.cluster.is_up(leader)
    assert (harness.count("crash"), harness.count("crashes"), harness.count("restarts")) == (1, 1, 1)
    assert harness.count("power losses") == 0


def test_cluster_recovers_after_all_nodes_crash() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(2)
    harness.inject("crash", "all", for_s=0.5)
    assert harness.world.running_nodes() == []
    harness.advance(0.51)
    assert harness.world.running_nodes() == [0, 1, 2]
    harness.wait_for_leader()
    harness.advance(3)
    assert harness.writes_within(1.0) > 5
    assert not harness.violations


def test_node_restarts_only_after_all_its_faults_end() -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    harness.inject("crash", "1", for_s=3.0)
    harness.inject("power-loss", "1,2", for_s=1.0)
    harness.advance(1.5)
    assert harness.world.running_nodes() == [0, 2]
    assert harness.count("crashes") == 2
    harness.advance(1.6)
    assert harness.world.running_nodes() == [0, 1, 2]


def test_power_loss_affects_unsynced_writes_of_crashed_process() -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    disk = harness.cluster.disks[1]
    harness.inject("crash", "1", for_s=3.0)
    file = disk.open("note", create=True)
    file.write_at(0, b"written and not synced")
    harness.inject("power-loss", "1", for_s=1.0)
    assert disk.unsynced_changes() == 0
    assert (harness.count("power losses"), harness.count("torn writes")) == (1, 1)
    harness.advance(2)
    assert not harness.cluster.is_up(1)


def test_power_loss_during_io() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(1)
    harness.inject("power-loss-during-io", "0", 5.0, for_s=2.0)
    assert harness.cluster.is_up(0)
    harness.wait_for(lambda: not harness.cluster.is_up(0), within_s=1)
    assert harness.count("power-loss-during-io") == harness.count("crashes") == harness.count("power losses") == 1
    harness.wait_for(lambda: harness.cluster.is_up(0), within_s=2)
    harness.advance(2)
    assert harness.cluster.disks[0].ops_until_power_loss is None
    assert not harness.violations


def test_pending_power_loss_is_cancelled_when_fault_ends() -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    harness.inject("power-loss-during-io", "0", 1e9, for_s=1.0)
    harness.advance(1.01)
    assert harness.cluster.disks[0].ops_until_power_loss is None
    assert harness.count("power-loss-during-io") == 0


def test_graceful_stop_leaves_no_unsynced_writes() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(2)
    follower = harness.follower()
    harness.inject("graceful-stop", str(follower), for_s=3.0)
    harness.wait_for(lambda: not harness.cluster.is_up(follower), within_s=2)
    # After a graceful stop, a power loss cannot lose any data.
    assert harness.cluster.disks[follower].unsynced_changes() == 0
    assert harness.count("crashes") == 0
    harness.wait_for(lambda: harness.cluster.is_up(follower), within_s=3)
    assert harness.count("restarts") == 1
    assert not harness.violations


def test_paused_leader_is_idle_and_steps_down_on_resume() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(2)
    old_leader = harness.wait_for_leader()
    harness.inject("pause", "leader", for_s=3.0)
    machine = harness.cluster.machine(old_leader)
    busy_until_s = machine.busy_until_s
    harness.advance(2.9)
    assert machine.busy_until_s == busy_until_s
    assert harness.cluster.nodes[old_leader].status().role == "leader"
    harness.advance(1)
    assert harness.cluster.nodes[old_leader].status().role == "follower"
    assert not harness.violations


def test_client_stays_paused_until_last_pause_ends() -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    harness.start_writer(1)
    harness.advance(1)
    harness.inject("pause", "client-1", for_s=2.0)
    harness.inject("pause", "client-1", for_s=1.0)
    assert harness.writes_within(1.9) == 0
    harness.advance(0.2)
    assert harness.writes_within(1.0) > 5


def test_slow_disk_raises_sync_latency_temporarily() -> None:
    harness = FaultHarness()
    disk = harness.cluster.disks[2]
    harness.inject("slow-disk", "2", 0.2, for_s=1.0)
    harness.inject("slow-disk", "2", 0.01, for_s=2.0)
    assert disk.sample_sync_s() >= 0.05
    harness.advance(1.01)
    assert 0.0025 <= disk.sample_sync_s() <= 0.01
    harness.advance(1)
    assert disk.sync_s == SYNC_LATENCY_S


def test_full_disk_blocks_writes_without_stopping_nodes() -> None:
    harness = FaultHarness()
    harness.start_writer(0, size_bytes=2000, pause_s=0.01)
    harness.advance(2)
    harness.inject("full-disk", "all", 0.0, for_s=8.0)
    harness.advance(5)
    assert harness.writes_within(2.0) == 0
    assert harness.world.running_nodes() == [0, 1, 2]
    harness.advance(3.5)
    assert harness.cluster.disks[0].capacity_bytes is None
    assert harness.writes_within(2.0) > 20
    assert not harness.violations


def test_node_with_failing_disk_exits_and_is_restarted() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(2)
    leader = harness.wait_for_leader()
    harness.inject("failing-disk", str(leader), for_s=1.0)
    harness.wait_for(lambda: not harness.cluster.is_up(leader), within_s=1)
    harness.wait_for(lambda: leader in harness.cluster.nodes and leader not in harness.cluster.starting, within_s=5)
    harness.advance(3)
    assert harness.world.running_nodes() == [0, 1, 2]
    assert harness.count("restarts") >= 1
    assert not harness.violations


def test_unexplained_node_failure_is_a_violation() -> None:
    harness = FaultHarness()
    follower = harness.follower()
    harness.cluster.nodes[follower]._runtime.fail(OSError("nothing is wrong with the disk"))
    harness.advance(0.1)
    assert [violation.check for violation in harness.violations] == ["node failed"]


def test_running_node_failing_on_full_disk_is_a_violation() -> None:
    harness = FaultHarness()
    follower = harness.follower()
    harness.inject("full-disk", str(follower))
    harness.cluster.nodes[follower]._runtime.fail(OSError("no space left"))
    harness.advance(0.1)
    assert [violation.check for violation in harness.violations] == ["node failed"]


def test_failed_sync_does_not_excuse_failure_after_restart() -> None:
    harness = FaultHarness()
    follower = harness.follower()
    harness.inject("failing-disk", str(follower), for_s=0.0)
    harness.inject("crash", str(follower), for_s=1.0)
    harness.advance(3)
    harness.cluster.nodes[follower]._runtime.fail(OSError("the disk is sound again"))
    harness.advance(0.1)
    assert [violation.check for violation in harness.violations] == ["node failed"]


def test_corrupt_node_quarantines_data_dir_and_is_resynced() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(3)
    harness.inject("crash", "1", for_s=1.0)
    harness.world.corrupt(1, segment_path("log", 1), 8 * 70)
    assert not harness.world.operator.can_lose_data(0) and not harness.world.operator.can_lose_data(2)
    harness.advance(2)
    assert harness.count("directories quarantined") == 1
    harness.wait_for(lambda: harness.world.operator.can_lose_data(0))
    assert harness.observer.coverage()["resyncs"] == 2
    harness.world.heal()
    harness.wait_for(lambda: not harness.world.operator.unsettled_reason())
    assert harness.world.running_nodes() == [0, 1, 2]
    assert harness.writes_within(1.0) > 5
    assert not harness.violations


def test_corruption_not_injected_by_a_fault_is_a_violation() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(3)
    harness.inject("crash", "1", for_s=1.0)
    harness.cluster.disks[1].flip_bit(segment_path("log", 1), 8 * 70)
    harness.advance(2)
    assert [violation.check for violation in harness.violations][:1] == ["node failed"]
    assert "crc" in harness.violations[0].text.lower() or "segment" in harness.violations[0].text


@pytest.mark.parametrize("fault", ["corruption", "wipe"])
def test_data_loss_faults_leave_a_quorum_intact(fault: str) -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(2)
    harness.inject(fault, "1", 8.0 if fault == "corruption" else 1.0, for_s=0.5)
    harness.inject(fault, "2", 8.0 if fault == "corruption" else 1.0, for_s=0.5)
    harness.inject(fault, "all", 8.0 if fault == "corruption" else 1.0, for_s=0.5)
    # A node that has already lost its data may lose it again.
    assert harness.count(fault) == 2 and set(harness.world.operator.corrupted) <= {1}
    assert harness.cluster.is_up(0) and harness.cluster.is_up(2)
    harness.advance(5)
    assert harness.world.running_nodes() == [0, 1, 2]
    assert not harness.violations


def test_every_corruptible_wal_bit_is_detected_or_harmless() -> None:
    """As `corruptible_bits` guarantees, reading the WAL returns the same data or raises an error."""
    harness = FaultHarness()
    harness.start_writer(0, size_bytes=500)
    harness.advance(6)
    harness.inject("power-loss", "1")
    disk = harness.cluster.disks[1]
    intact = read_wal_contents(disk, "log").groups
    detected = 0
    bits_by_path = {path: bits for path, bits in corruptible_bits(disk).items() if path.startswith("log/")}
    assert bits_by_path
    for path, bits in bits_by_path.items():
        for bit in range(0, bits, max(1, bits // 40)):
            disk.flip_bit(path, bit)
            try:
                assert read_wal_contents(disk, "log").groups == intact
            except CorruptWalError:
                detected += 1
            disk.flip_bit(path, bit)
    assert detected > 20


def test_only_restartable_clients_are_crashed() -> None:
    harness = FaultHarness()
    host = client_host(1)
    first = harness.simulation.machines[host]
    harness.inject("crash", "client-1", for_s=1.0)
    assert first.alive and not harness.count("clients crashed")
    first.restart = lambda: harness.simulation.boot(host)
    harness.inject("clock-skew", "client-1", 0.02, for_s=10.0)
    harness.inject("crash", "client-1", for_s=1.0)
    assert not first.alive and harness.count("clients crashed") == 1
    harness.advance(1.5)
    second = harness.simulation.machines[host]
    before_s = second.local_s()
    harness.advance(1.0)
    assert 1e-5 < abs(second.local_s() - before_s - 1) <= 0.02


def test_clock_skew_differs_per_node_and_survives_restart() -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    harness.inject("clock-skew", "all", 0.02, for_s=10.0)
    harness.inject("crash", "0", for_s=1.0)
    harness.advance(2)
    machines = [harness.cluster.machine(node) for node in range(3)]

    def rates() -> list[float]:
        before_s = [machine.local_s() for machine in machines]
        harness.advance(1.0)
        return [machine.local_s() - before for machine, before in zip(machines, before_s, strict=True)]

    skewed = rates()
    assert len(set(skewed)) == 3
    assert all(0.98 <= rate <= 1.02 and abs(rate - 1) > 1e-5 for rate in skewed)
    harness.advance(8)
    assert rates() == pytest.approx([1.0, 1.0, 1.0], abs=1e-6)


def test_clock_jump_moves_wall_clock_but_not_monotonic_clock() -> None:
    harness = FaultHarness()
    machine = harness.cluster.machine(0)
    wall_ms, local_s = machine.wall_ms(), machine.local_s()
    harness.inject("clock-jump", "0", -60_000.0, for_s=1.0)
    assert machine.wall_ms() - wall_ms == -60_000
    assert machine.local_s() == pytest.approx(local_s)
    harness.advance(1.01)
    assert 1000 <= machine.wall_ms() - wall_ms < 1100


def test_snapshot_fault_triggers_snapshots() -> None:
    harness = FaultHarness()
    harness.start_writer(0)
    harness.advance(2)
    harness.inject("snapshot", "all", for_s=0.0)
    harness.advance(0.5)
    assert harness.count("snapshot") == 3
    for node in range(3):
        assert harness.cluster.nodes[node].status().groups[0].snapshot_index > 0


@pytest.mark.parametrize("nodes", [3, *soak(5)])
def test_leader_churn_deposes_leaders_but_keeps_a_majority(nodes: int) -> None:
    harness = FaultHarness(nodes)
    harness.wait_for_leader()
    harness.start_writer(0)
    before = harness.observer.coverage()["elections"]
    harness.inject("leader-churn", amount=0.05, for_s=6.0)
    network = harness.simulation.network
    min_working = nodes
    for _ in range(600):
        harness.advance(0.01)
        up = harness.world.running_nodes()
        cuts = {
            node: sum(network.link(node_host(node), node_host(other)).cuts for other in range(nodes) if other != node)
            for node in up
        }
        working = [node for node in up if cuts[node] < nodes - 1]
        min_working = min(min_working, len(working))
    assert min_working == nodes // 2 + 1
    assert harness.observer.coverage()["elections"] >= before + 5
    assert harness.count("leader-churn") >= 5
    harness.advance(3)
    assert harness.world.running_nodes() == list(range(nodes))
    assert not any(quality.cuts for quality in network.links.values())
    assert harness.writes_within(2.0) > 20
    assert not harness.violations


def test_fault_targets_resolve_to_nodes_and_clients() -> None:
    harness = FaultHarness(nodes=5)
    leader = harness.wait_for_leader()

    def resolve(target: str) -> list[int]:
        return harness.world.target_nodes(Injection("crash", 1.0, 1.0, target))

    assert resolve("leader") == [leader]
    assert resolve("all") == [0, 1, 2, 3, 4]
    assert resolve("3,0") == [0, 3]
    assert resolve("client-3,leader") == [leader]
    assert resolve("follower") != [leader] and len(resolve("follower")) == 1
    assert leader in resolve("majority") and len(resolve("majority")) == 3
    injection = Injection("pause", 1.0, 1.0, "client-3,leader")
    assert harness.world.target_clients(injection) == [client_host(3)]
    harness.inject("crash", "all")
    assert resolve("leader") == resolve("leader")
    assert len(resolve("leader")) == 1


def test_every_fault_has_name_and_description() -> None:
    for name, fault in FAULTS.items():
        assert fault.name == name == name.lower()
        assert fault.description and "\n" not in fault.description
    assert node_host(0) != client_host(0)
