"""Tests of the liveness phase, and of the availability that it checks. Several mutants name these tests."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import msgspec
import pytest

from quorate.client.async_client import AsyncClient
from quorate.node.config.config import PlacementConfig
from quorate.node.leaders.policy import FORGET_MS
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.probe import Probe
from quorate.simulation.harness.workload import ClientWorld, Scenario
from quorate.simulation.liveness.outages import LONG_OUTAGE_PERIOD, OUTAGE_KINDS, OutageFaults, generate_outages
from quorate.simulation.liveness.readiness import CatchUpChecker
from quorate.simulation.runner.campaign import CampaignTotals, Summary, run_and_summarize
from quorate.simulation.runner.report import command_for_seed, totals_to_json
from quorate.simulation.runner.run import run
from quorate.simulation.runner.shrink import ShrinkProgress, shrink
from quorate.simulation.runtime.plan import Injection, Outage, OutageKind, Plan, RunResult, find_plan_error
from quorate.simulation.runtime.violation import Violation
from quorate.simulation.workloads.registry import SERVICES

QUIET = Plan(seed=0, service="etcd", clients=1, operations_per_s=10, duration_s=1, zones=3)


def test_a_campaign_has_every_kind_and_outlasts_the_timeouts() -> None:
    outages = [outage for seed in range(LONG_OUTAGE_PERIOD) for outage in generate_outages(seed)]
    assert {outage.kind for outage in outages} == set(OUTAGE_KINDS)
    longest_s = max(outage.for_s for outage in outages)
    assert longest_s > max(PlacementConfig().rebuild_delay_s, FORGET_MS / 1000)
    plan = Plan(seed=0, outages=tuple(outages))
    assert not find_plan_error(plan)
    assert msgspec.json.decode(msgspec.json.encode(plan), type=Plan) == plan


def test_invalid_outages_are_rejected() -> None:
    assert "outages[0].for_s" in find_plan_error(Plan(seed=0, outages=(Outage("isolation", -1),)))
    assert "core_faults_s" in find_plan_error(Plan(seed=0, outages=(Outage("isolation", 1, core_faults_s=99),)))
    assert "round_trip_ms" in find_plan_error(Plan(seed=0, round_trip_ms=0))


def test_reports_name_the_longest_stall_and_the_option() -> None:
    totals = CampaignTotals()
    for seed, stall_s in enumerate([1.0, 2.5, 2.0]):
        totals.add(Summary(Plan(seed=seed), longest_stall_s=stall_s, longest_stall="reads"))
    report = totals_to_json(totals, 1.0)
    assert (report["longest_stall_s"], report["longest_stall"]) == (2.5, "seed 1, reads")
    assert command_for_seed(Plan(seed=0, liveness=False), ()).endswith(" --no-liveness")


def stall_in_isolation(plan: Plan, *, record: bool = False) -> RunResult:
    is_stalled = any(outage.kind == "isolation" for outage in plan.outages)
    return RunResult(plan, Violation("stall", "") if is_stalled else None, violated_at_s=100)


@pytest.mark.integration
def test_shrinking_keeps_only_the_outage_that_stalls() -> None:
    outages = Outage("slow-links", 25), Outage("isolation", 25, core_faults_s=4)
    plan = Plan(seed=0, injections=(Injection("crash", 1, 1, "all"),), outages=outages, round_trip_ms=80)
    progress = ShrinkProgress(run_and_summarize(stall_in_isolation, plan), 50)
    shrink(progress, stall_in_isolation, 1)
    shrunk = progress.smallest.plan
    assert (shrunk.injections, shrunk.outages, shrunk.round_trip_ms) == ((), (Outage("isolation", 25),), 1)


@pytest.mark.integration
@pytest.mark.parametrize(("pauses_s", "check"), [((30, 30), None), ((1, 50), "liveness")])
def test_time_limit_of_finish_restarts_after_finished_work(pauses_s: tuple[int, ...], check: str | None) -> None:
    finished: list[int] = []

    async def finish(world: ClientWorld) -> None:
        for pause_s in pauses_s:
            await asyncio.sleep(pause_s)
            finished.append(pause_s)

    scenario = Scenario(lambda world: asyncio.sleep(0), finish, count_finished_work=lambda: len(finished))
    result = run(QUIET, service=replace(SERVICES["etcd"], create_scenario=lambda workload: scenario))
    assert (result.violation and result.violation.check) == check


@pytest.mark.integration
def test_a_client_that_stays_with_a_silent_node_is_reported() -> None:
    async def read_from(probe: Probe, server: str) -> None:
        async with AsyncClient(server, random=probe.random) as client:
            await probe.repeat("reads", lambda: client.get("key"), extra_s=5)

    async def read_from_each(probe: Probe) -> None:
        await asyncio.gather(*(read_from(probe, server) for server in probe.next_servers()))

    scenario = Scenario(lambda world: asyncio.sleep(0), probe=read_from_each)
    service = replace(SERVICES["etcd"], create_scenario=lambda workload: scenario)
    # The outage is shorter than the allowed stall, so the phase has to prolong it.
    result = run(msgspec.structs.replace(QUIET, outages=(Outage("silent-nodes", 7),)), service=service)
    assert result.violation is not None and result.violation.check == "stall"
    assert "reads of etcd-" in result.longest_stall


@pytest.mark.integration
@pytest.mark.parametrize(
    ("service", "kind", "nodes", "shards", "round_trip_ms"),
    [
        ("etcd", "silent-zone", 5, 1, 80),
        ("zookeeper", "one-way-partition", 3, 1, 1),
        ("consul", "silent-nodes", 3, 1, 1),
        ("objects", "broken-link", 3, 3, 1),
    ],
)
def test_the_core_serves(service: str, kind: OutageKind, nodes: int, shards: int, round_trip_ms: int) -> None:
    plan = msgspec.structs.replace(
        QUIET, service=service, nodes=nodes, shards=shards, round_trip_ms=round_trip_ms, outages=(Outage(kind, 18),)
    )
    result = run(plan)
    assert result.violation is None
    assert result.coverage[f"{kind} outages"] == 1
    assert result.longest_stall


@pytest.mark.integration
def test_the_core_includes_a_replica_that_was_rebuilt_before_the_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    class RebuildOutsideCore(OutageFaults):
        """Crashes a shard's voter. Another voter and the only target for the rebuild are outside the core."""

        def _choose_faulty(self) -> list[int]:
            first, second = (set(self._world.operator.voters(group)) for group in self._world.shards.groups().values())
            self.crashed, healthy = min(first - second), min(first & second)
            return [node for node in self._members if node not in (self.crashed, healthy)]

        def disturb_core(self) -> list[Undo]:
            return [self._world.crash(self.crashed)]

        def start(self) -> None:
            super().start()
            voters = self._world.operator.voters(self._world.shards.groups()[0])
            assert self.crashed not in voters
            assert len(set(voters).intersection(self.core)) == 2

    monkeypatch.setattr("quorate.simulation.harness.cluster.REBUILD_DELAYS_S", (1,))
    monkeypatch.setattr("quorate.simulation.harness.cluster.ZONE_COUNTS", (0,))
    monkeypatch.setattr("quorate.simulation.liveness.phase.OutageFaults", RebuildOutsideCore)
    outage = Outage("isolation", 5, core_faults_s=4)
    result = run(msgspec.structs.replace(QUIET, service="objects", nodes=4, shards=2, outages=(outage,)))
    assert result.violation is None
    assert result.coverage["isolation outages"] == 1


@pytest.mark.integration
def test_a_node_that_is_ready_before_catching_up_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = msgspec.structs.replace(QUIET, outages=(Outage("slow-restart", 14, "follower"),))
    result = run(plan)
    assert result.violation is None and result.coverage["catch-ups checked"]
    monkeypatch.setattr("quorate.simulation.liveness.readiness.readyz", lambda status: (True, {"reasons": []}))
    violation = run(plan).violation
    assert violation is not None and violation.check == "readiness"


def test_a_replica_that_has_returned_as_a_learner_need_not_have_caught_up() -> None:
    world = Mock()
    group = world.cluster.group.return_value
    group.applied_index, group.replica.configuration().voters = 0, (0, 1, 2)
    group.describe().role = "learner"
    CatchUpChecker(world)._check(node=1, group_id=100, index=5)
    group.describe().role = "follower"
    with pytest.raises(Violation, match="ready at index 0"):
        CatchUpChecker(world)._check(node=1, group_id=100, index=5)
