"""Watches cells while other clients write them, and checks that a watch neither goes backwards nor goes stale."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from quorate.errors import OutcomeUnknown, Refused
from quorate.lab.simulation.harness.state_machine_client import StateMachineClient
from quorate.lab.simulation.harness.workload import Client, ClientWorld
from quorate.lab.simulation.workloads.objects.checker import CELL
from quorate.lab.simulation.workloads.objects.client import RETRY_DELAY_S, get_history
from quorate.lab.simulation.workloads.objects.fixtures import LOG_FIELD
from quorate.lab.simulation.workloads.objects.frontend import HEARTBEAT_S, WATCH, Reply, Request
from quorate.services.objects.routing.watches import POLL_TIMEOUT_S, READ_TIMEOUT_S

MAX_STALE_HEARTBEATS: Final = 2 * (POLL_TIMEOUT_S + READ_TIMEOUT_S) / HEARTBEAT_S
"""A write may just miss one poll and one read. The check counts heartbeats and not time, because nodes get paused."""
RECONNECT_PROBABILITY: Final = 0.03
WATCHING_CLIENTS: Final = 3


async def run_with_watch(client: Client, cells: Sequence[str], world: ClientWorld) -> None:
    """Run a client. The first few also keep a watch open."""
    if world.number < WATCHING_CLIENTS:
        await asyncio.gather(client(world), _keep_watching(cells, world))
    else:
        await client(world)


async def _keep_watching(cells: Sequence[str], world: ClientWorld) -> None:
    while not world.stopping:
        async with StateMachineClient(world.servers, world.random, READ_TIMEOUT_S + HEARTBEAT_S) as client:
            with contextlib.suppress(Refused, OutcomeUnknown):
                await _check_stream(client, world.random.choice(cells), world)
        await asyncio.sleep(RETRY_DELAY_S)


async def _check_stream(client: StateMachineClient, key: str, world: ClientWorld) -> None:
    """Follow one stream. It ends voluntarily only when it has the newest version that any client has observed."""
    history, started_s = get_history(world), world.now_s()
    lineage = history.lineage(key, started_s)
    # This includes the versions of earlier streams, so the check also covers a watch that resumes on another node.
    version = history.latest_observed_version(lineage, started_s)
    revision, stale_heartbeats = -1, 0
    while True:
        request = Request(WATCH, b"", key, again=revision >= 0)
        reply = msgspec.msgpack.decode(await client.call(msgspec.msgpack.encode(request)), type=Reply)
        if reply.problem is not None:
            if reply.problem.code != "unavailable":
                world.fail("watch", f"the watch of {key} ended with a final error: {reply.problem.message}")
            world.coverage["watches interrupted"] += 1
            return
        if history.losses.is_affected_after(CELL, key, started_s):
            return
        if reply.result:
            fields = msgspec.json.decode(reply.result)
            new = next(len(fields[name]) for name in fields if name.startswith(LOG_FIELD)), reply.revision
            if new[0] < version or new[1] <= revision:
                world.fail("watch order", f"(version, revision) of {key} went from {version, revision} to {new}")
                return
            (version, revision), stale_heartbeats = new, 0
            history.record_versions(world.now_s(), {lineage: version})
            world.coverage["watched states"] += 1
        if version < (latest := history.latest_observed_version(lineage, world.now_s())):
            stale_heartbeats += not reply.result
            if stale_heartbeats > MAX_STALE_HEARTBEATS:
                world.fail("stale watch", f"the watch of {key} stays at version {version} instead of {latest}")
                return
        elif (world.stopping and not reply.result) or world.random.random() < RECONNECT_PROBABILITY:
            return
