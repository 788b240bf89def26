"""Tests for converting etcd calls into single-key operations for the linearizability checker."""

from __future__ import annotations

from quorate.checking.etcd.operations import to_kv_operations
from quorate.checking.etcd.records import Call
from quorate.checking.linearizability import Verdict, check
from quorate.checking.models import KV
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from tests.support.checking.etcd_history import EtcdHistoryBuilder


def summarize(builder: EtcdHistoryBuilder) -> list[tuple[object, ...]]:
    """Return (f, key, argument, result, whether the outcome is known) for each operation."""
    return [
        (item.f, item.key, item.argument, item.result, item.returned_at is not None)
        for item in to_kv_operations(builder.history)
    ]


def put_op(value: bytes, key: bytes = b"k") -> pb.RequestOp:
    return pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))


def if_value(value: bytes) -> pb.Compare:
    return pb.Compare(key=b"k", target=pb.Compare.VALUE, value=value)


ABSENT = pb.Compare(key=b"k", target=pb.Compare.CREATE, create_revision=0)


def test_calls_are_converted_to_kv_operations() -> None:
    builder = EtcdHistoryBuilder()
    builder.write(pb.TxnRequest(compare=[ABSENT], success=[put_op(b"a")]), process="p")
    builder.write(pb.TxnRequest(compare=[if_value(b"x")], success=[put_op(b"b"), put_op(b"b", b"o")]), process="p")
    builder.write(pb.TxnRequest(compare=[if_value(b"a")], success=[put_op(b"c"), put_op(b"c", b"o")]), process="p")
    builder.write(builder.put_request(b"k", b"d"), process="p")
    builder.read(b"k").process = "p"
    builder.write(pb.DeleteRangeRequest(key=b"k"), process="p")
    builder.write(pb.DeleteRangeRequest(key=b"k"), process="p")
    builder.read(b"k").process = "p"
    builder.put(b"not watched")
    assert summarize(builder) == [
        ("cas", "k", [None, "a"], True, True),
        ("cas", "k", ["x", "b"], False, True),
        ("cas", "k", ["a", "c"], True, True),
        ("put", "o", "c", None, True),
        ("put", "k", "d", None, True),
        ("get", "k", None, "d", True),
        ("delete", "k", None, True, True),
        ("delete", "k", None, False, True),
        ("get", "k", None, None, True),
    ]
    assert check(to_kv_operations(builder.history), KV).verdict is Verdict.VALID


def test_unknown_writes_are_kept_and_rejected_writes_are_dropped() -> None:
    builder = EtcdHistoryBuilder()
    lost = builder.lost_write(pb.TxnRequest(compare=[ABSENT], success=[put_op(b"a"), put_op(b"a", b"o")]), applied=True)
    rejected = builder.reject(pb.PutRequest(key=b"k", value=b"b"), EtcdError.NO_LEADER)
    pending_read = Call("a", pb.RangeRequest(key=b"k"), builder.now + 1)
    builder.history.calls.append(pending_read)
    for number, call in enumerate((lost, rejected, pending_read)):
        call.process = f"p{number}"
    builder.read(b"k").process = "q"
    assert summarize(builder) == [
        ("cas", "k", [None, "a"], False, False),
        ("put", "o", "a", None, False),
        ("get", "k", None, "a", True),
    ]
    assert check(to_kv_operations(builder.history), KV).verdict is Verdict.VALID


def test_a_stale_read_is_found_without_revisions() -> None:
    builder = EtcdHistoryBuilder()
    builder.write(builder.put_request(b"k", b"a"), process="p")
    builder.write(builder.put_request(b"k", b"b"), process="p")
    read = builder.read(b"k")
    read.process = "q"
    assert isinstance(read.response, pb.RangeResponse)
    read.response.kvs[0].value = b"a"
    assert check(to_kv_operations(builder.history), KV).verdict is Verdict.INVALID


def test_deletes_and_the_failure_branch_of_a_transaction_are_converted() -> None:
    delete = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"k"))
    builder = EtcdHistoryBuilder()
    builder.write(pb.TxnRequest(compare=[if_value(b"x")], failure=[put_op(b"a")]), process="p")
    builder.write(pb.TxnRequest(compare=[if_value(b"a")], success=[delete], failure=[put_op(b"b")]), process="p")
    builder.write(pb.TxnRequest(success=[put_op(b"c")]), process="p")
    builder.write(pb.TxnRequest(success=[delete]), process="p")
    builder.read(b"k").process = "p"
    assert summarize(builder) == [
        ("put", "k", "a", None, True),
        ("cas", "k", ["a", None], True, True),
        ("put", "k", "c", None, True),
        ("delete", "k", None, True, True),
        ("get", "k", None, None, True),
    ]
    assert check(to_kv_operations(builder.history), KV).verdict is Verdict.VALID
