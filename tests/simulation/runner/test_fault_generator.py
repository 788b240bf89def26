"""Tests for generating fault injections from a seed, and for recovering from them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from dataclasses import replace

import pytest

from quorate.simulation.faults import FAULTS, FaultContext
from quorate.simulation.faults.scenarios.general import SEQUENCES
from quorate.simulation.faults.scenarios.rare_paths import BACKLOG_S
from quorate.simulation.faults.shards import SHARD_FAULTS
from quorate.simulation.harness.cluster import client_host
from quorate.simulation.runner.fault_generator import generate_injections
from quorate.simulation.runtime.disk import SYNC_LATENCY_S
from quorate.simulation.runtime.plan import Injection
from tests.support.marks import soak
from tests.support.simulation.fault_cluster import FaultHarness

CONTEXT = FaultContext(nodes=3, clients=10, begin_s=0.0, end_s=60.0, protocols=frozenset({"raft"}))
DISABLING_FAULTS = frozenset(
    {
        "crash",
        "power-loss",
        "power-loss-during-io",
        "graceful-stop",
        "pause",
        "full-disk",
        "failing-disk",
        "corruption",
        "partition-halves",
        "partition-isolation",
        "partition-one-way",
        "partition-flapping",
    }
)
"""Faults that keep one or more nodes out of every quorum. The other faults only degrade a node."""


def _plans(count: int, context: FaultContext = CONTEXT) -> list[tuple[Injection, ...]]:
    return [generate_injections(seed, context, list(FAULTS)) for seed in range(count)]


def test_injections_lie_within_the_phase() -> None:
    context = FaultContext(nodes=5, clients=3, begin_s=2.0, end_s=30.0)
    for plan in _plans(200, context):
        assert list(plan) == sorted(plan, key=lambda injection: injection.at_s)
        for injection in plan:
            assert context.begin_s <= injection.at_s
            assert injection.for_s >= 0
            assert injection.at_s + injection.for_s <= context.end_s + 1e-9, injection


def test_every_fault_and_sequence_is_generated() -> None:
    generated = Counter(injection.fault for plan in _plans(100) for injection in plan)
    assert set(generated) == set(FAULTS) - {*(fault.name for fault in SHARD_FAULTS), "rollout", "consul-agents"}
    assert min(generated.values()) >= 5
    for sequence in SEQUENCES:
        assert sequence.faults <= set(FAULTS)


def test_protocol_specific_sequences_are_generated_only_for_that_protocol() -> None:
    plans = {
        protocol: [
            generate_injections(seed, replace(CONTEXT, protocols=frozenset({protocol})), list(FAULTS))
            for seed in range(60)
        ]
        for protocol in ("raft", "zab", "paxos")
    }
    assert plans["paxos"] != plans["raft"]
    # The sequence that stops nodes with a backlog applies to every protocol, but its write burst is shorter.
    with_long_bursts = {
        name
        for name, plan in plans.items()
        if any(
            injection.fault == "write-burst" and injection.for_s > BACKLOG_S
            for generated in plan
            for injection in generated
        )
    }
    assert with_long_bursts == {"raft", "zab"}, "a Paxos log can have gaps, so it has no tail to truncate"


def test_runs_use_different_sets_of_faults() -> None:
    fault_sets = [frozenset(injection.fault for injection in plan) for plan in _plans(100)]
    assert len(set(fault_sets)) > 80
    assert sum(len(fault_set - {"hung-disk", "persistent-hung-disk"}) == 1 for fault_set in fault_sets) >= 5
    assert sum(len(fault_set) > 12 for fault_set in fault_sets) >= 5


def test_only_enabled_faults_are_generated() -> None:
    names = ["crash", "partition-halves"]
    for seed in range(50):
        assert {injection.fault for injection in generate_injections(seed, CONTEXT, names)} <= set(names)
    assert generate_injections(1, CONTEXT, []) == ()


@pytest.mark.parametrize(("nodes", "clients"), [(1, 0), (2, 1)])
def test_every_fault_works_on_tiny_clusters(nodes: int, clients: int) -> None:
    harness = FaultHarness(nodes, clients)
    for seed in range(20):
        for injection in generate_injections(seed, FaultContext(nodes, clients, 0.0, 60.0), list(FAULTS)):
            harness.world.schedule([injection], FAULTS)
    harness.simulation.run_until(5.0)
    assert not harness.violations


@pytest.mark.integration
def test_quorum_is_usually_but_not_always_available() -> None:
    step_s, steps, disabled, faulty = 0.25, 0, 0, 0
    for plan in _plans(200):
        temporary = [injection for injection in plan if injection.for_s < CONTEXT.end_s]
        for step in range(int(CONTEXT.end_s / step_s)):
            at_s = step * step_s
            active = [injection for injection in temporary if injection.at_s <= at_s < injection.at_s + injection.for_s]
            targets = [injection.target for injection in active if injection.fault in DISABLING_FAULTS]
            nodes = sum(2 if target in ("all", "majority") else not target.startswith("client") for target in targets)
            steps += 1
            disabled += nodes >= 2
            faulty += bool(active)
    assert 0.05 < disabled / steps < 0.25
    assert 0.4 < faulty / steps < 0.75


@pytest.mark.integration
def test_generation_is_independent_of_name_order_and_hash_seed() -> None:
    assert generate_injections(7, CONTEXT, list(FAULTS)) == generate_injections(7, CONTEXT, list(FAULTS)[::-1])
    code = (
        "from tests.simulation.runner.test_fault_generator import run_with_faults, _plans\n"
        "import hashlib\n"
        "print(hashlib.sha256(repr(_plans(50)).encode()).hexdigest())\n"
        "stage = run_with_faults(3, 10.0)\n"
        "print(stage.simulation.digest(), sorted(stage.world.coverage.items()))\n"
    )
    outputs = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert outputs[0] == outputs[1]
    assert len(outputs[0].splitlines()) == 2


def run_with_faults(seed: int, duration_s: float) -> FaultHarness:
    """Run three nodes and writing clients under random faults, and return the harness without healing it."""
    harness = FaultHarness(clients=4, seed=seed, spares=2)
    context = FaultContext(nodes=3, clients=4, begin_s=0.0, end_s=duration_s)
    harness.world.schedule(generate_injections(seed, context, list(FAULTS)), FAULTS)
    for client in range(4):
        harness.start_writer(client, size_bytes=200 if client else 2000, pause_s=0.1)
    harness.simulation.run_until(duration_s)
    return harness


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *soak(1)])
def test_cluster_recovers_from_random_faults(seed: int) -> None:
    harness = run_with_faults(seed, 20.0)
    assert not harness.violations
    harness.world.heal()
    for node in harness.world.hung_nodes():
        harness.world.crash(node)()
    harness.advance(12)
    assert not harness.violations
    harness.wait_for(lambda: not harness.world.operator.unsettled_reason(), within_s=40.0)
    assert harness.cluster.leader() is not None
    assert harness.writes_within(3.0) > 20


def test_heal_undoes_every_fault() -> None:
    harness = FaultHarness(clients=2)
    harness.wait_for_leader()
    for name in FAULTS:
        target = "client-1,all" if name in ("pause", "partition-client") else "0"
        amount = {"clock-skew": 0.02, "clock-jump": 5000.0, "connection-reset": 0.1, "partition-flapping": 0.3}.get(
            name, 0.3
        )
        # Other tests cover the faults that `heal` does not undo.
        if name not in ("corruption", "persistent-slow-disk", "persistent-hung-disk"):
            harness.inject(name, target, amount)
    harness.advance(1.0)
    covered = set(harness.world.coverage)
    assert {"crash", "power-loss", "pause", "delay", "packet-loss", "full-disk", "failing-disk", "slow-disk"} <= covered
    harness.world.heal()
    harness.advance(0.0)
    network = harness.simulation.network
    for quality in network.links.values():
        assert (quality.cuts, quality.loss, quality.delay_factor) == (0, 0.0, 1.0)
    assert network.partial_read_rate == 0.0
    assert harness.message_faults.rates is None
    for disk in harness.cluster.disks.values():
        assert disk.capacity_bytes is None and disk.ops_until_power_loss is None
        assert disk.sync_s == SYNC_LATENCY_S and not disk.failing_syncs
    assert harness.world.running_nodes() == [0, 1, 2]
    for machine in harness.simulation.machines.values():
        assert machine.paused_until_s <= harness.simulation.now_s
        assert machine.wall_offset_ms == 0
        local_s = machine.local_s()
        now_s = harness.simulation.now_s
        assert machine.to_true_s(local_s + 1.0) == pytest.approx(now_s + 1.0)
    resets = network.connections_reset
    harness.advance(3)
    assert network.connections_reset == resets
    assert harness.cut_links() == set()
    assert client_host(0) in harness.simulation.machines
    assert not harness.violations


def test_no_fault_starts_after_heal() -> None:
    harness = FaultHarness()
    harness.wait_for_leader()
    now_s = harness.simulation.now_s
    harness.world.schedule([Injection("crash", now_s + 1.0, 1.0, "all")], FAULTS)
    harness.world.heal()
    harness.advance(1.5)
    assert harness.world.running_nodes() == [0, 1, 2]
