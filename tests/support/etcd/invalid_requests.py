"""Invalid and borderline etcd requests with their expected errors, for tests of validation and of the frontend.

test_validation.py sends each request to a real etcd, which verifies that these tables match etcd's behavior.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.fast_encode import bytes_field


class Case(NamedTuple):
    """A request and the error that etcd returns for it."""

    description: str
    method: str
    request: Message
    error: EtcdError | None
    """`None` if the request succeeds."""


def put(key: bytes, **fields: Any) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, **fields))


def delete(key: bytes, range_end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key, range_end=range_end))


def read(key: bytes = b"r", **fields: Any) -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, **fields))


def nested(success: Sequence[pb.RequestOp] = (), failure: Sequence[pb.RequestOp] = ()) -> pb.RequestOp:
    return pb.RequestOp(request_txn=pb.TxnRequest(success=success, failure=failure))


def _txn(*success: pb.RequestOp, failure: Sequence[pb.RequestOp] = ()) -> pb.TxnRequest:
    return pb.TxnRequest(success=success, failure=failure)


def nested_deeply(levels: int) -> bytes:
    """Encode a single-read transaction nested in `levels` others. Python's protobuf supports only 49 levels."""
    encoded = _txn(read()).SerializeToString()
    for _ in range(levels):
        encoded = bytes_field(2, bytes_field(4, encoded))
    return encoded


_PUT, _RANGE, _DELETE, _TXN, _COMPACT, _GRANT = (
    "/etcdserverpb.KV/Put",
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/DeleteRange",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/Compact",
    "/etcdserverpb.Lease/LeaseGrant",
)
_LARGE: Final = b"x" * (3 << 19)
_CONDITION: Final = pb.Compare(key=b"c", version=0)

VALIDATION_CASES: Final = (
    Case("a put without a key", _PUT, pb.PutRequest(value=b"v"), EtcdError.EMPTY_KEY),
    Case("a range without a key", _RANGE, pb.RangeRequest(), EtcdError.EMPTY_KEY),
    Case("a range with a range end but no key", _RANGE, pb.RangeRequest(range_end=b"z"), EtcdError.EMPTY_KEY),
    Case("a deletion without a key", _DELETE, pb.DeleteRangeRequest(range_end=b"z"), EtcdError.EMPTY_KEY),
    Case(
        "a put with both a value and ignore_value",
        _PUT,
        pb.PutRequest(key=b"k", value=b"v", ignore_value=True),
        EtcdError.VALUE_PROVIDED,
    ),
    Case(
        "a put with both a lease and ignore_lease",
        _PUT,
        pb.PutRequest(key=b"k", lease=1, ignore_lease=True),
        EtcdError.LEASE_PROVIDED,
    ),
    Case(
        "the value is validated before the lease",
        _PUT,
        pb.PutRequest(key=b"k", value=b"v", lease=1, ignore_value=True, ignore_lease=True),
        EtcdError.VALUE_PROVIDED,
    ),
    Case("an empty operation", _TXN, _txn(pb.RequestOp()), EtcdError.KEY_NOT_FOUND),
    Case("a comparison without a key", _TXN, pb.TxnRequest(compare=[pb.Compare()]), EtcdError.EMPTY_KEY),
    Case(
        "a comparison without a key and an empty operation",
        _TXN,
        pb.TxnRequest(compare=[pb.Compare()], success=[pb.RequestOp()]),
        EtcdError.EMPTY_KEY,
    ),
    Case("a put without a key in a transaction", _TXN, _txn(put(b"")), EtcdError.EMPTY_KEY),
    Case("an invalid operation in the failure branch", _TXN, _txn(failure=[delete(b"")]), EtcdError.EMPTY_KEY),
    Case("an invalid operation in a nested transaction", _TXN, _txn(nested([read(b"")])), EtcdError.EMPTY_KEY),
    Case("the maximum number of operations", _TXN, _txn(*[read()] * 128), None),
    Case("one operation too many", _TXN, _txn(*[read()] * 129), EtcdError.TOO_MANY_OPS),
    Case(
        "the maximum number of operations in both branches", _TXN, _txn(*[read()] * 128, failure=[read()] * 128), None
    ),
    Case("one comparison too many", _TXN, pb.TxnRequest(compare=[_CONDITION] * 129), EtcdError.TOO_MANY_OPS),
    Case("too many operations that are also invalid", _TXN, _txn(*[read(b"")] * 129), EtcdError.TOO_MANY_OPS),
    Case("the maximum number of nested operations", _TXN, _txn(nested([read()] * 127)), None),
    Case("one nested operation too many", _TXN, _txn(nested([read()] * 128)), EtcdError.TOO_MANY_OPS),
    Case(
        "sibling transactions have separate operation limits",
        _TXN,
        _txn(nested([read()] * 64), nested([read()] * 64)),
        None,
    ),
    Case("a key put twice", _TXN, _txn(put(b"a"), put(b"a")), EtcdError.DUPLICATE_KEY),
    Case("a key put in both branches", _TXN, _txn(put(b"a"), failure=[put(b"a")]), None),
    Case("a key put twice in the failure branch", _TXN, _txn(failure=[put(b"a"), put(b"a")]), EtcdError.DUPLICATE_KEY),
    Case("a key put and deleted", _TXN, _txn(put(b"a"), delete(b"a")), EtcdError.DUPLICATE_KEY),
    Case("a key put in a deleted range", _TXN, _txn(put(b"b"), delete(b"a", b"c")), EtcdError.DUPLICATE_KEY),
    Case(
        "a key put at the start of a deleted range", _TXN, _txn(put(b"a"), delete(b"a", b"c")), EtcdError.DUPLICATE_KEY
    ),
    Case("a key put at the end of a deleted range", _TXN, _txn(put(b"c"), delete(b"a", b"c")), None),
    Case("a key put before a deleted range", _TXN, _txn(put(b"Z"), delete(b"a", b"c")), None),
    Case("a key put next to a deleted key", _TXN, _txn(put(b"a\0"), delete(b"a")), None),
    Case("a key put in an inverted deleted range", _TXN, _txn(put(b"b"), delete(b"c", b"a")), None),
    Case("a key put in an unbounded deleted range", _TXN, _txn(put(b"b"), delete(b"a", b"\0")), None),
    Case(
        "a key put in one of several deleted ranges",
        _TXN,
        _txn(delete(b"k", b"m"), delete(b"a", b"c"), delete(b"x"), delete(b"b", b"d"), put(b"cc")),
        EtcdError.DUPLICATE_KEY,
    ),
    Case(
        "keys put between several deleted ranges",
        _TXN,
        _txn(delete(b"k", b"m"), delete(b"a", b"c"), delete(b"x"), delete(b"b", b"d"), put(b"e"), put(b"d")),
        None,
    ),
    Case("a key deleted twice", _TXN, _txn(delete(b"a"), delete(b"a")), None),
    Case("a key put in both branches of a nested transaction", _TXN, _txn(nested([put(b"a")], [put(b"a")])), None),
    Case(
        "a key put inside and outside a nested transaction",
        _TXN,
        _txn(put(b"a"), nested([put(b"a")])),
        EtcdError.DUPLICATE_KEY,
    ),
    Case(
        "a key put outside and in a nested failure branch",
        _TXN,
        _txn(put(b"a"), nested((), [put(b"a")])),
        EtcdError.DUPLICATE_KEY,
    ),
    Case(
        "a key put in two nested transactions",
        _TXN,
        _txn(nested([put(b"a")]), nested((), [put(b"a")])),
        EtcdError.DUPLICATE_KEY,
    ),
    Case(
        "a key put in a nested transaction and deleted outside",
        _TXN,
        _txn(nested([put(b"b")]), delete(b"a", b"c")),
        EtcdError.DUPLICATE_KEY,
    ),
    Case(
        "a key deleted in a nested transaction and put outside",
        _TXN,
        _txn(put(b"b"), nested((), [delete(b"a", b"c")])),
        EtcdError.DUPLICATE_KEY,
    ),
    Case(
        "a key put, then deleted, in sibling transactions",
        _TXN,
        _txn(nested([put(b"a")]), nested([delete(b"a")])),
        None,
    ),
    Case(
        "a key deleted, then put, in sibling transactions",
        _TXN,
        _txn(nested([delete(b"a")]), nested([put(b"a")])),
        EtcdError.DUPLICATE_KEY,
    ),
)
"""Cases whose outcome depends only on the request and is decided before consensus."""

EXECUTION_CASES: Final = (
    Case(
        "ignore_value on a missing key",
        _PUT,
        pb.PutRequest(key=b"no", ignore_value=True),
        EtcdError.KEY_NOT_FOUND,
    ),
    Case(
        "ignore_lease on a missing key",
        _PUT,
        pb.PutRequest(key=b"no", ignore_lease=True),
        EtcdError.KEY_NOT_FOUND,
    ),
    Case("a put with an unknown lease", _PUT, pb.PutRequest(key=b"k", lease=7), EtcdError.LEASE_NOT_FOUND),
    Case("a read at a future revision", _RANGE, pb.RangeRequest(key=b"k", revision=1 << 40), EtcdError.FUTURE_REVISION),
    Case("a read at a future revision in a transaction", _TXN, _txn(read(revision=1 << 40)), EtcdError.FUTURE_REVISION),
    Case(
        "a compaction at a future revision", _COMPACT, pb.CompactionRequest(revision=1 << 40), EtcdError.FUTURE_REVISION
    ),
    Case("a compaction at a negative revision", _COMPACT, pb.CompactionRequest(revision=-5), EtcdError.COMPACTED),
    Case(
        "a lease TTL above the maximum", _GRANT, pb.LeaseGrantRequest(TTL=9_000_000_001), EtcdError.LEASE_TTL_TOO_LARGE
    ),
    Case("a put just below the size limit", _PUT, pb.PutRequest(key=b"k", value=_LARGE[:-64]), None),
    Case("a put above the size limit", _PUT, pb.PutRequest(key=b"k", value=_LARGE), EtcdError.REQUEST_TOO_LARGE),
    Case("a transaction above the size limit", _TXN, _txn(put(b"k", value=_LARGE)), EtcdError.REQUEST_TOO_LARGE),
    Case("a read above the size limit", _RANGE, pb.RangeRequest(key=_LARGE), None),
)
"""Cases whose outcome depends on the size of the request or on the store."""
