"""Containers: parents that whoever needs one makes, and the server deletes when nobody does."""

from __future__ import annotations

from quorate.checking.zookeeper.records import NO_NODE
from quorate.simulation.workloads.zookeeper.client import CONTAINERS, Client
from quorate.simulation.workloads.zookeeper.session import RecordedSession


async def use_container(client: Client, session: RecordedSession) -> None:
    """Put something in and take it out again; meanwhile it must be there, and so its container."""
    container = client.random.choice(CONTAINERS)
    value = client.new_value()
    created = await session.create(f"{container}/{value}", value, ephemeral=True)
    if created.is_judged() and created.code == NO_NODE:
        if await session.create_container(container):
            world = client.world
            if container in world.containers:
                world.recorder.coverage["containers vanished"] += 1
            world.containers.add(container)
    elif created.is_done():
        await client.pace()
        for call in (session.exists, session.delete):
            if not session.is_over():
                await call(created.path)
