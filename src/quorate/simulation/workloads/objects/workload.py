"""Runs the objects service in simulator campaigns, with observed stores, simulated workers and required coverage."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.worker_api import Worker
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.service import make_service
from quorate.services.sharded import ShardedService
from quorate.simulation.harness.release_operator import COVERAGE_KEYS, HANDED_OVER_KEY, INDEX_KEYS
from quorate.simulation.harness.shard_operator import resume_activities
from quorate.simulation.harness.workload import Scenario, SimulatedService, Workload
from quorate.simulation.invariants.shards import OVERLAPS_KEY, RECOVERIES_KEY
from quorate.simulation.invariants.state_hash import StateHashChecker
from quorate.simulation.runtime.loop import SimulatedLoop
from quorate.simulation.tracing.labels import describe_http
from quorate.simulation.workloads.objects.checker import ObjectsHistory
from quorate.simulation.workloads.objects.client import HISTORY_KEY, WorkloadClient, check_final_state, run_client
from quorate.simulation.workloads.objects.observed_store import ObservedStore, stored_arguments
from quorate.simulation.workloads.objects.probes import probe_objects
from quorate.simulation.workloads.objects.releases import load_release, migrated_cell
from quorate.simulation.workloads.objects.restores import find_restore_violations
from quorate.simulation.workloads.objects.sharded_client import ShardedClient
from quorate.simulation.workloads.objects.watches import run_with_watch
from quorate.simulation.workloads.objects.worker_process import ProcessBehavior, simulated_worker
from quorate.simulation.workloads.objects.workflows.checker import WORKFLOW_COVERAGE
from quorate.simulation.workloads.objects.workflows.fixtures import serve_post

PROCESS_BEHAVIOR: Final = ProcessBehavior(max_step_s=0.002, restart_probability=0.002)
CODE_LOSING_FAULTS: Final = (
    "remove-member",
    "replace-member",
    "wipe",
    "corruption",
    "crash-during-reconfig",
    "shard-recovery",
)
"""The faults after which the only node that ran a new release may no longer count as a member."""


def make_observed_objects(
    node: NodeId, checker: StateHashChecker, load_code: Callable[[tuple[str, ...]], UserCode] = load_release
) -> ShardedService:
    """Return the objects frontend and store, with the production worker in simulated processes."""
    behavior = replace(PROCESS_BEHAVIOR, on_report=lambda attempt: checker.on_report(attempt))

    def create_worker() -> Worker:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SimulatedLoop)
        return simulated_worker(load_code(loop.machine.release), behavior, serve_post)

    service = make_service(create_worker, HttpListener)
    return replace(service, create_store=lambda shard: ObservedStore(checker, node, shard))


def _create_scenario(workload: Workload) -> Scenario:
    plan = workload.plan
    client_type = ShardedClient if plan.shards > 1 else WorkloadClient
    history = workload.shared[HISTORY_KEY] = ObjectsHistory()
    history.workflows.coverage = workload.coverage
    workload.checker.on_report = history.workflows.on_attempt
    if (world := workload.world) is not None:
        history.workflows.advance_clocks = world.shards.synchronize_clocks
        history.workflows.resume_activities = partial(resume_activities, world.cluster, Random(f"{plan.seed}/resume"))
        history.workflows.stored_arguments = partial(stored_arguments, world.cluster)
        history.losses = world.shards.invariants.losses
        history.served_release = lambda: world.cluster.served_release
        history.migrated_cell = partial(migrated_cell, world.cluster)
        loss_times_s = [injection.at_s for injection in plan.injections if injection.fault in CODE_LOSING_FAULTS]
        history.may_lose_code = lambda: any(at_s <= world.simulation.now_s for at_s in loss_times_s)
    client = partial(run_client, client_type, plan.clients / plan.operations_per_s)
    client = partial(run_with_watch, client, client_type.cells)
    check_restores = partial(find_restore_violations, workload, client_type.cells, make_observed_objects)
    probe = None if world is None else partial(probe_objects, world)
    return Scenario(client, partial(check_final_state, client_type.cells), find_violations=check_restores, probe=probe)


OBJECTS: Final = SimulatedService(
    "objects",
    make_observed_objects,
    describe_http,
    _create_scenario,
    required_coverage=(
        *WORKFLOW_COVERAGE,
        "calls completed",
        "transactions completed",
        "application errors",
        "requests retried",
        "unknown outcomes",
        "strong reads",
        "bounded reads",
        "session reads",
        "eventual reads",
        "problem too_old",
        "problem conflict",
        "problem version_mismatch",
        "watched states",
        "watches interrupted",
        "requests batched",
        "deletion requests completed",
        "journal writes",
        "journal revisions",
        "journal timers fired",
        "dead letters retried",
        "tasks cancelled",
        "request ids replaced",
        *COVERAGE_KEYS.values(),
        HANDED_OVER_KEY,
        "queries",
        "queries refused during a backfill",
        *INDEX_KEYS,
    ),
    sharded_coverage=(
        RECOVERIES_KEY,
        "in-doubt transactions committed",
        "slot moves",
        OVERLAPS_KEY,
        "commands for moved slots",
        "cross-shard commits",
        "lock conflicts",
        "shards dropped",
        "listings",
        "responses discarded",
        "opaque ids",
        "late commits",
        "backup",
    ),
)
