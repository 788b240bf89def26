"""Workload activity in which sessions repeatedly create and delete ephemeral znodes at the same few paths."""

from __future__ import annotations

from typing import Final

from quorate.lab.simulation.workloads.zookeeper.client import SHARED_DIR, WorkloadClient
from quorate.lab.simulation.workloads.zookeeper.session import RecordedSession

PATH_COUNT: Final = 3


async def use_shared_path(client: WorkloadClient, session: RecordedSession) -> None:
    """Create, delete or read an ephemeral znode at one of the shared paths, or list them."""
    random, shared = client.random, client.shared
    path = f"{SHARED_DIR}/{random.randrange(PATH_COUNT)}"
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
