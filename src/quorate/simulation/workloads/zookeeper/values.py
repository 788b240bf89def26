"""Workload activities for ZooKeeper data: reads, writes, multis, pipelined writes, watches and sequential znodes."""

from __future__ import annotations

import asyncio

from quorate.checking.zookeeper.records import Call, CallType, MultiOp, WatchKind
from quorate.simulation.workloads.zookeeper.client import (
    EPHEMERALS_DIR,
    KEYS_DIR,
    PRIVATE_DIR,
    REGISTERS,
    SEQUENTIAL_DIR,
    WorkloadClient,
)
from quorate.simulation.workloads.zookeeper.session import RecordedSession

MAX_WATCHES_PER_SESSION = 6
WATCH_DURATION_RANGE_S = (1.0, 5.0)
MAX_BURST_SIZE = 8
BURST_GAP_CHOICES_S = (0.003, 0.003, 0.03)
PIPELINE_GAP_RANGE_S = (0.002, 0.01)
"""The delay between pipelined sets. It is long enough for each set to get its own log entry."""
MAX_SEQUENTIAL_PER_CLIENT = 5


async def use_register(client: WorkloadClient, session: RecordedSession) -> None:
    """Read, write or compare-and-set a random register."""
    path = client.random_register()
    roll = client.random.random()
    if roll < 0.3:
        await session.get(path, synced=True)
    elif roll < 0.45:
        await session.get(path)
    elif roll < 0.75:
        await session.set(path, client.new_text())
    else:
        read = await session.get(path, synced=roll < 0.85)
        if read.is_ok() and not session.has_ended():
            await session.set(path, client.new_text(), expected_version=read.version, expected_value=read.value)


async def use_key(client: WorkloadClient, session: RecordedSession) -> None:
    """Create, delete, write or read a random transient key, or list all of them."""
    path = client.random_key()
    roll = client.random.random()
    if roll < 0.3:
        await session.create(path, client.new_text(), is_linearizable=True)
    elif roll < 0.5:
        await session.delete(path, is_linearizable=True)
    elif roll < 0.65:
        await session.set(path, client.new_text())
    elif roll < 0.85:
        await session.get(path, synced=True)
    elif roll < 0.93:
        await session.exists(path)
    else:
        await session.children(KEYS_DIR, synced=roll < 0.96)


async def write_multiple_registers(client: WorkloadClient, session: RecordedSession) -> None:
    """Set several registers in one multi, often with a create, delete or version check that may make it fail."""
    registers = REGISTERS
    paths = client.random.sample(registers, min(len(registers), client.random.randrange(2, 4)))
    parts = [MultiOp(CallType.SET, path, client.new_text()) for path in paths]
    roll = client.random.random()
    if roll < 0.25:
        parts.append(MultiOp(CallType.CREATE, client.random_key(), client.new_text()))
    elif roll < 0.5:
        parts.append(MultiOp(CallType.DELETE, client.random_key()))
    elif roll < 0.75:
        read = await session.get(paths[0])
        if session.has_ended() or not read.is_ok():
            return
        parts.append(MultiOp(CallType.CHECK, paths[0], version=read.version + (1 if roll < 0.7 else 0)))
    await session.multi(parts)


async def write_short_burst(client: WorkloadClient, session: RecordedSession) -> None:
    """Pipeline a few sets of the session's private znode, followed by a read."""
    if not await _ensure_private_znode(client, session):
        return
    max_gap_s = client.random.choice(BURST_GAP_CHOICES_S)
    tasks: list[asyncio.Task[Call]] = []
    for _ in range(client.random.randrange(2, MAX_BURST_SIZE)):
        # Delay some of the requests, so that one TCP segment can be lost with its connection while a later one is
        # delivered.
        if client.random.random() < 0.5:
            await asyncio.sleep(client.random.uniform(0.0, max_gap_s))
        tasks.append(asyncio.ensure_future(session.set(session.private_path, client.new_text())))
    await asyncio.gather(*tasks, session.get(session.private_path))


async def pipeline_sets(client: WorkloadClient, session: RecordedSession) -> None:
    """Pipeline sets of the session's private znode until the write burst ends."""
    if not await _ensure_private_znode(client, session):
        return
    tasks: list[asyncio.Task[Call]] = []
    while client.is_in_write_burst() and not session.has_ended():
        tasks.append(asyncio.ensure_future(session.set(session.private_path, client.new_text())))
        await asyncio.sleep(client.random.uniform(*PIPELINE_GAP_RANGE_S))
    client.shared.recorder.coverage["writes pipelined"] += len(tasks)
    await asyncio.gather(*tasks)


async def _ensure_private_znode(client: WorkloadClient, session: RecordedSession) -> bool:
    """Create or read the session's private znode. Return false if it does not exist or the session has ended."""
    if session.private_path:
        # Reveal the outcome of the last set, in case its connection was lost.
        await session.get(session.private_path)
    else:
        created = await session.create(f"{PRIVATE_DIR}/{session.number}", client.new_text())
        if created.is_ok():
            session.private_path = created.path
    return bool(session.private_path) and not session.has_ended()


async def use_watch(client: WorkloadClient, session: RecordedSession) -> None:
    """Set a random type of watch, or sync if the session has reached its limit."""
    if len(session.watches) >= MAX_WATCHES_PER_SESSION:
        await session.sync()
        return
    roll = client.random.random()
    key = client.random_key()
    if roll < 0.25:
        await session.get(client.random_register(), watch=True)
    elif roll < 0.7:
        is_child_watch = roll >= 0.6
        if any(
            watch.record.path == key and (watch.record.kind is WatchKind.CHILD) != is_child_watch
            for watch in session.watches
        ):
            # Avoid mixing watch types on one znode. If it is deleted while the client is disconnected, ZooKeeper sends
            # one event per type.
            await session.sync()
        elif is_child_watch:
            # Keys never have children, so this watch fires only when the key itself is deleted.
            await session.children(key, watch=True)
        elif roll < 0.4:
            await session.get(key, watch=True)
        else:
            await session.exists(key, watch=True)
    elif roll < 0.8 and client.shared.ephemerals:
        ephemeral = client.random.choice(client.shared.ephemerals)
        await session.exists(ephemeral.path, watch=True)
    else:
        await session.children(KEYS_DIR if roll < 0.9 else EPHEMERALS_DIR, watch=True)


async def watch_without_writing(client: WorkloadClient, session: RecordedSession) -> None:
    """Watch znodes that change only once, and send only local reads for a while.

    A session that does not write stays connected to a server that has lost its leader. Because the znodes change only
    once, a later event cannot hide a missed one.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + client.random.uniform(*WATCH_DURATION_RANGE_S)
    candidates = client.shared.sequential_paths
    paths = client.random.sample(candidates, min(len(candidates), MAX_WATCHES_PER_SESSION))
    while client.should_continue() and not session.has_ended() and loop.time() < deadline_s:
        if paths and len(session.watches) < MAX_WATCHES_PER_SESSION:
            await session.get(paths.pop(), watch=True)
        else:
            await session.get(client.random_register())
        await client.throttle()


async def create_sequential(client: WorkloadClient, session: RecordedSession) -> None:
    """Create a sequential znode, and delete the client's oldest one if it has too many."""
    created = await session.create(f"{SEQUENTIAL_DIR}/{client.name}-", client.new_text(), sequential=True)
    if created.is_ok():
        client.sequential_paths.append(created.path)
        client.shared.sequential_paths.append(created.path)
    if len(client.sequential_paths) > MAX_SEQUENTIAL_PER_CLIENT and not session.has_ended():
        oldest = client.sequential_paths.pop(0)
        client.shared.sequential_paths.remove(oldest)
        await session.delete(oldest)
