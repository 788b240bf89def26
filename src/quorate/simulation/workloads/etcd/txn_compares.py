"""Comparisons of values: less, greater and not equal, with empty values, of keys that are missing."""

from __future__ import annotations

from typing import Final

from quorate.simulation.workloads.etcd.client import KEYS, Client, end_of
from quorate.simulation.workloads.etcd.values import RESULTS, put_of, read_of
from quorate.wire.etcd.messages import Compare, PutRequest, TxnRequest, TxnResponse

ORDERS: Final = (Compare.LESS, Compare.GREATER)
MISSING: Final = KEYS + b"missing"
"""Nobody ever puts it."""
COMPARED: Final = KEYS + b"compared"
"""Nobody but these transactions puts it, so that an empty value stays until it is compared."""


async def compare_values(client: Client) -> None:
    """A transaction that goes by the value of a key, or of several.  It leaves an empty one half of the time."""
    random, coverage = client.random, client.world.recorder.coverage
    key, range_end = random.choice((client.some_key(), COMPARED, MISSING)), b""
    if random.random() < 0.2:
        key, range_end = KEYS, end_of(KEYS)
    # Other clients' values are below this one, and above.
    value = random.choice((b"", b"client-4", client.new_value()))
    compare = Compare(key=key, range_end=range_end, target=Compare.VALUE, value=value, result=random.choice(RESULTS))
    left = b"" if random.random() < 0.5 else client.new_value()
    put = put_of(PutRequest(key=random.choice((client.some_key(), COMPARED)), value=left))
    read = read_of(key, range_end)
    answer = await client.etcd.do(TxnRequest(compare=[compare], success=[read, put], failure=[read]))
    if isinstance(answer.response, TxnResponse):
        found = answer.response.responses[0].response_range.kvs
        coverage["values compared by order"] += compare.result in ORDERS
        coverage["empty values compared"] += any(not item.value for item in found)
        coverage["missing keys compared"] += key == MISSING
