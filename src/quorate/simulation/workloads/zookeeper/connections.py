"""Workload activities that move, pause, close and expire ZooKeeper sessions."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.simulation.workloads.zookeeper.client import OPEN_TIMEOUT_S, WorkloadClient
from quorate.simulation.workloads.zookeeper.ephemerals import create_ephemeral
from quorate.simulation.workloads.zookeeper.session import RecordedSession

SHORT_TIMEOUT_RANGE_MS: Final = (1_000, 3_000)
CONCURRENT_EXPIRY_COUNT: Final = 6
"""The number of sessions that time out together. A simulated leader proposes one expiry per tick, so the last one is
queued for about 0.3 s.
"""
MAX_RACING_CREATES: Final = 4
RACE_WINDOW_CHOICES_S: Final = (0.01, 0.05, 0.3)
"""Long enough for a server to receive the requests, but not always long enough to apply all of them."""


async def switch_server(client: WorkloadClient, session: RecordedSession) -> None:
    """Drop the connection, so that the session and its watches move to the next server."""
    session.zk.drop_connection()
    await session.get(client.random_register())


async def stay_idle(client: WorkloadClient, session: RecordedSession) -> None:
    """Send no requests for about one session timeout, so that only pings keep the session alive."""
    await create_ephemeral(client, session)
    remaining_s = session.record.timeout_ms / 1000 * client.random.uniform(0.7, 1.6)
    while remaining_s > 0 and client.should_continue() and not session.has_ended():
        await asyncio.sleep(min(remaining_s, 0.5))
        remaining_s -= 0.5
    await session.get(client.random_register())


async def pause_client(client: WorkloadClient, session: RecordedSession) -> None:
    """Suspend the client for about one session timeout, so that the session sometimes expires."""
    await create_ephemeral(client, session)
    session.zk.suspend()
    await asyncio.sleep(session.record.timeout_ms / 1000 * client.random.uniform(0.2, 1.8))
    session.zk.resume()
    await session.get(client.random_register())


async def end_session(client: WorkloadClient, session: RecordedSession) -> None:
    """Close the session or abandon it to expire. The client continues with a new one."""
    await create_ephemeral(client, session)
    if client.random.random() < 0.5:
        await session.close()
    else:
        session.abandon()


async def close_during_creates(client: WorkloadClient, session: RecordedSession) -> None:
    """Close the session through another server while creates are in flight, so that they may follow the close."""
    tasks = [
        asyncio.ensure_future(create_ephemeral(client, session))
        for _ in range(client.random.randrange(1, MAX_RACING_CREATES))
    ]
    await asyncio.wait(tasks, timeout=client.random.uniform(0.0, client.random.choice(RACE_WINDOW_CHOICES_S)))
    session.zk.drop_connection()
    await asyncio.gather(*tasks)
    if not session.has_ended():
        await session.sync()
        await session.close()


async def use_short_session(client: WorkloadClient, session: RecordedSession) -> None:
    """Open an extra session with a short timeout, use it briefly, and close or abandon it."""
    short_session = client.new_session(client.random.randrange(*SHORT_TIMEOUT_RANGE_MS))
    if await short_session.open(OPEN_TIMEOUT_S):
        for _ in range(client.random.randrange(1, 3)):
            if not short_session.has_ended():
                await create_ephemeral(client, short_session)
                await client.throttle()
        if not short_session.has_ended():
            await short_session.get(client.random_register(), synced=True)
        if client.random.random() < 0.5:
            await short_session.close()
        else:
            short_session.abandon()
    client.count_calls(short_session)


async def reconnect_during_expiry(client: WorkloadClient, session: RecordedSession) -> None:
    """Let several sessions time out together, and reconnect them while the leader is still expiring them."""

    async def time_out_and_reconnect(short_session: RecordedSession) -> None:
        short_session.zk.suspend()
        await asyncio.sleep(short_session.record.timeout_ms / 1000 + client.random.uniform(0.0, 0.3))
        short_session.zk.resume()
        # If the reconnection was acknowledged, `check_expiry` requires the session to outlast this.
        await asyncio.sleep(0.4)
        if not short_session.has_ended():
            short_session.abandon()

    sessions = [client.new_session(SHORT_TIMEOUT_RANGE_MS[0]) for _ in range(CONCURRENT_EXPIRY_COUNT)]
    await asyncio.gather(*(short_session.open(OPEN_TIMEOUT_S) for short_session in sessions))
    await asyncio.gather(
        *(time_out_and_reconnect(short_session) for short_session in sessions if not short_session.has_ended())
    )
    client.shared.recorder.coverage["reconnections during expiry"] += 1
