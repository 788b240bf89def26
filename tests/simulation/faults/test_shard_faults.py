"""Tests simulated runs with several shards, and the invariants that span them."""

from __future__ import annotations

import re
from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest

from quorate.services.common.shard_map import ShardMap
from quorate.services.objects.store.commands import Attempt, Command, Commit, Decide, Forget, Prepare, Resolve
from quorate.services.objects.store.ownership import SlotState
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.services.objects.store.store import ObjectsStore
from quorate.simulation.faults.shards import SHARD_FAULTS, ZONE_ISOLATION, ZONE_POWER_LOSS, ZONE_SURVIVED_KEY
from quorate.simulation.invariants.shards import (
    RECOVERIES_KEY,
    SHARDS_RECOVERED_KEY,
    ShardInvariants,
    find_leftover,
)
from quorate.simulation.runner.run import PlanOptions, generate_plan, run
from quorate.simulation.runtime.plan import Injection, Plan, find_plan_error
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.objects import restores
from tests.support.marks import soak
from tests.support.simulation.seeds import run_seed

ATTEMPT = Attempt(b"id", 0, 1)
PREPARE = 1, Prepare(ATTEMPT, Commit(()))
COMMIT = 0, Commit((), attempt=ATTEMPT, participants=(1,))
ABORT = 0, Decide(ATTEMPT)
APPLY, DISCARD = (1, Resolve(ATTEMPT.id, True)), (1, Resolve(ATTEMPT.id, False))
FORGET = 0, Forget((ATTEMPT.id,))


def observe(steps: list[tuple[int, Command]], stores: list[ObjectsStore]) -> tuple[list[str], Counter[str]]:
    """Report (shard, command) pairs as applied, and return the failed checks and the coverage."""
    violations: list[Violation] = []
    coverage = Counter[str]()
    invariants = ShardInvariants(coverage, violations.append)
    for count, (shard, command) in enumerate(steps, 1):
        result = Aborted(AbortReason.ATTEMPT_ABORTED) if isinstance(command, Decide) else 1
        invariants.on_applied(0, stores[shard], count, [msgspec.msgpack.encode(command)], [result])
    return [violation.check for violation in violations], coverage


@pytest.mark.parametrize(
    ("steps", "recoveries"), [([PREPARE, COMMIT, APPLY, FORGET, ABORT, DISCARD], 0), ([PREPARE, ABORT, DISCARD], 1)]
)
def test_correct_attempt_passes(steps: list[tuple[int, Command]], recoveries: int) -> None:
    checks, coverage = observe(steps, [ObjectsStore(0), ObjectsStore(1)])
    assert (checks, coverage[RECOVERIES_KEY]) == ([], recoveries)


@pytest.mark.parametrize(
    "steps",
    [
        [COMMIT],
        [PREPARE, APPLY],
        [PREPARE, ABORT, COMMIT],
        [PREPARE, COMMIT, ABORT],
        [PREPARE, COMMIT, DISCARD],
        [PREPARE, COMMIT, FORGET],
        [PREPARE, COMMIT, APPLY, PREPARE],
    ],
)
def test_disagreement_about_attempt_is_reported(steps: list[tuple[int, Command]]) -> None:
    assert observe(steps, [ObjectsStore(0), ObjectsStore(1)])[0] == ["atomic commitment"]


def test_slot_with_two_owners_is_reported() -> None:
    stores = [ObjectsStore(0), ObjectsStore(1)]
    stores[1].ownership.set_state(5, 6, SlotState.OWNED)
    assert observe([PREPARE, COMMIT], stores)[0] == ["slot ownership"]


def test_rows_in_foreign_slots_are_leftovers() -> None:
    store, shard_map = ObjectsStore(1), ShardMap({0: 1, 1: 100})
    assert find_leftover(store, shard_map) == ""
    store.objects.put(b"cell\0a", 1, b"")
    assert "has not purged an object" in find_leftover(store, shard_map)


def test_shard_faults_are_generated_only_with_shards() -> None:
    def generated(shards: int) -> set[str]:
        plans = [generate_plan(seed, PlanOptions(service="objects", nodes=5, shards=shards)) for seed in range(10)]
        return {injection.fault for plan in plans for injection in plan.injections}

    assert generated(3) - generated(1) == {fault.name for fault in SHARD_FAULTS}


def test_only_objects_can_be_sharded() -> None:
    assert "only the objects service" in find_plan_error(Plan(seed=0, shards=2))


@pytest.mark.integration
def test_transactions_commit_while_slots_move() -> None:
    injections = (Injection("reshard", 1.0, 2.0, "", 0.5),)
    plan = Plan(seed=1, service="objects", shards=2, operations_per_s=40, duration_s=3, injections=injections)
    result = run(plan)
    assert result.violation is None
    assert result.coverage["cross-shard commits"] and result.coverage["slot moves"]


@pytest.mark.integration
def test_second_restore_that_adds_a_constant_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restores, "BumpToClock", lambda now_ms: 1_000_000_000)
    injections = (Injection("backup", 1.0, 0.5, "", 0.2),)
    result = run(Plan(seed=2, service="objects", shards=2, operations_per_s=10, duration_s=2, injections=injections))
    assert "failed the check of fencing tokens" in str(result.violation)


@pytest.mark.integration
@pytest.mark.parametrize("loses_objects", [False, True])
def test_backups_are_restored_and_checked(loses_objects: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    prepare_restore = ObjectsStore.prepare_restore

    def lose_objects(store: ObjectsStore, revision_bump: int) -> None:
        prepare_restore(store, revision_bump)
        for key in store.objects.keys(b"", None, 3):
            store.objects.delete(key)

    if loses_objects:
        monkeypatch.setattr(ObjectsStore, "prepare_restore", lose_objects)
    injections = (Injection("backup", 2.0, 1.0, "", 0.2),)
    result = run(Plan(seed=2, service="objects", shards=2, operations_per_s=100, duration_s=3, injections=injections))
    assert result.coverage[restores.RESTORED_KEY]
    if loses_objects:
        assert re.search("failed the check of (atomicity|responses)", str(result.violation))
    else:
        assert result.violation is None


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
def test_shards_are_recovered_and_checked(protocol: str) -> None:
    injections = (Injection("shard-recovery", 3.0, 4.0, "", 1.0),)
    options = PlanOptions(
        protocol, "objects", nodes=5, clients=3, operations_per_s=10, duration_s=7, faults=(), shards=2
    )
    result = run(msgspec.structs.replace(generate_plan(1, options), injections=injections, core_nodes=5))
    assert result.violation is None
    assert result.coverage[SHARDS_RECOVERED_KEY]


@pytest.mark.integration
@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
@pytest.mark.parametrize(("nodes", "shards", "clients"), [(3, 2, 3), *soak((4, 3, 10))])
def test_sharded_run_is_deterministic_and_passes_under_all_faults(
    protocol: str, nodes: int, shards: int, clients: int
) -> None:
    options = PlanOptions(
        protocol, "objects", nodes=nodes, clients=clients, operations_per_s=4 * clients, duration_s=8, shards=shards
    )
    first, second = run_seed(0, options), run_seed(0, options)
    assert first.violation is None
    assert first.plan.injections and first.coverage["cross-shard commits"]
    assert first.digest == second.digest


@pytest.mark.integration
@pytest.mark.parametrize("kind", [ZONE_POWER_LOSS, pytest.param(ZONE_ISOLATION, marks=pytest.mark.soak)])
def test_cluster_with_data_nodes_survives_loss_of_zone(kind: float) -> None:
    loss = Injection("zone-loss", 5.0, 2.5, amount=kind)
    plan = Plan(
        seed=1, service="objects", nodes=10, shards=3, clients=2, operations_per_s=10, duration_s=8, injections=(loss,)
    )
    result = run(plan)
    assert (find_plan_error(plan), result.violation) == ("", None)
    assert (result.coverage["power losses"] >= 3) == (kind == ZONE_POWER_LOSS)
    assert result.coverage[ZONE_SURVIVED_KEY] == 1


@pytest.mark.parametrize(("kept_count", "expected"), [(5, []), (4, ["shard recovery"])])
def test_recovery_must_keep_the_commands_that_a_survivor_has_applied(kept_count: int, expected: list[str]) -> None:
    violations: list[Violation] = []
    invariants = ShardInvariants(Counter(), violations.append)
    invariants.replicas[0][1] = SimpleNamespace(applied_count=5)
    invariants.holders = lambda shard: (1,)
    invariants.before_epoch(ObjectsStore(0), kept_count, first_index=100)
    assert [violation.check for violation in violations] == expected
