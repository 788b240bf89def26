"""What one holds for a while: locks, leaderships, permits, and either side of a read-write lock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Any, Final

from quorate.client.async_client import AsyncClient
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.errors import Compacted
from quorate.simulation.workloads.recipes.checker import Hold, Resource
from quorate.simulation.workloads.recipes.client import TTLS_S, Player

TIMEOUTS_S: Final = (None, None, 0.0, 0.3, 4.0)
GPUS: Final = 2
OBSERVED_S: Final = 4.0


@dataclass(frozen=True, slots=True)
class Kind:
    """Something to hold, and what it protects."""

    resource: str
    make: Callable[..., AsyncBaseLock]
    """From a client, `ttl` and `timeout`."""
    capacity: int = 1
    shared: bool = False


def _printer(client: AsyncClient, **limits: Any) -> AsyncBaseLock:
    return client.lock("printer", **limits)


def _throne(client: AsyncClient, **limits: Any) -> AsyncBaseLock:
    return client.election("throne", **limits)


def _gpu(client: AsyncClient, **limits: Any) -> AsyncBaseLock:
    return client.semaphore("gpus", limit=GPUS, **limits).permit()


def _reading(client: AsyncClient, **limits: Any) -> AsyncBaseLock:
    return client.rwlock("table", **limits).read()


def _writing(client: AsyncClient, **limits: Any) -> AsyncBaseLock:
    return client.rwlock("table", **limits).write()


KINDS: Final = (
    Kind("printer", _printer),
    Kind("throne", _throne),
    Kind("gpus", _gpu, capacity=GPUS),
    Kind("table", _reading, shared=True),
    Kind("table", _writing),
)


async def hold(player: Player) -> None:
    """Wait for something, hold it for a while, and give it back."""
    random = player.random
    kind = random.choice(KINDS)
    holding = kind.make(player.client, **player.limits(TIMEOUTS_S))
    if random.random() < 0.1:
        await _give_up(player, holding)
        return
    async with holding:
        await _use(player, holding, kind)
    player.world.coverage[f"{kind.resource} released"] += 1


async def _give_up(player: Player, holding: AsyncBaseLock) -> None:
    """Be cancelled while waiting for it, or just after."""
    acquiring = asyncio.ensure_future(holding.acquire())
    await asyncio.wait([acquiring], timeout=player.random.uniform(0.0, 0.05))
    acquiring.cancel()
    await asyncio.wait([acquiring])
    if not acquiring.cancelled() and acquiring.exception() is None:
        await holding.release()
    player.world.coverage["holds given up"] += 1


async def _use(player: Player, holding: AsyncBaseLock, kind: Kind) -> None:
    random, world = player.random, player.world
    resource = player.arena.resource(kind.resource, kind.capacity)
    held = resource.acquired(player, holding, shared=kind.shared)
    world.coverage[f"{kind.resource} held"] += 1
    for _ in range(random.randint(1, 5)):
        await _write(player, resource, holding, held, kind)
        if random.random() < 0.03:
            await world.block(random.uniform(1.0, 6.0))
            await _write(player, resource, holding, held, kind)
        # Only what waits for something can be ended by a loss.
        was_held = holding.held
        await asyncio.sleep(random.choice((0.01, 0.1, 1.0)) * random.random())
        if not was_held:
            world.fail("lock lost", f"{kind.resource}: the block of token {held.token} goes on behind its loss")


async def _write(player: Player, resource: Resource, holding: AsyncBaseLock, held: Hold, kind: Kind) -> None:
    """To something outside of the cluster, and to a key in it, whose fence are the servers."""
    if kind.capacity > 1 or kind.shared:
        return
    resource.write(held)
    if player.random.random() < 0.3:
        key = f"ledger/{kind.resource}"
        async with player.client.transaction() as changes:
            changes.require(holding)
            changes.put(key, held.token)
        resource.noted = max(resource.noted, held.token)


async def read_ledger(player: Player) -> None:
    """What holders have written never goes back."""
    kind = player.random.choice(KINDS)
    least = player.arena.resource(kind.resource, kind.capacity).noted
    entry = await player.client.get(f"ledger/{kind.resource}")
    if least and (entry is None or entry.json() < least):
        player.world.fail("fencing", f"{kind.resource}: {entry and entry.text} was written behind {least}")


async def watch_ledger(player: Player) -> None:
    """As a watch tells it, neither."""
    newest: dict[str, int] = {}
    with suppress(TimeoutError, Compacted):
        async with asyncio.timeout(OBSERVED_S), player.client.watch("ledger/", prefix=True) as changes:
            async for change in changes:
                token = change.entry.json() if change.entry else 0
                if token < newest.get(change.key, 0):
                    player.world.fail("fencing", f"{change.key} goes from {newest[change.key]} back to {token}")
                newest[change.key] = token
                player.world.coverage["changes watched"] += 1


async def observe(player: Player) -> None:
    """See the leaders come, each once and in order."""
    world = player.world
    newest = player.arena.resource("throne").newest_token
    election = player.client.election("throne")
    with suppress(TimeoutError):
        async with asyncio.timeout(OBSERVED_S), aclosing(election.observe()) as leaders:
            async for leader in leaders:
                if leader.token < newest:
                    world.fail("observed leaders", f"token {leader.token} is shown behind {newest}")
                newest = leader.token + 1
                world.coverage["leaders observed"] += 1


async def take_in_turn(player: Player) -> None:
    """Nobody who has left may stand in the way of others."""
    for kind in KINDS:
        async with kind.make(player.client, ttl=TTLS_S[0], timeout=None) as holding:
            player.arena.resource(kind.resource, kind.capacity).acquired(player, holding, shared=kind.shared)
