"""Tests for the checker's etcd model. The expected responses come from etcd 3.4.23."""

from __future__ import annotations

import pytest

from quorate.checking.etcd.model import RequestRejectedError, VersionedKeyspace
from quorate.checking.etcd.order import apply_write
from quorate.checking.etcd.records import Request, Response
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError


def apply(keyspace: VersionedKeyspace, request: Request) -> Response:
    response, events = apply_write(keyspace, request, keyspace.revision)
    if events:
        keyspace.add(events)
    return response


def put(key: bytes, value: bytes = b"", **fields: object) -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value, **fields))  # type: ignore[arg-type]


def read(key: bytes, range_end: bytes = b"") -> pb.RequestOp:
    return pb.RequestOp(request_range=pb.RangeRequest(key=key, range_end=range_end))


def range_keys(keyspace: VersionedKeyspace, **fields: object) -> list[bytes]:
    response = keyspace.begin(keyspace.revision).range(pb.RangeRequest(**fields))  # type: ignore[arg-type]
    return [item.key for item in response.kvs]


@pytest.fixture
def keyspace() -> VersionedKeyspace:
    """Return a keyspace with a, b and c created at revisions 2, 3 and 4, and a deleted at 5 and recreated at 6."""
    keyspace = VersionedKeyspace()
    for key in (b"a", b"b", b"c"):
        apply(keyspace, pb.PutRequest(key=key, value=key + b"1"))
    apply(keyspace, pb.DeleteRangeRequest(key=b"a"))
    apply(keyspace, pb.PutRequest(key=b"a", value=b"a2"))
    return keyspace


def test_version_restarts_after_deletion(keyspace: VersionedKeyspace) -> None:
    apply(keyspace, pb.PutRequest(key=b"a", value=b"a3"))
    assert keyspace.get(b"a", 4) == pb.KeyValue(key=b"a", value=b"a1", create_revision=2, mod_revision=2, version=1)
    assert keyspace.get(b"a", 5) is None
    assert keyspace.get(b"a", 7) == pb.KeyValue(key=b"a", value=b"a3", create_revision=6, mod_revision=7, version=2)


def test_range_bounds_sorting_filters_and_limits(keyspace: VersionedKeyspace) -> None:
    assert range_keys(keyspace, key=b"a", range_end=b"c") == [b"a", b"b"]
    assert range_keys(keyspace, key=b"b", range_end=b"\0") == [b"b", b"c"]
    assert range_keys(keyspace, key=b"\0", range_end=b"\0") == [b"a", b"b", b"c"]
    assert range_keys(keyspace, key=b"c", range_end=b"a") == []
    assert range_keys(keyspace, key=b"a", range_end=b"d", revision=5) == [b"b", b"c"]
    by_age = {"sort_target": pb.RangeRequest.MOD, "sort_order": pb.RangeRequest.DESCEND}
    assert range_keys(keyspace, key=b"a", range_end=b"d", **by_age) == [b"a", b"c", b"b"]
    assert range_keys(keyspace, key=b"a", range_end=b"d", min_mod_revision=4, max_mod_revision=5) == [b"c"]
    limited = keyspace.begin(6).range(pb.RangeRequest(key=b"a", range_end=b"d", limit=2, keys_only=True))
    assert ([item.value for item in limited.kvs], limited.more, limited.count) == ([b"", b""], True, 3)
    counted = keyspace.begin(6).range(pb.RangeRequest(key=b"a", range_end=b"d", count_only=True))
    assert (len(counted.kvs), counted.more, counted.count) == (0, False, 3)


def test_transaction_reads_own_writes_but_compares_initial_state(keyspace: VersionedKeyspace) -> None:
    inner = pb.TxnRequest(
        compare=[pb.Compare(key=b"d", target=pb.Compare.VERSION, version=0)],
        success=[read(b"d")],
    )
    request = pb.TxnRequest(
        compare=[pb.Compare(key=b"a", range_end=b"d", target=pb.Compare.CREATE, result=pb.Compare.GREATER)],
        success=[put(b"d", b"d1"), read(b"d"), pb.RequestOp(request_txn=inner)],
    )
    response = apply(keyspace, request)
    assert isinstance(response, pb.TxnResponse)
    created = pb.KeyValue(key=b"d", value=b"d1", create_revision=7, mod_revision=7, version=1)
    assert response.succeeded
    assert list(response.responses[1].response_range.kvs) == [created]
    # The nested comparison sees the state before the put, and the nested read sees the state after it.
    assert response.responses[2].response_txn.succeeded
    assert list(response.responses[2].response_txn.responses[0].response_range.kvs) == [created]
    assert keyspace.revision == 7


def test_missing_key_has_zero_revisions_and_fails_value_compares(keyspace: VersionedKeyspace) -> None:
    for compare, expected in (
        (pb.Compare(key=b"x", target=pb.Compare.MOD, mod_revision=0), True),
        (pb.Compare(key=b"x", target=pb.Compare.VALUE, value=b""), False),
        (
            pb.Compare(key=b"x", target=pb.Compare.VALUE, result=pb.Compare.NOT_EQUAL, value=b"y"),
            False,
        ),
        (pb.Compare(key=b"a", target=pb.Compare.VALUE, result=pb.Compare.LESS, value=b"a3"), True),
        (pb.Compare(key=b"a", target=pb.Compare.LEASE, result=pb.Compare.NOT_EQUAL, lease=1), True),
    ):
        response = apply(keyspace, pb.TxnRequest(compare=[compare]))
        assert isinstance(response, pb.TxnResponse)
        assert response.succeeded is expected, compare
    assert keyspace.revision == 6


def test_ignore_flags_keep_fields_and_require_existing_key(keyspace: VersionedKeyspace) -> None:
    apply(keyspace, pb.PutRequest(key=b"a", lease=5, ignore_value=True))
    apply(keyspace, pb.PutRequest(key=b"a", value=b"a3", ignore_lease=True))
    stored = keyspace.get(b"a", 8)
    assert stored is not None
    assert (stored.value, stored.lease, stored.version) == (b"a3", 5, 3)
    assert keyspace.lease_keys(5, 8) == [b"a"]
    with pytest.raises(RequestRejectedError) as raised:
        apply(keyspace, pb.PutRequest(key=b"x", ignore_value=True))
    assert raised.value.error is EtcdError.KEY_NOT_FOUND


def test_lease_end_deletes_its_keys_in_one_revision(keyspace: VersionedKeyspace) -> None:
    for key in (b"b", b"a"):
        apply(keyspace, pb.PutRequest(key=key, lease=5))
    keyspace.add(keyspace.lease_end_events(5, keyspace.revision))
    assert [(event.type, event.kv.key, event.kv.mod_revision) for event in keyspace.changes(9)] == [
        (pb.Event.DELETE, b"a", 9),
        (pb.Event.DELETE, b"b", 9),
    ]
    assert range_keys(keyspace, key=b"\0", range_end=b"\0") == [b"c"]
