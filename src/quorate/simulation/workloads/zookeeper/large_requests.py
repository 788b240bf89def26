"""Workload activities with expensive ZooKeeper requests that create, list or delete hundreds of znodes."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.checking.zookeeper.records import CallType, MultiOp
from quorate.simulation.workloads.zookeeper.client import (
    OPEN_TIMEOUT_S,
    PRIVATE_DIR,
    SESSION_TIMEOUT_RANGES_MS,
    WorkloadClient,
)
from quorate.simulation.workloads.zookeeper.ephemerals import create_ephemeral
from quorate.simulation.workloads.zookeeper.session import RecordedSession

ZNODE_COUNT_RANGE: Final = (350, 450)
"""Above `MAX_CHANGES_PER_ITERATION`, so a store that changes this many znodes without yielding to the event loop causes
a violation.
"""


async def use_many_znodes(client: WorkloadClient, session: RecordedSession) -> None:
    """Create many znodes in one multi, list them, and delete them in another multi."""
    parent = f"{PRIVATE_DIR}/{client.new_text()}"
    paths = [f"{parent}/{number}" for number in range(client.random.randrange(*ZNODE_COUNT_RANGE))]
    values = {path: client.new_text() for path in (parent, *paths)}
    created = await session.multi([MultiOp(CallType.CREATE, path, value) for path, value in values.items()])
    if created.is_ok() and not session.has_ended():
        await session.children(parent)
    if not session.has_ended():
        await session.multi([MultiOp(CallType.DELETE, path) for path in (*paths, parent)])
    client.shared.recorder.coverage["large multis"] += 1


async def end_large_session(client: WorkloadClient, session: RecordedSession) -> None:
    """Open an extra session, create many ephemeral znodes in it, and close or abandon it.

    Its calls do not count toward the rate limit, because they would make the client sleep for a long time.
    """
    large_session = client.new_session(client.random.randrange(*SESSION_TIMEOUT_RANGES_MS[0]))
    if await large_session.open(OPEN_TIMEOUT_S):
        await asyncio.gather(
            *(create_ephemeral(client, large_session) for _ in range(client.random.randrange(*ZNODE_COUNT_RANGE)))
        )
        if client.random.random() < 0.5:
            await large_session.close()
        else:
            large_session.abandon()
        client.shared.recorder.coverage["large sessions ended"] += 1
