"""Workload activities for etcd's key-value API: reads, writes, transactions, compaction and invalid requests."""

from __future__ import annotations

import asyncio
from typing import Final

from quorate.checking.etcd.records import Request
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    Compare,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from quorate.simulation.workloads.etcd.client import (
    KEY_PREFIX,
    LEASED_PREFIX,
    REGISTER_PREFIX,
    REGISTERS,
    TRANSIENT_KEYS,
    WorkloadClient,
    prefix_end,
)

PREFIXES: Final = (REGISTER_PREFIX, KEY_PREFIX, LEASED_PREFIX)
NUMERIC_COMPARE_TARGETS: Final = (Compare.VERSION, Compare.CREATE, Compare.MOD)
SORT_TARGETS: Final = (
    RangeRequest.KEY,
    RangeRequest.VERSION,
    RangeRequest.CREATE,
    RangeRequest.MOD,
    RangeRequest.VALUE,
)
PIPELINE_GAP_RANGE_S: Final = (0.002, 0.01)
"""The delay between pipelined puts. It is long enough for each put to get its own log entry."""
COMPARE_RESULTS: Final = (Compare.EQUAL, Compare.GREATER, Compare.LESS, Compare.NOT_EQUAL)

REJECTION_TIMEOUT_S: Final = 20.0
"""How long to retry until the expected error arrives. A membership change that is still in progress may remove the
leader, and an election takes seconds on slow disks.
"""
RETRY_DELAY_S: Final = 0.2
FUTURE_REVISION_OFFSET: Final = 1_000

ORDERING_RESULTS: Final = (Compare.LESS, Compare.GREATER)
MISSING_KEY: Final = KEY_PREFIX + b"missing"
"""No client ever creates this key."""
COMPARED_KEY: Final = KEY_PREFIX + b"compared"
"""Only these transactions write this key, so an empty value survives until it is compared."""


def put_op(request: PutRequest) -> RequestOp:
    return RequestOp(request_put=request)


def range_op(key: bytes, range_end: bytes = b"") -> RequestOp:
    return RequestOp(request_range=RangeRequest(key=key, range_end=range_end))


def delete_op(key: bytes, range_end: bytes = b"") -> RequestOp:
    return RequestOp(request_delete_range=DeleteRangeRequest(key=key, range_end=range_end, prev_kv=True))


async def use_register(client: WorkloadClient) -> None:
    """Read, write, delete or compare-and-set a random register."""
    key = client.random_register()
    roll = client.random.random()
    if roll < 0.3:
        await client.etcd.call(RangeRequest(key=key), is_register=True)
    elif roll < 0.4:
        await client.etcd.call(RangeRequest(key=key, serializable=True))
    elif roll < 0.7:
        await client.etcd.call(PutRequest(key=key, value=client.new_value(), prev_kv=roll < 0.5), is_register=True)
    elif roll < 0.75:
        await client.etcd.call(DeleteRangeRequest(key=key, prev_kv=roll < 0.73), is_register=True)
    else:
        await _compare_and_set(client, key, serializable=roll < 0.85)


async def _compare_and_set(client: WorkloadClient, key: bytes, *, serializable: bool) -> None:
    read = await client.etcd.call(RangeRequest(key=key, serializable=serializable), is_register=not serializable)
    if not isinstance(read.response, RangeResponse):
        return
    if read.response.kvs:
        compare = Compare(key=key, target=Compare.VALUE, value=read.response.kvs[0].value)
    else:
        compare = Compare(key=key, target=Compare.CREATE, create_revision=0)
    put = PutRequest(key=key, value=client.new_value(), prev_kv=True)
    success = [put_op(put), range_op(key)]
    await client.etcd.call(TxnRequest(compare=[compare], success=success, failure=[range_op(key)]), is_register=True)


async def use_key(client: WorkloadClient) -> None:
    """Send a random request for a transient key, or delete all transient keys."""
    key = client.random_key()
    roll = client.random.random()
    if roll < 0.3:
        await client.etcd.call(PutRequest(key=key, value=client.new_value(), prev_kv=roll < 0.15))
    elif roll < 0.4:
        ignore_flags = {"ignore_lease": True} if roll < 0.35 else {"ignore_value": True}
        value = client.new_value() if roll < 0.35 else b""
        await client.etcd.call(PutRequest(key=key, value=value, prev_kv=roll < 0.37, **ignore_flags))
    elif roll < 0.6:
        await client.etcd.call(DeleteRangeRequest(key=key, prev_kv=roll < 0.5))
    elif roll < 0.66:
        await client.etcd.call(
            DeleteRangeRequest(key=KEY_PREFIX, range_end=prefix_end(KEY_PREFIX), prev_kv=roll < 0.63)
        )
    elif roll < 0.75:
        is_absent = Compare(key=key, target=Compare.VERSION, version=0)
        put = PutRequest(key=key, value=client.new_value())
        await client.etcd.call(TxnRequest(compare=[is_absent], success=[put_op(put)], failure=[range_op(key)]))
    else:
        await client.etcd.call(RangeRequest(key=key, serializable=roll < 0.85))


async def pipeline_puts(client: WorkloadClient) -> None:
    """Send puts without waiting for their responses until the write burst ends."""
    tasks = []
    while client.is_in_write_burst():
        put = PutRequest(key=client.random_key(), value=client.new_value())
        tasks.append(asyncio.ensure_future(client.etcd.call(put)))
        await asyncio.sleep(client.random.uniform(*PIPELINE_GAP_RANGE_S))
    client.shared.recorder.coverage["writes pipelined"] += len(tasks)
    await asyncio.gather(*tasks)


async def use_range(client: WorkloadClient) -> None:
    await client.etcd.call(random_range(client))


def random_range(client: WorkloadClient) -> RangeRequest:
    """Return a read of a range with random options, at the current revision or a past one."""
    random = client.random
    prefix = random.choice(PREFIXES)
    request = RangeRequest(key=prefix, range_end=prefix_end(prefix), serializable=random.random() < 0.4)
    if random.random() < 0.2:
        request.key = request.range_end = b"\0"
    if random.random() < 0.5:
        request.revision = client.random_past_revision()
    roll = random.random()
    if roll < 0.1:
        request.count_only = True
    elif roll < 0.3:
        request.keys_only = True
    if random.random() < 0.3:
        request.limit = random.randrange(1, 4)
    if random.random() < 0.4:
        request.sort_order = random.choice((RangeRequest.ASCEND, RangeRequest.DESCEND))
        request.sort_target = random.choice(SORT_TARGETS)
    if random.random() < 0.2:
        request.min_mod_revision = client.random_past_revision()
    if random.random() < 0.1:
        request.max_create_revision = client.random_past_revision()
    return request


async def read_past_revision(client: WorkloadClient) -> None:
    """Read one key at a past revision, often near the compaction boundary, or occasionally at a future revision."""
    roll = client.random.random()
    compacted = max(client.shared.compacted_revision, 1)
    if roll < 0.5:
        revision = compacted + client.random.randrange(0, 3)
    elif roll < 0.6:
        revision = max(1, compacted - client.random.randrange(1, 5))
    elif roll < 0.65:
        revision = client.shared.recorded_revision + client.random.randrange(1, 1000)
    else:
        revision = client.random_past_revision()
    key = client.random.choice((client.random_register(), client.random_key(), client.random_leased_key()))
    await client.etcd.call(RangeRequest(key=key, revision=revision, serializable=client.random.random() < 0.3))


async def write_multiple_registers(client: WorkloadClient) -> None:
    """Write up to three registers in one transaction, usually on a random condition."""
    random = client.random
    registers = REGISTERS
    keys = random.sample(registers, min(len(registers), random.randrange(1, 4)))
    success = [put_op(PutRequest(key=key, value=client.new_value())) for key in keys]
    compare = []
    if random.random() < 0.7:
        target = random.choice(NUMERIC_COMPARE_TARGETS)
        compare = [_random_numeric_compare(client, client.random_key(), target)]
    success.append(range_op(REGISTER_PREFIX, prefix_end(REGISTER_PREFIX)))
    failure = [range_op(client.random_key())]
    await client.etcd.call(TxnRequest(compare=compare, success=success, failure=failure), is_register=True)


async def use_nested_txn(client: WorkloadClient) -> None:
    """Run nested transactions on transient keys. All comparisons are evaluated before any operation runs."""
    random = client.random
    keys = TRANSIENT_KEYS
    outer_key, inner_key = random.sample(keys, 2) if len(keys) > 1 else (keys[0], client.random_leased_key())
    nested = TxnRequest(
        compare=[Compare(key=outer_key, target=Compare.VERSION, version=0, result=random.choice(COMPARE_RESULTS))],
        success=[
            put_op(PutRequest(key=inner_key, value=client.new_value())),
            range_op(KEY_PREFIX, prefix_end(KEY_PREFIX)),
        ],
        failure=[delete_op(inner_key), range_op(inner_key)],
    )
    request = TxnRequest(
        compare=[
            _random_numeric_compare(client, KEY_PREFIX, random.choice(NUMERIC_COMPARE_TARGETS), prefix_end(KEY_PREFIX))
        ],
        success=[put_op(PutRequest(key=outer_key, value=client.new_value())), RequestOp(request_txn=nested)],
        failure=[delete_op(outer_key), RequestOp(request_txn=nested), range_op(KEY_PREFIX, prefix_end(KEY_PREFIX))],
    )
    await client.etcd.call(request)


def _random_numeric_compare(
    client: WorkloadClient, key: bytes, target: Compare.CompareTarget, range_end: bytes = b""
) -> Compare:
    """Return a version or revision comparison that is true for some keys and false for others."""
    compare = Compare(key=key, range_end=range_end, target=target, result=client.random.choice(COMPARE_RESULTS))
    number = client.random.randrange(4)
    if number == 3 and target != Compare.VERSION:
        number = client.random_past_revision()
    if target == Compare.VERSION:
        compare.version = number
    elif target == Compare.CREATE:
        compare.create_revision = number
    else:
        compare.mod_revision = number
    return compare


async def compact(client: WorkloadClient) -> None:
    """Compact only revisions that a history watcher has recorded. Occasionally request an invalid revision."""
    shared = client.shared
    roll = client.random.random()
    if roll < 0.5:
        revision = shared.recorded_revision
    elif roll < 0.9:
        revision = client.random_past_revision()
    elif roll < 0.95:
        revision = shared.compacted_revision
    else:
        revision = shared.recorded_revision + 100_000
    if revision <= 1:
        return
    if revision <= shared.recorded_revision:
        shared.compacted_revision = max(shared.compacted_revision, revision)
    await client.etcd.call(CompactionRequest(revision=revision, physical=client.random.random() < 0.3))


async def check_rejections(client: WorkloadClient, revision: int) -> None:
    """Compact the whole history, then check that each invalid request is rejected.

    `revision` is the current revision. Call this only at the end of a run, when no client needs older revisions.
    """
    await client.etcd.call(CompactionRequest(revision=revision))
    invalid_requests: list[tuple[Request, EtcdError]] = [
        (RangeRequest(key=MISSING_KEY, revision=revision + FUTURE_REVISION_OFFSET), EtcdError.FUTURE_REVISION),
        (
            RangeRequest(key=MISSING_KEY, revision=revision + FUTURE_REVISION_OFFSET, serializable=True),
            EtcdError.FUTURE_REVISION,
        ),
        (PutRequest(key=MISSING_KEY, ignore_value=True), EtcdError.KEY_NOT_FOUND),
    ]
    if revision > 1:
        invalid_requests.append((RangeRequest(key=MISSING_KEY, revision=revision - 1), EtcdError.COMPACTED))
    for request, error in invalid_requests:
        await _expect_rejection(client, request, error)


async def _expect_rejection(client: WorkloadClient, request: Request, error: EtcdError) -> None:
    recorder = client.shared.recorder
    deadline_s = recorder.now_s() + REJECTION_TIMEOUT_S
    while recorder.now_s() < deadline_s:
        if (await client.etcd.call(request)).error is error:
            recorder.coverage["invalid requests rejected"] += 1
            return
        await asyncio.sleep(RETRY_DELAY_S)
    text = f"{type(request).__name__} was not rejected with {error.name}, although all faults have ended"
    recorder.report_violation("invalid requests", text, client.name)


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
