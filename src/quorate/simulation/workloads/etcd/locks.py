"""Workload activity that acquires etcd locks and makes fenced writes while it holds them.

Each contender creates a claim key under its lease and waits for the preceding claim to be deleted. A holder's writes
are conditional on its claim. This follows etcd's `concurrency` recipes.
"""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.checking.etcd.records import LockAcquisition
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
)
from quorate.simulation.workloads.etcd.client import GUARDED_PREFIX, LOCK_PREFIXES, WorkloadClient, prefix_end
from quorate.simulation.workloads.etcd.leases import ActiveLease, grant_lease
from quorate.simulation.workloads.etcd.values import put_op, range_op, use_register

ACQUIRE_TIMEOUT_S: Final = 6.0
"""How long a client waits for a lock before it withdraws its claim."""
PAUSE_PROBABILITY: Final = 0.15
"""The probability that a holder pauses for longer than its lease's TTL and then continues as if it still held the
lock.
"""


async def use_lock(client: WorkloadClient) -> None:
    """Claim a random lock under a new lease, run the critical section if the lock is acquired, and release it."""
    lock = client.random.choice(LOCK_PREFIXES)
    lease = await grant_lease(client)
    if lease is None:
        return
    claim_key = lock + b"%x" % lease.id
    is_absent = Compare(key=claim_key, target=Compare.CREATE, create_revision=0)
    put = PutRequest(key=claim_key, value=client.new_value(), lease=lease.id)
    claim_call = await client.etcd.call(
        TxnRequest(compare=[is_absent], success=[put_op(put)], failure=[range_op(claim_key)])
    )
    if isinstance(claim_call.response, TxnResponse) and claim_call.response.succeeded:
        acquisition = await _acquire(client, lease, lock, claim_key, claim_call.revision)
        if acquisition is not None:
            client.shared.recorder.history.acquisitions.append(acquisition)
            client.shared.recorder.coverage["locks acquired"] += 1
            await run_critical_section(client, lease, acquisition)
    await release_lock(client, lease, claim_key)


async def _acquire(
    client: WorkloadClient, lease: ActiveLease, lock: bytes, claim_key: bytes, token: int
) -> LockAcquisition | None:
    """Wait until the claim is the oldest.

    Return `None` on timeout, if the claim is gone, or if the client must stop.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + ACQUIRE_TIMEOUT_S
    oldest_first = RangeRequest(
        key=lock, range_end=prefix_end(lock), sort_target=RangeRequest.CREATE, sort_order=RangeRequest.ASCEND
    )
    while loop.time() < deadline_s and client.should_continue() and not lease.has_ended:
        list_call = await client.etcd.call(oldest_first)
        if not isinstance(list_call.response, RangeResponse):
            continue
        queue = [item.key for item in list_call.response.kvs]
        if claim_key not in queue:
            return None
        index = queue.index(claim_key)
        if index == 0:
            return LockAcquisition(
                lock, claim_key, client.name, token, list_call.revision, client.shared.recorder.now_s()
            )
        await _wait_for_deletion(client, lease, queue[index - 1], list_call.revision + 1, deadline_s)
    return None


async def _wait_for_deletion(
    client: WorkloadClient, lease: ActiveLease, key: bytes, start_revision: int, deadline_s: float
) -> None:
    """Wait until `key`, the preceding claim, is deleted, or until waiting is pointless.

    Use registers in the meantime.
    """
    loop = asyncio.get_running_loop()
    request = WatchCreateRequest(key=key, start_revision=start_revision, filters=[WatchCreateRequest.NOPUT])
    watch = client.etcd.watch(request)
    try:
        while loop.time() < deadline_s and client.should_continue() and not lease.has_ended and not watch.has_ended:
            if any(delivery.response.events for delivery in watch.record.deliveries):
                return
            await use_register(client)
            await client.throttle()
    finally:
        watch.cancel()


async def run_critical_section(client: WorkloadClient, lease: ActiveLease, acquisition: LockAcquisition) -> None:
    """Use the resources that the lock protects, and sometimes use them again after the lease has expired."""
    for _ in range(client.random.randrange(1, 4)):
        if not client.use_resource(acquisition) or not await _fenced_write(client, acquisition):
            break
        await client.throttle()
    if client.random.random() < PAUSE_PROBABILITY:
        lease.abandon()
        client.etcd.raw.suspend()
        await asyncio.sleep(lease.ttl_s + client.random.uniform(1.0, 4.0))
        client.use_resource(acquisition)
        client.etcd.raw.resume()
        await _fenced_write(client, acquisition)


async def _fenced_write(client: WorkloadClient, acquisition: LockAcquisition) -> bool:
    """Write the key that the lock protects if the claim still exists.

    Return whether the write is known to have succeeded.
    """
    key = GUARDED_PREFIX + acquisition.lock
    fence = Compare(key=acquisition.claim, target=Compare.CREATE, create_revision=acquisition.token)
    put = put_op(PutRequest(key=key, value=client.new_value(), prev_kv=True))
    call = await client.etcd.call(TxnRequest(compare=[fence], success=[put], failure=[range_op(key)]))
    if not isinstance(call.response, TxnResponse):
        return False
    succeeded = call.response.succeeded
    client.shared.recorder.coverage["fenced writes accepted" if succeeded else "fenced writes rejected"] += 1
    return succeeded


async def release_lock(client: WorkloadClient, lease: ActiveLease, claim_key: bytes) -> None:
    """Release the lock, either by deleting the claim or by revoking its lease."""
    if client.random.random() < 0.5:
        await client.etcd.call(DeleteRangeRequest(key=claim_key))
        lease.abandon()
    else:
        await lease.revoke()
