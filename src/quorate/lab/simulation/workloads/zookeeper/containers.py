"""Workload activity for container znodes, which clients create on demand and the server deletes once empty."""

from __future__ import annotations

from quorate.lab.checking.zookeeper.records import NO_NODE
from quorate.lab.simulation.workloads.zookeeper.client import CONTAINER_PATHS, WorkloadClient
from quorate.lab.simulation.workloads.zookeeper.session import RecordedSession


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
