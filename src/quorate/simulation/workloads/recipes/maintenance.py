"""What people do to a cluster while programs use it."""

from __future__ import annotations

import asyncio

from quorate.client.async_client import AsyncClient
from quorate.client.etcd.errors import EtcdClientError
from quorate.simulation.workloads.recipes.client import CALL_LIMIT_S, TTLS_S, Player
from quorate.simulation.workloads.recipes.locks import KINDS, TIMEOUTS_S
from quorate.wire.etcd.messages import CompactionRequest, LeaseRevokeRequest, RangeRequest


async def compact(player: Player) -> None:
    """Forget the past: whoever watches and is not up to date must look again."""
    await _compact(player, player.client)


async def _compact(player: Player, client: AsyncClient) -> None:
    etcd = client._core.etcd
    now = (await etcd.range(RangeRequest(key=b"quorate"))).header.revision
    try:
        await etcd.compact(CompactionRequest(revision=now))
        player.world.coverage["compactions"] += 1
    except EtcdClientError:
        player.world.coverage["compactions refused"] += 1


async def unlock(player: Player) -> None:
    """An operator deletes the key of something that this program holds, and the program must be notified.

    Half of the time the program is disconnected meanwhile, and the operator compacts the deletion away.
    """
    world, kind = player.world, player.random.choice(KINDS)
    holding, lost = kind.make(player.client, **player.limits(TIMEOUTS_S)), asyncio.Event()
    holding.on_lost(lost.set)
    token = await holding.acquire()
    etcd, is_disconnected = player.client._core.etcd, player.random.random() < 0.5
    try:
        async with AsyncClient(world.servers, random=world.random, timeout=CALL_LIMIT_S) as operator:
            if is_disconnected:
                etcd.suspend()
            try:
                is_released = await kind.make(operator).force_release(token)
                if is_disconnected:
                    await _compact(player, operator)
            finally:
                etcd.resume()
        if is_released:
            await lost.wait()  # a missed notification shows as a client that never finishes
            world.coverage["locks released by an operator"] += 1
    finally:
        await holding.end_block(failed=True)


async def evict(player: Player) -> None:
    """An operator ends this program's session.  Others may have what it held a moment before it hears of that."""
    core = player.client._core
    session = await core.sessions.live(player.random.choice(TTLS_S))
    ended = asyncio.Event()
    session.on_end(ended.set)
    player.evictions += 1
    try:
        await core.etcd.lease_revoke(LeaseRevokeRequest(ID=session.lease))
        await ended.wait()
        player.world.coverage["sessions evicted"] += 1
    except EtcdClientError:
        # It may yet be ended, at any time.
        await session.close()
    finally:
        player.evictions -= 1
