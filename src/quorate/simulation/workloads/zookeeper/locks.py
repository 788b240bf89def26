"""Workload activity that acquires ZooKeeper locks and uses a fenced resource while it holds them.

Each contender creates an ephemeral sequential znode, its claim, and waits for the preceding claim to be deleted. This
follows the lock recipe in "ZooKeeper Recipes and Solutions".
"""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.checking.zookeeper.records import LockAcquisition
from quorate.simulation.workloads.zookeeper.client import LOCK_DIRS, WorkloadClient
from quorate.simulation.workloads.zookeeper.session import RecordedSession
from quorate.simulation.workloads.zookeeper.values import use_register

ACQUIRE_TIMEOUT_S: Final = 6.0
"""How long a client waits for a lock before it withdraws its claim."""
PAUSE_PROBABILITY: Final = 0.12
"""The probability that a holder pauses for longer than its session timeout and then continues as if it still held the
lock.
"""


async def use_lock(client: WorkloadClient, session: RecordedSession) -> None:
    """Claim a random lock, run the critical section if the lock is acquired, and delete the claim."""
    lock = client.random.choice(LOCK_DIRS)
    claim = await session.create(f"{lock}/{client.new_text()}-", None, ephemeral=True, sequential=True)
    if claim.is_unknown():
        # The claim may exist under an unknown name, and would block the lock for as long as the session lives.
        session.abandon()
        return
    if not claim.is_ok():
        return
    acquisition = await _acquire(client, session, lock, claim.path, claim.czxid)
    if acquisition is None:
        await _delete_claim(session, claim.path, None)
        return
    client.shared.recorder.history.acquisitions.append(acquisition)
    client.shared.recorder.coverage["locks acquired"] += 1
    await _run_critical_section(client, session, acquisition)


async def _acquire(
    client: WorkloadClient, session: RecordedSession, lock: str, claim_path: str, token: int
) -> LockAcquisition | None:
    """Wait until the claim is the oldest.

    Return `None` on timeout, if the claim is gone, or if the client must stop.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + ACQUIRE_TIMEOUT_S
    name = claim_path.rpartition("/")[2]
    while loop.time() < deadline_s and client.should_continue() and not session.has_ended():
        listing = await session.children(lock)
        if not listing.is_ok():
            continue
        queue = sorted(listing.children, key=_sequence_suffix)
        if name not in queue:
            return None
        index = queue.index(name)
        if index == 0:
            return LockAcquisition(
                lock, claim_path, session.number, token, listing.zxid, client.shared.recorder.now_s()
            )
        exists_call = await session.exists(f"{lock}/{queue[index - 1]}", watch=True)
        if not exists_call.is_ok():
            continue
        watch = next((watch for watch in session.watches if watch.record.path == exists_call.path), None)
        while (
            watch is not None and not watch.finished.is_set() and loop.time() < deadline_s and client.should_continue()
        ):
            if session.has_ended():
                return None
            await use_register(client, session)
            await client.throttle()
    return None


async def _run_critical_section(client: WorkloadClient, session: RecordedSession, acquisition: LockAcquisition) -> None:
    for _ in range(client.random.randrange(1, 4)):
        if not client.use_resource(acquisition):
            break
        await client.throttle()
    if client.random.random() < PAUSE_PROBABILITY:
        session.zk.suspend()
        await asyncio.sleep(session.record.timeout_ms / 1000 + client.random.uniform(1.0, 3.0))
        client.use_resource(acquisition)
        session.zk.resume()
    await _delete_claim(session, acquisition.claim, acquisition)


async def _delete_claim(session: RecordedSession, claim_path: str, acquisition: LockAcquisition | None) -> None:
    """Delete the claim.

    If that cannot be confirmed, abandon the session, so that the claim is deleted when it expires.
    """
    for _ in range(3):
        if session.has_ended():
            return
        deleted = await session.delete(claim_path)
        if acquisition is not None and (acquisition.release is None or deleted.is_ok()):
            acquisition.release = deleted
        if not deleted.is_unknown():
            return
    session.abandon()


def _sequence_suffix(name: str) -> str:
    return name[-10:]
