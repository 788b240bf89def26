"""Workload activities that grant an etcd lease, attach keys to it, and then revoke it or let it expire."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.net.wire.etcd.etcd_pb2 import (
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
    PutRequest,
    TxnRequest,
)
from quorate.simulation.workloads.etcd.client import WorkloadClient
from quorate.simulation.workloads.etcd.values import put_op, use_register

TTL_RANGE_S: Final = (2, 5)
MAX_KEEP_ALIVES_IN_FLIGHT: Final = 12
"""The limit per lease."""
LATE_OFFSET_RANGE_S: Final = (-0.005, 0.055)
"""When late keep-alives start, relative to the end of the TTL. They race with the leader's periodic expiry check."""
MAX_LATE_GAP_S: Final = 0.01
LIFETIME_RANGE_S: Final = (0.5, 8.0)
"""How long a client keeps a lease alive."""


class ActiveLease:
    """An etcd lease that a simulated client keeps alive until it is abandoned, is revoked or expires."""

    def __init__(self, client: WorkloadClient, lease_id: int, ttl_s: int) -> None:
        self.id = lease_id
        self.ttl_s = ttl_s
        self.has_ended = False
        """Whether the server has reported that the lease no longer exists."""
        self._client = client
        self._task = asyncio.ensure_future(self._keep_alive_loop())

    async def _keep_alive_loop(self) -> None:
        """Send keep-alives periodically without waiting for earlier responses, as etcd's `clientv3` does."""
        in_flight: set[asyncio.Task[None]] = set()
        while not self.has_ended:
            if len(in_flight) < MAX_KEEP_ALIVES_IN_FLIGHT:
                task = asyncio.ensure_future(self._send_keep_alive())
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)
            await asyncio.sleep(self.ttl_s / 3)

    async def _send_keep_alive(self) -> None:
        result = await self._client.etcd.keep_alive(self.id)
        if result is not None and result.ttl_s <= 0:
            self.has_ended = True

    async def renew_near_expiry(self) -> None:
        """Stop renewing the lease, then send a burst of keep-alives at about the time when it expires."""
        self.abandon()
        await self._send_keep_alive()
        await asyncio.sleep(self.ttl_s + self._client.random.uniform(*LATE_OFFSET_RANGE_S))
        tasks = []
        for _ in range(MAX_KEEP_ALIVES_IN_FLIGHT):
            tasks.append(asyncio.ensure_future(self._send_keep_alive()))
            await asyncio.sleep(self._client.random.uniform(0.0, MAX_LATE_GAP_S))
        await asyncio.gather(*tasks)

    def abandon(self) -> None:
        """Stop sending keep-alives, so that the lease expires after its TTL."""
        self._task.cancel()

    async def revoke(self) -> None:
        self.abandon()
        await self._client.etcd.call(LeaseRevokeRequest(ID=self.id))


async def grant_lease(client: WorkloadClient) -> ActiveLease | None:
    """Request a lease and keep it alive. Return `None` if the request failed or its outcome is unknown."""
    call = await client.etcd.call(
        LeaseGrantRequest(TTL=client.random.randrange(*TTL_RANGE_S), ID=client.new_lease_id())
    )
    if not isinstance(call.response, LeaseGrantResponse):
        return None
    client.shared.leases[call.response.ID] = None
    return ActiveLease(client, call.response.ID, call.response.TTL)


async def use_lease(client: WorkloadClient) -> None:
    """Grant a lease and use it for a while, then revoke it, renew it late or abandon it."""
    random = client.random
    lease = await grant_lease(client)
    if lease is None:
        return
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + random.uniform(*LIFETIME_RANGE_S)
    while loop.time() < deadline_s and client.should_continue() and not lease.has_ended:
        await _use_leased_key(client, lease)
        await client.throttle()
        if random.random() < 0.5:
            await use_register(client)
            await client.throttle()
    roll = random.random()
    if roll < 0.4:
        await lease.revoke()
    elif roll < 0.6 and client.should_continue():
        await lease.renew_near_expiry()
    else:
        lease.abandon()
    client.shared.recorder.coverage["leases revoked" if roll < 0.4 else "leases abandoned"] += 1


async def _use_leased_key(client: WorkloadClient, lease: ActiveLease) -> None:
    key = client.random_leased_key()
    value = client.new_value()
    roll = client.random.random()
    if roll < 0.5:
        await client.etcd.call(PutRequest(key=key, value=value, lease=lease.id, prev_kv=roll < 0.2))
    elif roll < 0.6:
        other_key = client.random_leased_key()
        puts = [PutRequest(key=name, value=value, lease=lease.id) for name in dict.fromkeys((key, other_key))]
        await client.etcd.call(TxnRequest(success=[put_op(put) for put in puts]))
    elif roll < 0.7:
        await client.etcd.call(PutRequest(key=key, value=value))
    elif roll < 0.75:
        await client.etcd.call(PutRequest(key=key, value=value, ignore_lease=True))
    elif roll < 0.8:
        await client.etcd.call(PutRequest(key=key, lease=lease.id, ignore_value=True))
    elif roll < 0.9:
        await client.etcd.call(LeaseTimeToLiveRequest(ID=lease.id, keys=True))
    else:
        await _use_any_lease(client)


async def _use_any_lease(client: WorkloadClient) -> None:
    """List the leases, or send a request for a recent lease of any client, which may have ended already."""
    recent_ids = list(client.shared.leases)[-20:]
    roll = client.random.random()
    if roll < 0.3 or not recent_ids:
        await client.etcd.call(LeaseLeasesRequest())
        return
    lease_id = client.random.choice(recent_ids)
    if roll < 0.6:
        await client.etcd.call(LeaseTimeToLiveRequest(ID=lease_id, keys=True))
    elif roll < 0.8:
        await client.etcd.call(PutRequest(key=client.random_leased_key(), value=client.new_value(), lease=lease_id))
    elif roll < 0.9:
        await client.etcd.keep_alive(lease_id)
    else:
        await client.etcd.call(LeaseRevokeRequest(ID=lease_id))
