"""Attacks on the etcd service with requests that etcd takes, by grpcio."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterable, Iterator
from itertools import repeat

from google.protobuf.message import Message

from attacks.target import Target
from harness.etcd_cluster import COMPACT, PUT, RANGE, TXN, Calls
from quorate.wire.etcd import etcd_pb2 as pb

FIRST, END = b"key/", b"key0"
KEYS = 100_000
DELETE_RANGE = "/etcdserverpb.KV/DeleteRange"
GRANT, REVOKE = "/etcdserverpb.Lease/LeaseGrant", "/etcdserverpb.Lease/LeaseRevoke"
EVERYTHING = pb.RangeRequest(key=FIRST, range_end=END)
LAST_BY_VALUE = pb.RangeRequest(
    key=FIRST, range_end=END, limit=1, sort_target=pb.RangeRequest.VALUE, sort_order=pb.RangeRequest.DESCEND
)


def ask(target: Target, path: str, requests: Iterable[Message], at_a_time: int = 1) -> None:
    """Call one method with each request, and tell the target what comes."""
    with Calls(target.endpoint) as calls:
        calls.call_all(path, requests, at_a_time, lambda error: target.answered(error or "done"))


def transactions(operations: Iterable[pb.RequestOp], size: int = 125) -> Iterator[pb.TxnRequest]:
    waiting = iter(operations)
    while batch := list(itertools.islice(waiting, size)):
        yield pb.TxnRequest(success=batch)


def puts(lease: int = 0) -> Iterator[pb.RequestOp]:
    """Of all keys."""
    for number in range(KEYS):
        yield pb.RequestOp(request_put=pb.PutRequest(key=b"key/%06d" % number, value=b"v" * 100, lease=lease))


def nothing(target: Target) -> None:
    """Nothing at all: what the machine makes of the figures."""
    target.begin()
    threading.Event().wait()


def sorted_ranges_in_txn(target: Target) -> None:
    """A transaction of 315 bytes, again and again: a put, and 19 ranges over all keys sorted by value with limit 1."""
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"x", value=b"x"))
    target.begin()
    ask(target, TXN, repeat(pb.TxnRequest(success=[put, *[pb.RequestOp(request_range=LAST_BY_VALUE)] * 19])))


def compares_over_ranges(target: Target, at_a_time: int = 1) -> None:
    """Transactions with 9 compares that each hold for all keys."""
    compare = pb.Compare(
        key=FIRST, range_end=END, target=pb.Compare.VALUE, result=pb.Compare.NOT_EQUAL, value=b"something else"
    )
    put = pb.RequestOp(request_put=pb.PutRequest(key=b"x", value=b"x"))
    target.begin()
    ask(target, TXN, repeat(pb.TxnRequest(compare=[compare] * 9, success=[put])), at_a_time)


def compares_at_once(target: Target) -> None:
    """300 such transactions at a time: few bytes, and much work for every node."""
    compares_over_ranges(target, at_a_time=300)


def transactions_at_once(target: Target) -> None:
    """1,000 transactions at a time, each of which deletes 125 small ranges."""
    ranges = (pb.DeleteRangeRequest(key=b"%03d" % number, range_end=b"%03d0" % number) for number in range(125))
    request = pb.TxnRequest(success=[pb.RequestOp(request_delete_range=each) for each in ranges])
    target.begin()
    ask(target, TXN, repeat(request), at_a_time=1_000)


def empty_transactions(target: Target) -> None:
    """100 transactions at a time, each with 2,000 nested ones that do nothing."""
    inner = pb.TxnRequest(success=[pb.RequestOp(request_txn=pb.TxnRequest())] * 63)
    target.begin()
    ask(target, TXN, repeat(pb.TxnRequest(success=[pb.RequestOp(request_txn=inner)] * 32)), at_a_time=100)


def sorted_ranges_at_once(target: Target) -> None:
    """300 streams at a time, each a range over all keys sorted by value with limit 1."""
    target.begin()
    ask(target, RANGE, repeat(LAST_BY_VALUE), at_a_time=300)


def ranges_of_an_old_revision(target: Target) -> None:
    """20 at a time: all keys as they were before another client changed every one of them."""
    with Calls(target.endpoint) as calls:
        revision = calls.call(RANGE, pb.RangeRequest(key=b"x"), pb.RangeResponse).header.revision
    ask(target, TXN, transactions(puts()), at_a_time=8)
    target.begin()
    old = pb.RangeRequest(key=FIRST, range_end=END, revision=revision, limit=1, min_mod_revision=1 << 40)
    ask(target, RANGE, repeat(old), at_a_time=20)


def deletion_of_all_keys(target: Target) -> None:
    """All 100,000 keys deleted by one request that wants their values back; then they are written again."""
    delete = pb.DeleteRangeRequest(key=FIRST, range_end=END, prev_kv=True)
    target.begin()
    while True:
        ask(target, DELETE_RANGE, [delete])
        ask(target, TXN, transactions(puts()), at_a_time=8)


def lease_with_all_keys(target: Target) -> None:
    """A lease with all 100,000 keys is revoked."""
    ask(target, GRANT, [pb.LeaseGrantRequest(TTL=600, ID=7)])
    ask(target, TXN, transactions(puts(lease=7)), at_a_time=8)
    target.begin()
    ask(target, REVOKE, [pb.LeaseRevokeRequest(ID=7)])
    threading.Event().wait()


def many_leases(target: Target) -> None:
    """As many leases as go, 500 requests at a time."""
    target.begin()
    ask(target, GRANT, repeat(pb.LeaseGrantRequest(TTL=600)), at_a_time=500)


def nested_transactions(target: Target) -> None:
    """Transactions of 1,600 puts in 16 nested ones, 4 at a time; hardly more may be in one."""
    inner = itertools.islice(transactions(puts(), size=100), 16)
    request = pb.TxnRequest(success=[pb.RequestOp(request_txn=txn) for txn in inner])
    target.begin()
    ask(target, TXN, repeat(request), at_a_time=4)


def small_operations(target: Target) -> None:
    """Transactions of 1,760 puts of a few bytes each, 64 at a time: they go into the log together."""
    small = [pb.RequestOp(request_put=pb.PutRequest(key=b"%03x" % number, prev_kv=True)) for number in range(1_760)]
    nested = [pb.TxnRequest(success=small[first : first + 110]) for first in range(0, len(small), 110)]
    request = pb.TxnRequest(success=[pb.RequestOp(request_txn=txn) for txn in nested])
    target.begin()
    ask(target, TXN, repeat(request), at_a_time=64)


def small_transactions(target: Target) -> None:
    """Transactions of 128 puts of a few bytes each, 1,000 at a time."""
    small = [pb.RequestOp(request_put=pb.PutRequest(key=b"%02x" % number)) for number in range(128)]
    target.begin()
    ask(target, TXN, repeat(pb.TxnRequest(success=small)), at_a_time=1_000)


def compaction_of_a_hot_key(target: Target) -> None:
    """All versions but the last of a key that was written 200,000 times."""
    ask(target, PUT, repeat(pb.PutRequest(key=b"hot"), 200_000), at_a_time=1_000)
    with Calls(target.endpoint) as calls:
        revision = calls.call(RANGE, pb.RangeRequest(key=b"x"), pb.RangeResponse).header.revision
    target.begin()
    ask(target, COMPACT, [pb.CompactionRequest(revision=revision)])
    threading.Event().wait()


def largest_puts(target: Target) -> None:
    """Values of 1.4 MB, 8 at a time."""
    target.begin()
    ask(target, PUT, repeat(pb.PutRequest(key=b"large", value=b"x" * 1_400_000)), at_a_time=8)


def small_puts(target: Target) -> None:
    """More small puts than the cluster can do: 2,000 at a time."""
    target.begin()
    ask(target, PUT, repeat(pb.PutRequest(key=b"small", value=b"x" * 100)), at_a_time=2_000)


def compactions_under_reads(target: Target) -> None:
    """Everything is written anew and compacted, again and again, while 8 calls at a time read everything."""
    reader = threading.Thread(target=ask, args=(target, RANGE, repeat(EVERYTHING), 8), daemon=True)
    target.begin()
    reader.start()
    with Calls(target.endpoint) as calls:
        while True:
            ask(target, TXN, transactions(puts()), at_a_time=8)
            revision = calls.call(RANGE, pb.RangeRequest(key=b"x"), pb.RangeResponse).header.revision
            ask(target, COMPACT, [pb.CompactionRequest(revision=revision)])


ATTACKS = (
    nothing,
    sorted_ranges_in_txn,
    compares_over_ranges,
    compares_at_once,
    transactions_at_once,
    empty_transactions,
    sorted_ranges_at_once,
    ranges_of_an_old_revision,
    deletion_of_all_keys,
    lease_with_all_keys,
    many_leases,
    nested_transactions,
    small_operations,
    small_transactions,
    largest_puts,
    small_puts,
    compactions_under_reads,
    compaction_of_a_hot_key,
)
