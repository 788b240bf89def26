"""Watches cells while other clients write them, and checks that a watch neither goes backwards nor goes stale."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from quorate.client.objects.watch import AsyncObjectWatch
from quorate.errors import QuorateError, Unavailable, VersionMismatch
from quorate.objects.model.reflection import object_type_of
from quorate.services.objects.routing.watches import POLL_TIMEOUT_S, READ_TIMEOUT_S
from quorate.simulation.harness.workload import Client, ClientWorld
from quorate.simulation.workloads.objects.checker import CELL
from quorate.simulation.workloads.objects.client import get_history
from quorate.simulation.workloads.objects.fixtures import CellBase
from quorate.simulation.workloads.objects.transport import RETRY_DELAY_S, connect

TIMEOUT_S: Final = 2.0
WAIT_S: Final = 1.0
FAILOVER_S: Final = 10.0
"""The time within which the client notices a silent node, and either finds another or reports an outage."""
MAX_STALE_WAITS: Final = (2 * (POLL_TIMEOUT_S + READ_TIMEOUT_S) + FAILOVER_S) / WAIT_S
"""A write may just miss one poll and one read. The check counts waits and not time, because clients get paused."""
RECONNECT_PROBABILITY: Final = 0.03
WATCHING_CLIENTS: Final = 3


async def run_with_watch(client: Client, cells: Sequence[str], world: ClientWorld) -> None:
    """Run a client. The first few also keep a watch open."""
    if world.number < WATCHING_CLIENTS:
        await asyncio.gather(client(world), _keep_watching(cells, world))
    else:
        await client(world)


async def _keep_watching(cells: Sequence[str], world: ClientWorld) -> None:
    cell_type = get_history(world).migrated_cell
    while not world.stopping:
        key = world.random.choice(cells)
        async with connect(world, timeout=TIMEOUT_S) as objects, objects.watch(cell_type(), key) as watch:
            try:
                await _check_watch(watch, key, world)
            except Unavailable:
                world.coverage["watches interrupted"] += 1
            except QuorateError as error:
                if not (isinstance(error, VersionMismatch) and object_type_of(cell_type()).version > 1):
                    world.fail("watch", f"the watch of {key} ended with a final error: {error}")
        await asyncio.sleep(RETRY_DELAY_S)


async def _check_watch(watch: AsyncObjectWatch[CellBase], key: str, world: ClientWorld) -> None:
    """Follow one watch. It ends voluntarily only when it has the newest version that any client has observed."""
    history, started_s = get_history(world), world.now_s()
    lineage = history.lineage(key, started_s)
    # This includes the versions of earlier watches, which usually had other nodes.
    version = history.latest_observed_version(lineage, started_s)
    revision, stale_waits = -1, 0
    while True:
        cell = None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WAIT_S):
                cell = await anext(watch)
        if history.losses.is_affected_after(CELL, key, started_s):
            return
        if cell is not None:
            new = cell.size, cell.revision
            if new[0] < version or new[1] <= revision:
                world.fail("watch order", f"(version, revision) of {key} went from {version, revision} to {new}")
                return
            (version, revision), stale_waits = new, 0
            history.record_versions(world.now_s(), {lineage: version})
            world.coverage["watched states"] += 1
        if version < (latest := history.latest_observed_version(lineage, world.now_s())):
            stale_waits += cell is None and revision >= 0
            if stale_waits > MAX_STALE_WAITS:
                world.fail("stale watch", f"the watch of {key} stays at version {version} instead of {latest}")
                return
        elif (world.stopping and cell is None) or world.random.random() < RECONNECT_PROBABILITY:
            return
