"""Runs the recipes workload's clients and final checks, and connects them to the simulator's campaigns."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from quorate.client.async_client import AsyncClient
from quorate.errors import LockLost, OutcomeUnknown, Refused
from quorate.simulation.harness.workload import ClientWorld, Scenario, Workload
from quorate.simulation.workloads.key_probes import probe_etcd
from quorate.simulation.workloads.recipes import (
    barriers,
    config_discovery,
    counters,
    locks,
    maintenance,
    queues,
    schedules,
)
from quorate.simulation.workloads.recipes.client import CALL_TIMEOUT_S, Activity, RecipeActor, SharedState

INSPECTION_CALL_TIMEOUT_S: Final = 15.0
"""The final inspection must not time out. A node whose disk stays slow can take several seconds to serve a read."""
POLL_INTERVAL_S: Final = 0.1
LEASE_EXPIRY_TIMEOUT_S: Final = 20.0
"""Longer than any lease. The recipes' default TTL is 10 s."""


ACTIVITIES: Final[tuple[Activity, ...]] = (
    *(locks.use_lock,) * 6,
    locks.read_ledger,
    locks.watch_ledger,
    locks.observe_leaders,
    maintenance.revoke_session,
    maintenance.compact,
    maintenance.force_release_lock,
    queues.enqueue_job,
    queues.enqueue_batch,
    queues.enqueue_duplicates,
    queues.take_in_order,
    *(queues.process_job,) * 4,
    *(counters.increment_counter, counters.hit_limiter) * 2,
    counters.transfer,
    schedules.take_scheduled_run,
    schedules.change_schedule_or_clock,
    barriers.close_and_open_barrier,
    barriers.wait_at_barrier,
    barriers.use_double_barrier,
    barriers.use_double_barrier,
    config_discovery.update_config,
    config_discovery.read_config,
    config_discovery.race_config_updates,
    config_discovery.store_invalid_setting,
    config_discovery.register_service,
    config_discovery.put_leased_key,
)
REQUIRED_COVERAGE: Final = (
    "lock acquired",
    "leadership acquired",
    "permit acquired",
    "rwlock acquired",
    "locks lost",
    "acquisitions cancelled",
    "sessions evicted",
    "compactions",
    "locks released by an operator",
    "scheduled runs completed",
    "fenced writes accepted",
    "fenced writes rejected",
    "leaders observed",
    "changes watched",
    "barriers passed",
    "double barrier rounds completed",
    "jobs enqueued",
    "job batches enqueued",
    "jobs deduplicated",
    "jobs done",
    "jobs taken in order",
    "jobs failed",
    "dead letters",
    "counter increments",
    "hits accepted",
    "hits rejected",
    "config updates",
    "services deregistered",
    "transaction conflicts",
    "clients crashed",
    "unknown outcomes",
)


async def run_client(shared: SharedState, world: ClientWorld) -> None:
    """Run activities on a series of `AsyncClient` instances until the workload stops."""
    while world.number not in shared.finished_clients:
        async with _create_client(world) as client:
            actor = RecipeActor(shared, world, client)
            await actor.run(ACTIVITIES)
            if world.stopping:
                await _check_liveness(actor)
                shared.finished_clients[world.number] = None
                # Keep this client open until all have finished. Closing its session would remove any leaked claim and
                # hide the bug.
                while len(shared.finished_clients) < shared.client_count:
                    world.progress()
                    await asyncio.sleep(POLL_INTERVAL_S)


def _create_client(world: ClientWorld, timeout_s: float = CALL_TIMEOUT_S) -> AsyncClient:
    return AsyncClient(world.servers, random=world.random, wall_clock=world.wall_clock, timeout=timeout_s)


async def _check_liveness(actor: RecipeActor) -> None:
    """Check that every lock can be acquired and every cached view converges, now that the faults have ended."""
    while True:
        try:
            await locks.acquire_all_locks(actor)
            await config_discovery.check_views_converge(actor)
        except Refused, OutcomeUnknown, LockLost:
            await asyncio.sleep(POLL_INTERVAL_S)
        else:
            return


async def check_final_state(shared: SharedState, world: ClientWorld) -> None:
    """Check that no leased keys outlive the clients, then check the final state of the queue and the counter."""
    async with _create_client(world, INSPECTION_CALL_TIMEOUT_S) as client:
        deadline_s = world.now_s() + LEASE_EXPIRY_TIMEOUT_S
        while leased_keys := [entry.key async for entry in client.scan() if entry.lease]:
            if world.now_s() > deadline_s:
                world.fail(
                    "leaked keys",
                    f"these leased keys still exist after all clients have stopped: {', '.join(leased_keys)}",
                )
                return
            await asyncio.sleep(POLL_INTERVAL_S)
        await queues.drain_and_check(shared.history(queues.JobObservations), world, client)
        shared.is_queue_checked = True
        await counters.check_counter(shared.history(counters.CounterHistory), world, client)


def _count_inspected(shared: SharedState) -> int:
    """Count the steps of the final inspection, which together take minutes on the slowest disks.

    Its start, each distinct job and the end of the queue's check count. A job that is delivered forever counts once.
    """
    if len(shared.finished_clients) < shared.client_count:
        return 0
    return 1 + len(shared.history(queues.JobObservations).completing) + shared.is_queue_checked


def create_scenario(workload: Workload) -> Scenario:
    """Return a scenario that tests `quorate.AsyncClient` and its recipes against nodes that serve the etcd API."""
    plan = workload.plan
    shared = SharedState(pause_s=plan.clients / plan.operations_per_s, client_count=len(workload.client_numbers))
    return Scenario(
        partial(run_client, shared),
        partial(check_final_state, shared),
        probe=probe_etcd,
        count_finished_work=partial(_count_inspected, shared),
    )
