"""The liveness phase's calls to strongly consistent objects, on every shard and across all of them.

Each kind of call has a client of its own, so that it cannot rely on another call to detect a silent node.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import count
from typing import Final

from quorate.client.objects.client import AsyncObjects
from quorate.errors import Unavailable
from quorate.objects.protocol.slots import key_slot
from quorate.simulation.harness.probe import SHORT_DEADLINE_S, Probe
from quorate.simulation.harness.world import World
from quorate.simulation.workloads.objects.fixtures import Cell, touch_all
from quorate.simulation.workloads.objects.releases import migrated_cell
from quorate.simulation.workloads.objects.transport import SimulatedObjects

SECOND_REQUEST_S: Final = 2.0
"""The additional stall of a call that makes two requests in sequence."""
TRANSACTION_EXTRA_S: Final = 6.0
"""A transaction takes several rounds, and may wait for a leader to move and for the locks of its previous attempt."""
MAX_TRANSACTION_SHARDS: Final = 4


def key_per_shard(world: World, prefix: str) -> list[str]:
    """Return a key with this prefix on each shard."""
    if (shard_map := world.shards.shard_map()) is None:
        return [prefix]
    return [
        next(key for number in count() if shard_map.owner(key_slot(key := f"{prefix}-{number}")) == shard)
        for shard in shard_map.groups
    ]


def _connect(probe: Probe) -> AsyncObjects:
    return SimulatedObjects(probe.next_servers(), probe.random, wall_clock=probe.wall_clock)


async def repeat_on_each_shard(
    world: World,
    probe: Probe,
    name: str,
    operation: Callable[[AsyncObjects, Sequence[str]], Awaitable[object]],
    *,
    deadline_s: float | None = None,
    extra_s: float = 0.0,
) -> None:
    """Like `Probe.repeat`, but pass a client and a key on each shard. After a success, another key comes first."""
    keys = deque(key_per_shard(world, f"{probe.name} {name}"))

    async def call() -> None:
        await operation(objects, [*keys])
        keys.rotate()

    async with _connect(probe) as objects:
        await probe.repeat(name, call, deadline_s=deadline_s, extra_s=extra_s)


async def probe_objects(world: World, probe: Probe) -> None:
    async def read(objects: AsyncObjects, keys: Sequence[str]) -> None:
        await objects.get(migrated_cell(world.cluster), keys[0])

    async def write(objects: AsyncObjects, keys: Sequence[str]) -> None:
        await objects.call(Cell.touch, keys[0], "")

    async def write_and_read(objects: AsyncObjects, keys: Sequence[str]) -> None:
        version = await objects.call(Cell.touch, keys[0], "")
        if (cell := await objects.get(migrated_cell(world.cluster), keys[0], consistency="session")).size < version:
            probe.fail("session read", f"a read of {keys[0]} returned version {cell.size}, expected at least {version}")

    async def read_with_new_client(_: AsyncObjects, keys: Sequence[str]) -> None:
        async with _connect(probe) as objects:
            await read(objects, keys)

    async def run_transaction(objects: AsyncObjects, keys: Sequence[str]) -> None:
        await objects.run(touch_all, "", [], [*keys[:MAX_TRANSACTION_SHARDS]], 1)

    await asyncio.gather(
        repeat_on_each_shard(world, probe, "reads", read),
        repeat_on_each_shard(world, probe, "short reads", read, deadline_s=SHORT_DEADLINE_S),
        repeat_on_each_shard(world, probe, "writes", write),
        repeat_on_each_shard(world, probe, "session reads", write_and_read, extra_s=SECOND_REQUEST_S),
        repeat_on_each_shard(world, probe, "new clients", read_with_new_client, extra_s=SECOND_REQUEST_S),
        repeat_on_each_shard(world, probe, "transactions", run_transaction, extra_s=TRANSACTION_EXTRA_S),
        _watch(world, probe, probe.random.choice(key_per_shard(world, f"{probe.name} watches"))),
    )


async def _watch(world: World, probe: Probe, key: str) -> None:
    """Write a cell and wait for its state. The watch is replaced only after the client has reported an outage."""
    versions = asyncio.Queue[int]()

    async def receive() -> None:
        while True:
            with suppress(Unavailable):
                async for cell in watcher.watch(migrated_cell(world.cluster), key):
                    versions.put_nowait(cell.size)

    async def write_and_wait() -> None:
        version = await writer.call(Cell.touch, key, "")
        while await versions.get() < version:
            pass

    async with _connect(probe) as watcher, _connect(probe) as writer, asyncio.TaskGroup() as tasks:
        receiver = tasks.create_task(receive())
        await probe.repeat("watches", write_and_wait, extra_s=SECOND_REQUEST_S)
        receiver.cancel()
