"""Workload activities for the znodes that the server deletes automatically: ephemeral znodes and containers."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from quorate.checking.zookeeper.records import NO_NODE, Call
from quorate.simulation.workloads.zookeeper.client import (
    CONTAINER_PATHS,
    EPHEMERALS_DIR,
    SHARED_DIR,
    TrackedEphemeral,
    WorkloadClient,
)
from quorate.simulation.workloads.zookeeper.session import RecordedSession

MAX_EPHEMERALS_PER_SESSION = 4

SHARED_PATH_COUNT: Final = 3


async def use_ephemeral(client: WorkloadClient, session: RecordedSession) -> None:
    """Create or delete one of the session's ephemeral znodes, list all of them, or check whether one still exists."""
    roll = client.random.random()
    if roll < 0.35:
        owned = [ephemeral for ephemeral in client.shared.ephemerals if ephemeral.session is session.record]
        if len(owned) < MAX_EPHEMERALS_PER_SESSION:
            await create_ephemeral(client, session)
        else:
            await delete_ephemeral(client, session, client.random.choice(owned))
    elif roll < 0.65:
        listing = await session.children(EPHEMERALS_DIR, synced=roll < 0.5)
        if listing.is_ok():
            mark_missing_from_listing(client, listing)
    elif client.shared.ephemerals:
        ephemeral = client.random.choice(client.shared.ephemerals)
        exists_call = await session.exists(ephemeral.path, synced=roll < 0.8)
        if (
            exists_call.has_reliable_zxid()
            and exists_call.code == NO_NODE
            and exists_call.zxid >= ephemeral.create_zxid
        ):
            mark_missing(client, [ephemeral])


async def create_ephemeral(client: WorkloadClient, session: RecordedSession) -> None:
    value = client.new_text()
    created = await session.create(f"{EPHEMERALS_DIR}/{value}", value, ephemeral=True)
    if created.is_ok():
        client.shared.ephemerals.append(TrackedEphemeral(created.path, created.zxid, session.record))


async def delete_ephemeral(client: WorkloadClient, session: RecordedSession, ephemeral: TrackedEphemeral) -> None:
    ephemeral.delete_attempted = True
    client.shared.ephemerals.remove(ephemeral)
    await session.delete(ephemeral.path)


def mark_missing_from_listing(client: WorkloadClient, listing: Call) -> None:
    """Mark the ephemeral znodes that were created before `listing` was read but do not appear in it."""
    names: Collection[str] = frozenset(listing.children)
    mark_missing(
        client,
        [
            ephemeral
            for ephemeral in client.shared.ephemerals
            if ephemeral.create_zxid <= listing.zxid and ephemeral.path.rpartition("/")[2] not in names
        ],
    )


def mark_missing(client: WorkloadClient, missing: Collection[TrackedEphemeral]) -> None:
    """Stop tracking znodes that disappeared without their creators deleting them, and count them for coverage."""
    for ephemeral in missing:
        if not ephemeral.delete_attempted and not ephemeral.observed_missing:
            ephemeral.observed_missing = True
            client.shared.ephemerals.remove(ephemeral)
            client.shared.recorder.coverage["ephemerals deleted with their session"] += 1


async def use_shared_path(client: WorkloadClient, session: RecordedSession) -> None:
    """Create, delete or read an ephemeral znode at one of the shared paths, or list them."""
    random, shared = client.random, client.shared
    path = f"{SHARED_DIR}/{random.randrange(SHARED_PATH_COUNT)}"
    roll = random.random()
    if roll < 0.5:
        created = await session.create(path, client.new_text(), ephemeral=True)
        if created.is_ok():
            shared.recorder.coverage["ephemeral paths reused"] += path in shared.shared_paths
            shared.shared_paths[path] = None
    elif roll < 0.75:
        await session.delete(path)
    elif roll < 0.85:
        await session.exists(path, synced=True)
    elif roll < 0.95:
        await session.get(path)
    else:
        await session.children(SHARED_DIR, synced=True)


async def use_container(client: WorkloadClient, session: RecordedSession) -> None:
    """Create a child in a container, check that it exists and delete it.

    If the container is missing, create it instead.
    """
    container = client.random.choice(CONTAINER_PATHS)
    value = client.new_text()
    created = await session.create(f"{container}/{value}", value, ephemeral=True)
    if created.has_reliable_zxid() and created.code == NO_NODE:
        if await session.create_container(container):
            shared = client.shared
            if container in shared.containers:
                shared.recorder.coverage["containers reaped"] += 1
            shared.containers.add(container)
    elif created.is_ok():
        await client.throttle()
        for operation in (session.exists, session.delete):
            if not session.has_ended():
                await operation(created.path)
