"""Workload activities for locks, leader elections, semaphores and read-write locks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any, Final

from quorate.client.async_client import AsyncClient
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.errors import Compacted
from quorate.simulation.workloads.recipes.checker import FencedResource, Hold
from quorate.simulation.workloads.recipes.client import TTL_CHOICES_S, RecipeActor

TIMEOUT_CHOICES_S: Final = (None, None, 0.0, 0.3, 4.0)
GPU_COUNT: Final = 2
OBSERVE_DURATION_S: Final = 4.0


@dataclass(frozen=True, slots=True)
class LockType:
    """A lock-like recipe that the simulator tests, and the resource that it protects."""

    name: str
    """Prefix of this recipe's coverage counters."""
    resource: str
    create: Callable[..., AsyncBaseLock]
    """Creates the lock from a client and the `ttl` and `timeout` keyword arguments."""
    capacity: int = 1
    shared: bool = False


def _create_lock(client: AsyncClient, **options: Any) -> AsyncBaseLock:
    return client.lock("printer", **options)


def _create_election(client: AsyncClient, **options: Any) -> AsyncBaseLock:
    return client.election("throne", **options)


def _create_permit(client: AsyncClient, **options: Any) -> AsyncBaseLock:
    return client.semaphore("gpus", limit=GPU_COUNT, **options).permit()


def _create_read_lock(client: AsyncClient, **options: Any) -> AsyncBaseLock:
    return client.rwlock("table", **options).read()


def _create_write_lock(client: AsyncClient, **options: Any) -> AsyncBaseLock:
    return client.rwlock("table", **options).write()


LOCK_TYPES: Final = (
    LockType("lock", "printer", _create_lock),
    LockType("leadership", "throne", _create_election),
    LockType("permit", "gpus", _create_permit, capacity=GPU_COUNT),
    LockType("rwlock", "table", _create_read_lock, shared=True),
    LockType("rwlock", "table", _create_write_lock),
)


async def use_lock(actor: RecipeActor) -> None:
    """Acquire a random type of lock, hold it for a while and release it."""
    random = actor.random
    lock_type = random.choice(LOCK_TYPES)
    lock = lock_type.create(actor.client, **actor.random_ttl_and_timeout(TIMEOUT_CHOICES_S))
    if random.random() < 0.1:
        await _cancel_acquire(actor, lock)
        return
    async with lock:
        await _run_critical_section(actor, lock, lock_type)
    actor.world.coverage[f"{lock_type.name} released"] += 1


async def _cancel_acquire(actor: RecipeActor, lock: AsyncBaseLock) -> None:
    """Cancel an acquisition while it is waiting or just after it has succeeded."""
    acquire_task = asyncio.ensure_future(lock.acquire())
    await asyncio.wait([acquire_task], timeout=actor.random.uniform(0.0, 0.05))
    acquire_task.cancel()
    await asyncio.wait([acquire_task])
    if not acquire_task.cancelled() and acquire_task.exception() is None:
        await lock.release()
    actor.world.coverage["acquisitions cancelled"] += 1


async def _run_critical_section(actor: RecipeActor, lock: AsyncBaseLock, lock_type: LockType) -> None:
    random, world = actor.random, actor.world
    resource = actor.shared.resource(lock_type.resource, lock_type.capacity)
    hold = resource.record_acquisition(actor, lock, shared=lock_type.shared)
    world.coverage[f"{lock_type.name} acquired"] += 1
    for _ in range(random.randint(1, 5)):
        await _fenced_write(actor, resource, lock, hold, lock_type)
        if random.random() < 0.03:
            await world.block(random.uniform(1.0, 6.0))
            await _fenced_write(actor, resource, lock, hold, lock_type)
        # Losing the lock interrupts the `async with` block at its next `await`. If the lock is already lost, this sleep
        # must therefore not complete.
        was_held = lock.held
        await asyncio.sleep(random.choice((0.01, 0.1, 1.0)) * random.random())
        if not was_held:
            world.fail(
                "lock lost",
                f"{lock_type.resource}: the block with token {hold.token} kept running after the lock was lost",
            )


async def _fenced_write(
    actor: RecipeActor, resource: FencedResource, lock: AsyncBaseLock, hold: Hold, lock_type: LockType
) -> None:
    """Write to the external resource, and sometimes to a ledger key in a transaction that the servers fence."""
    if lock_type.capacity > 1 or lock_type.shared:
        return
    resource.write(hold)
    if actor.random.random() < 0.3:
        key = f"ledger/{lock_type.resource}"
        async with actor.client.transaction() as transaction:
            transaction.require(lock)
            transaction.put(key, hold.token)
        resource.confirmed_token = max(resource.confirmed_token, hold.token)


async def read_ledger(actor: RecipeActor) -> None:
    """Check that a ledger key never holds an older token than one that is known to have been written."""
    lock_type = actor.random.choice(LOCK_TYPES)
    min_token = actor.shared.resource(lock_type.resource, lock_type.capacity).confirmed_token
    entry = await actor.client.get(f"ledger/{lock_type.resource}")
    if min_token and (entry is None or entry.json() < min_token):
        actor.world.fail(
            "fencing", f"{lock_type.resource}: token {entry and entry.text} was written after token {min_token}"
        )


async def watch_ledger(actor: RecipeActor) -> None:
    """Watch the ledger keys, and check that their tokens never decrease."""
    last_tokens: dict[str, int] = {}
    with suppress(TimeoutError, Compacted):
        async with asyncio.timeout(OBSERVE_DURATION_S), actor.client.watch("ledger/", prefix=True) as changes:
            async for change in changes:
                token = change.entry.json() if change.entry else 0
                if token < last_tokens.get(change.key, 0):
                    actor.world.fail(
                        "fencing", f"{change.key} went backwards from {last_tokens[change.key]} to {token}"
                    )
                last_tokens[change.key] = token
                actor.world.coverage["changes watched"] += 1


async def observe_leaders(actor: RecipeActor) -> None:
    """Observe an election, and check that leaders are reported in order and at most once each."""
    world = actor.world
    min_token = actor.shared.resource("throne").newest_token
    election = actor.client.election("throne")
    with suppress(TimeoutError):
        async with asyncio.timeout(OBSERVE_DURATION_S), aclosing(election.observe()) as leaders:
            async for leader in leaders:
                if leader.token < min_token:
                    world.fail(
                        "observed leaders",
                        f"observed a leader with token {leader.token}, expected at least {min_token}",
                    )
                min_token = leader.token + 1
                world.coverage["leaders observed"] += 1


async def acquire_all_locks(actor: RecipeActor) -> None:
    """Acquire each type of lock in sequence, to check that no abandoned claim blocks it."""
    for lock_type in LOCK_TYPES:
        async with lock_type.create(actor.client, ttl=TTL_CHOICES_S[0], timeout=None) as lock:
            actor.shared.resource(lock_type.resource, lock_type.capacity).record_acquisition(
                actor, lock, shared=lock_type.shared
            )
