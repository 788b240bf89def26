"""Workload activity with expensive etcd requests that delete or repeatedly read hundreds of keys."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.net.wire.etcd.etcd_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest
from quorate.simulation.workloads.etcd.client import WorkloadClient, prefix_end
from quorate.simulation.workloads.etcd.leases import grant_lease
from quorate.simulation.workloads.etcd.range_streams import use_range_stream
from quorate.simulation.workloads.etcd.values import delete_op, put_op

HEAVY_PREFIX: Final = b"heavy/"
KEY_COUNT_RANGE: Final = (350, 450)
"""Above `MAX_CHANGES_PER_ITERATION`, so a store that deletes this many keys without yielding to the event loop causes a
violation.
"""
PUTS_PER_TXN: Final = 16
READS_PER_TXN: Final = 5


async def use_many_keys(client: WorkloadClient) -> None:
    """Put many keys, read them several times in one transaction, then remove them all at once.

    They are either deleted or removed with their lease.
    """
    random = client.random
    lease = await grant_lease(client) if random.random() < 0.4 else None
    prefix = HEAVY_PREFIX + client.name.encode() + b"/"
    lease_id = 0 if lease is None else lease.id
    puts = [
        put_op(PutRequest(key=prefix + b"%d" % key, value=client.new_value(), lease=lease_id))
        for key in range(random.randrange(*KEY_COUNT_RANGE))
    ]
    txns = [TxnRequest(success=puts[start : start + PUTS_PER_TXN]) for start in range(0, len(puts), PUTS_PER_TXN)]
    await asyncio.gather(*map(client.etcd.call, txns))
    # The keys that other clients change come after these, so they are read in a later step than the first message.
    await use_range_stream(client, RangeRequest(key=prefix, range_end=b"\0"))
    sorted_read = RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        limit=1,
        sort_target=RangeRequest.VALUE,
        sort_order=RangeRequest.DESCEND,
    )
    reads = [RequestOp(request_range=sorted_read)] * READS_PER_TXN
    await client.etcd.call(TxnRequest(success=[put_op(PutRequest(key=prefix, value=client.new_value())), *reads]))
    if lease is not None and random.random() < 0.5:
        await lease.revoke()
    elif lease is not None:
        lease.abandon()
    elif random.random() < 0.5:
        await client.etcd.call(TxnRequest(success=[delete_op(prefix, prefix_end(prefix)), *reads]))
    # This is needed after a lease too, because the last put had no lease.
    await client.etcd.call(DeleteRangeRequest(key=prefix, range_end=prefix_end(prefix)))
    client.shared.recorder.coverage["bulk key deletions"] += 1
