"""Workload activities in which an etcd client switches members, pauses, or disconnects with a request in flight."""

from __future__ import annotations

import asyncio

from quorate.simulation.workloads.etcd.client import WorkloadClient
from quorate.simulation.workloads.etcd.values import use_register
from quorate.simulation.workloads.etcd.watches import use_watch


async def switch_member(client: WorkloadClient) -> None:
    """Drop the connection, so that the client and its watches move to the next member."""
    client.etcd.raw.drop_connection()
    await use_register(client)


async def pause_client(client: WorkloadClient) -> None:
    """Suspend the client long enough for its watches to fall far behind or be overtaken by compaction."""
    await use_watch(client)
    client.etcd.raw.suspend()
    await asyncio.sleep(client.random.uniform(0.2, 6.0))
    client.etcd.raw.resume()
    await use_register(client)


async def disconnect_during_request(client: WorkloadClient) -> None:
    """Send a request and drop the connection while it is in flight."""
    request_task = asyncio.ensure_future(use_register(client))
    await asyncio.sleep(client.random.uniform(0.0, 0.01))
    client.etcd.raw.drop_connection()
    await request_task
