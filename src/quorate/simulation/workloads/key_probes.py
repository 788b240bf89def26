"""The liveness phase's calls to the etcd, ZooKeeper and Consul services, whose clients have the same key methods.

Each kind of call has a client of its own, so that it cannot rely on another call to detect a silent node.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final, TypeAlias

from quorate.client.async_client import AsyncClient
from quorate.client.consul.kv_adapter import ConsulKVClient
from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient
from quorate.errors import LockLost, OutcomeUnknown, Refused
from quorate.simulation.harness.probe import SHORT_DEADLINE_S, Probe

KeyClient: TypeAlias = AsyncClient | ZooKeeperKVClient | ConsulKVClient

VALUE_BYTES: Final = 8_000
"""With writes of this size, a node that has been down for a few seconds needs a snapshot."""
HOLDERS_PER_PROBE: Final = 6
HOLDER_POLL_INTERVAL_S: Final = 1.0
SECOND_STEP_S: Final = 2.0
"""The additional stall of a call that makes several requests in sequence."""


async def probe_etcd(probe: Probe, user: str = "") -> None:
    """Probe the etcd service. A user's password equals its name."""

    def connect() -> AsyncClient:
        return AsyncClient(
            probe.next_servers(), random=probe.random, wall_clock=probe.wall_clock, user=user, password=user
        )

    await asyncio.gather(_use_keys(probe, connect), _use_locks(probe, connect))


async def probe_zookeeper(probe: Probe) -> None:
    def connect() -> ZooKeeperKVClient:
        return ZooKeeperKVClient(",".join(probe.next_servers()), probe.name, random=probe.random)

    await asyncio.gather(_use_keys(probe, connect), _use_locks(probe, connect))


async def probe_consul(probe: Probe, agent_address: str) -> None:
    """Probe the Consul service, both directly and through a client agent."""
    async with ConsulKVClient(agent_address, random=probe.random) as agent:
        await asyncio.gather(
            _use_keys(probe, lambda: ConsulKVClient(",".join(probe.next_servers()), random=probe.random)),
            probe.repeat("reads through an agent", lambda: agent.get(probe.name)),
        )


async def _use_keys(probe: Probe, connect: Callable[[], KeyClient]) -> None:
    key, values = probe.name, map(str, count())

    async def read_with_new_client() -> None:
        async with connect() as client:
            await client.get(key)

    async with connect() as reader, connect() as short_reader, connect() as writer, connect() as watcher:
        await asyncio.gather(
            probe.repeat("reads", lambda: reader.get(key)),
            probe.repeat("short reads", lambda: short_reader.get(key), deadline_s=SHORT_DEADLINE_S),
            probe.repeat("writes", lambda: writer.put(f"{key}-large", next(values).ljust(VALUE_BYTES))),
            probe.repeat("new clients", read_with_new_client, extra_s=SECOND_STEP_S),
            _watch(probe, watcher, writer),
        )


async def _watch(probe: Probe, watcher: KeyClient, writer: KeyClient) -> None:
    """Write a key and wait for its event, on one watch that must survive every failover."""
    key, values = f"{probe.name}-watched", map(str, count())
    changes = asyncio.Queue[bytes]()
    is_established = False

    async def receive() -> None:
        nonlocal is_established
        async for change in watcher.watch(key):
            assert change.entry is not None
            is_established = True
            changes.put_nowait(change.entry.value)

    async def write_and_wait() -> None:
        # The watch may start after the first writes.
        async with asyncio.timeout(None if is_established else 3.0):
            await writer.put(key, value := next(values))
            while await changes.get() != value.encode():
                pass

    async with asyncio.TaskGroup() as tasks:
        receiver = tasks.create_task(receive())
        await probe.repeat("watches", write_and_wait, extra_s=SECOND_STEP_S)
        receiver.cancel()


async def _use_locks(probe: Probe, connect: Callable[[], AsyncClient | ZooKeeperKVClient]) -> None:
    async def hold(name: str) -> None:
        await asyncio.sleep(probe.random.uniform(0, 3))  # Spread the renewals.
        while not probe.stopping:
            with suppress(Refused, OutcomeUnknown, LockLost):
                async with connect() as holder:
                    lock = holder.lock(name)
                    await lock.acquire()
                    while lock.remaining and not probe.stopping:  # noqa: ASYNC110
                        await asyncio.sleep(min(lock.remaining, HOLDER_POLL_INTERVAL_S))
                    if not lock.remaining and probe.must_keep_sessions:
                        probe.fail(
                            "lock lost", f"{probe.name} lost the lock {name}, although it reaches a healthy core"
                        )
                    await lock.release()
            await asyncio.sleep(HOLDER_POLL_INTERVAL_S)

    async def acquire_and_release() -> None:
        # A failed attempt can leave a claim until its session expires, so the next one uses another lock.
        lock = client.lock(f"{probe.name}-lock-{next(numbers)}")
        await lock.acquire()
        await lock.release()

    numbers = count()
    async with connect() as client:
        await asyncio.gather(
            probe.repeat("lock acquisitions", acquire_and_release, extra_s=2 * SECOND_STEP_S, errors=(LockLost,)),
            *(hold(f"{probe.name}-held-{number}") for number in range(HOLDERS_PER_PROBE)),
        )
