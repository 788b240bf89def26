"""Workload activities that create ephemeral znodes and check whether those of any client still exist."""

from __future__ import annotations

from collections.abc import Collection

from quorate.lab.checking.zookeeper.records import NO_NODE, Call
from quorate.lab.simulation.workloads.zookeeper.client import EPHEMERALS_DIR, TrackedEphemeral, WorkloadClient
from quorate.lab.simulation.workloads.zookeeper.session import RecordedSession

MAX_EPHEMERALS_PER_SESSION = 4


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
