"""Workload activities that simulate an operator who compacts history, force-releases locks and revokes sessions."""

from __future__ import annotations

import asyncio

from quorate.client.async_client import AsyncClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest, LeaseRevokeRequest, RangeRequest
from quorate.simulation.workloads.recipes.client import CALL_TIMEOUT_S, TTL_CHOICES_S, RecipeActor
from quorate.simulation.workloads.recipes.locks import LOCK_TYPES, TIMEOUT_CHOICES_S


async def compact(actor: RecipeActor) -> None:
    """Compact the whole history, which forces watchers that are behind to read the current state again."""
    await _compact(actor, actor.client)


async def _compact(actor: RecipeActor, client: AsyncClient) -> None:
    etcd = client._context.etcd
    revision = (await etcd.range(RangeRequest(key=b"quorate"))).header.revision
    try:
        await etcd.compact(CompactionRequest(revision=revision))
        actor.world.coverage["compactions"] += 1
    except EtcdClientError:
        actor.world.coverage["compactions failed"] += 1


async def force_release_lock(actor: RecipeActor) -> None:
    """Force-release a lock that this client holds, and check that the client is notified.

    Half of the time, the client is disconnected while this happens, and the operator also compacts the deletion.
    """
    world, lock_type = actor.world, actor.random.choice(LOCK_TYPES)
    lock, lost = lock_type.create(actor.client, **actor.random_ttl_and_timeout(TIMEOUT_CHOICES_S)), asyncio.Event()
    lock.on_lost(lost.set)
    token = await lock.acquire()
    etcd, is_disconnected = actor.client._context.etcd, actor.random.random() < 0.5
    try:
        async with AsyncClient(world.servers, random=world.random, timeout=CALL_TIMEOUT_S) as operator:
            if is_disconnected:
                etcd.suspend()
            try:
                is_released = await lock_type.create(operator).force_release(token)
                if is_disconnected:
                    await _compact(actor, operator)
            finally:
                etcd.resume()
        if is_released:
            await lost.wait()  # a missed notification shows up as a client that never finishes
            world.coverage["locks released by an operator"] += 1
    finally:
        await lock._end_block(failed=True)


async def revoke_session(actor: RecipeActor) -> None:
    """Revoke this client's session as an operator would. Other clients may acquire its locks before it is notified."""
    context = actor.client._context
    session = await context.sessions.get_shared(actor.random.choice(TTL_CHOICES_S))
    ended = asyncio.Event()
    session.on_end(ended.set)
    actor.evictions_in_progress += 1
    try:
        await context.etcd.lease_revoke(LeaseRevokeRequest(ID=session.lease))
        await ended.wait()
        actor.world.coverage["sessions evicted"] += 1
    except EtcdClientError:
        # The revocation may still take effect at any time.
        await session.close()
    finally:
        actor.evictions_in_progress -= 1
