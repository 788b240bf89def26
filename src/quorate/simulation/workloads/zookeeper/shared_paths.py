"""Ephemerals on few paths, which are used again: by the same session, and by others once it has ended."""

from __future__ import annotations

from typing import Final

from quorate.simulation.workloads.zookeeper.client import SHARED, Client
from quorate.simulation.workloads.zookeeper.session import RecordedSession

PATHS: Final = 3


async def use_shared_path(client: Client, session: RecordedSession) -> None:
    random, world = client.random, client.world
    path = f"{SHARED}/{random.randrange(PATHS)}"
    chance = random.random()
    if chance < 0.5:
        created = await session.create(path, client.new_value(), ephemeral=True)
        if created.is_done():
            world.recorder.coverage["ephemeral paths used again"] += path in world.shared_paths
            world.shared_paths[path] = None
    elif chance < 0.75:
        await session.delete(path)
    elif chance < 0.85:
        await session.exists(path, synced=True)
    elif chance < 0.95:
        await session.get(path)
    else:
        await session.children(SHARED, synced=True)
