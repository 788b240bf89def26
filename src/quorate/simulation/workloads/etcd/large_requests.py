"""Requests that are legal and heavy: hundreds of keys that go at once, or are read again and again by one request."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.simulation.workloads.etcd.client import Client, end_of
from quorate.simulation.workloads.etcd.leases import grant
from quorate.simulation.workloads.etcd.values import delete_of, put_of
from quorate.wire.etcd.messages import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest

HEAVY: Final = b"heavy/"
MANY: Final = (350, 450)
"""Keys: the simulator takes time for each, so that this many at once would cost a leader its place."""
AT_ONCE: Final = 16
"""Puts in a transaction."""
READ_TIMES: Final = 5


async def use_many_keys(client: Client) -> None:
    """Put them, read them all several times in one transaction, and let them go together: deleted, or with a lease."""
    random = client.random
    lease = await grant(client) if random.random() < 0.4 else None
    prefix = HEAVY + client.name.encode() + b"/"
    number = 0 if lease is None else lease.number
    puts = [
        put_of(PutRequest(key=prefix + b"%d" % key, value=client.new_value(), lease=number))
        for key in range(random.randrange(*MANY))
    ]
    txns = [TxnRequest(success=puts[start : start + AT_ONCE]) for start in range(0, len(puts), AT_ONCE)]
    await asyncio.gather(*map(client.etcd.do, txns))
    last = RangeRequest(
        key=prefix, range_end=end_of(prefix), limit=1, sort_target=RangeRequest.VALUE, sort_order=RangeRequest.DESCEND
    )
    reads = [RequestOp(request_range=last)] * READ_TIMES
    await client.etcd.do(TxnRequest(success=[put_of(PutRequest(key=prefix, value=client.new_value())), *reads]))
    if lease is not None and random.random() < 0.5:
        await lease.revoke()
    elif lease is not None:
        lease.leave()
    elif random.random() < 0.5:
        await client.etcd.do(TxnRequest(success=[delete_of(prefix, end_of(prefix)), *reads]))
    # What a lease leaves too: the last put is under none.
    await client.etcd.do(DeleteRangeRequest(key=prefix, range_end=end_of(prefix)))
    client.world.recorder.coverage["many keys at once"] += 1
