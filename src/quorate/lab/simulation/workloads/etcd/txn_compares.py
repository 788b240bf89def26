"""Workload activity for etcd transactions that compare values, including empty values and missing keys."""

from __future__ import annotations

from typing import Final

from quorate.lab.simulation.workloads.etcd.client import KEY_PREFIX, WorkloadClient, prefix_end
from quorate.lab.simulation.workloads.etcd.values import COMPARE_RESULTS, put_op, range_op
from quorate.net.wire.etcd.etcd_pb2 import Compare, PutRequest, TxnRequest, TxnResponse

ORDERING_RESULTS: Final = (Compare.LESS, Compare.GREATER)
MISSING_KEY: Final = KEY_PREFIX + b"missing"
"""No client ever creates this key."""
COMPARED_KEY: Final = KEY_PREFIX + b"compared"
"""Only these transactions write this key, so an empty value survives until it is compared."""


async def compare_values(client: WorkloadClient) -> None:
    """Run a transaction that compares the value of a key or a range. Half of its writes store an empty value."""
    random, coverage = client.random, client.shared.recorder.coverage
    key, range_end = random.choice((client.random_key(), COMPARED_KEY, MISSING_KEY)), b""
    if random.random() < 0.2:
        key, range_end = KEY_PREFIX, prefix_end(KEY_PREFIX)
    # "client-4" sorts between the values that other clients write.
    value = random.choice((b"", b"client-4", client.new_value()))
    compare = Compare(
        key=key, range_end=range_end, target=Compare.VALUE, value=value, result=random.choice(COMPARE_RESULTS)
    )
    new_value = b"" if random.random() < 0.5 else client.new_value()
    put = put_op(PutRequest(key=random.choice((client.random_key(), COMPARED_KEY)), value=new_value))
    read = range_op(key, range_end)
    call = await client.etcd.call(TxnRequest(compare=[compare], success=[read, put], failure=[read]))
    if isinstance(call.response, TxnResponse):
        kvs = call.response.responses[0].response_range.kvs
        coverage["values compared by order"] += compare.result in ORDERING_RESULTS
        coverage["empty values compared"] += any(not item.value for item in kvs)
        coverage["missing keys compared"] += key == MISSING_KEY
