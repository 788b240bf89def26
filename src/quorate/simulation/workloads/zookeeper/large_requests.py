"""Requests that are legal and heavy: hundreds of znodes that come, are listed and go at once."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.checking.zookeeper.records import Kind, Part
from quorate.simulation.workloads.zookeeper.client import OPEN_LIMIT_S, OWN, TIMEOUTS_MS, Client
from quorate.simulation.workloads.zookeeper.ephemerals import make_ephemeral
from quorate.simulation.workloads.zookeeper.session import RecordedSession

MANY: Final = (350, 450)
"""Znodes: the simulator takes time for each, so that this many at once would cost a leader its place."""


async def use_many_znodes(client: Client, session: RecordedSession) -> None:
    """One multi creates them and another one deletes them."""
    parent = f"{OWN}/{client.new_value()}"
    paths = [f"{parent}/{number}" for number in range(client.random.randrange(*MANY))]
    values = {path: client.new_value() for path in (parent, *paths)}
    created = await session.multi([Part(Kind.CREATE, path, value) for path, value in values.items()])
    if created.is_done() and not session.is_over():
        await session.children(parent)
    if not session.is_over():
        await session.multi([Part(Kind.DELETE, path) for path in (*paths, parent)])
    client.world.recorder.coverage["many znodes at once"] += 1


async def end_large_session(client: Client, session: RecordedSession) -> None:
    """A session beside the current one ends with all its ephemerals.

    Its calls are not counted: the client would pause for as long as they are worth.
    """
    large = client.new_session(client.random.randrange(*TIMEOUTS_MS[0]))
    if await large.open(OPEN_LIMIT_S):
        await asyncio.gather(*(make_ephemeral(client, large) for _ in range(client.random.randrange(*MANY))))
        if client.random.random() < 0.5:
            await large.close()
        else:
            large.leave()
        client.world.recorder.coverage["many ephemerals at once"] += 1
