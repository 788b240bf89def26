"""Tests for request validation before consensus, compared with a real etcd."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import grpc
import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.fast_encode import bytes_field
from quorate.services.etcd.pipeline import validation
from tests.support.deadlines import scaled
from tests.support.etcd.invalid_requests import EXECUTION_CASES, VALIDATION_CASES, Case, nested, put, read
from tests.support.etcd.servers import EtcdApiCluster

CHECKS: dict[type, Callable[[Any], EtcdError | None]] = {
    pb.RangeRequest: validation.check_range,
    pb.PutRequest: validation.check_put,
    pb.DeleteRangeRequest: validation.check_delete_range,
    pb.TxnRequest: lambda request: validation.TxnValidator(128).check(request),
}


@pytest.mark.parametrize("case", VALIDATION_CASES, ids=lambda case: case.description)
def test_validation_returns_expected_error(case: Case) -> None:
    assert CHECKS[type(case.request)](case.request) is case.error


@pytest.mark.parametrize("item", [b"\x0a\0", b"\x12\0", b"\x1a\x02\x0a\0", b"\x7b\x7c\x12\x80\0"])
@pytest.mark.parametrize("depth", [0, 3])
def test_flood_of_operations_is_recognized_without_decoding(item: bytes, depth: int) -> None:
    message = item * 100_000
    for _ in range(depth):
        message = bytes_field(3, bytes_field(4, message))
    assert validation.has_too_many_fields(message, 128)


def test_largest_valid_transaction_is_not_taken_for_a_flood() -> None:
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"%d" % n, value=b"\x12\0" * 100)) for n in range(111)]
    branch = pb.RequestOp(request_txn=pb.TxnRequest(success=puts))
    message = pb.TxnRequest(success=[branch] * 9, failure=[branch] * 9).SerializeToString()
    assert not validation.has_too_many_fields(message, 128)
    assert not validation.has_too_many_fields(message[:-7] + b"\xff" * 20, 128)


@pytest.mark.processes
@pytest.mark.parametrize("case", [*VALIDATION_CASES, *EXECUTION_CASES], ids=lambda case: case.description)
def test_real_etcd_returns_expected_error(case: Case, etcd: EtcdApiCluster) -> None:
    with grpc.insecure_channel(etcd.endpoints[0]) as channel:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(case.method)
        if case.error is None:
            call(case.request.SerializeToString(), timeout=scaled(10))
        else:
            with pytest.raises(grpc.RpcError) as exc_info:
                call(case.request.SerializeToString(), timeout=scaled(10))
            assert (exc_info.value.code().name, exc_info.value.details()) == (case.error.code.name, case.error.message)


@pytest.mark.parametrize(
    "request_",
    [
        pb.RangeRequest(key=b"k", sort_order=3),  # type: ignore[arg-type]
        pb.RangeRequest(key=b"k", sort_target=5),  # type: ignore[arg-type]
        pb.RangeRequest(key=b"k", sort_order=-1),  # type: ignore[arg-type]
    ],
)
def test_invalid_sort_order_or_target_is_rejected(request_: pb.RangeRequest) -> None:
    """etcd 3.4 crashes on these requests, and later versions return this error."""
    assert validation.check_range(request_) is EtcdError.INVALID_SORT_OPTION


def test_nested_txn_with_too_many_total_operations_is_rejected() -> None:
    """etcd's limits allow these 40 x 40 x 40 operations, because no nesting path adds up to more than 120."""
    leaves = nested([read()] * 40)
    request = pb.TxnRequest(success=[nested([leaves] * 40)] * 40)
    assert validation.TxnValidator(128).check(request) is EtcdError.TOO_MANY_OPS


def test_txn_with_many_disjoint_puts_and_deletes_is_valid() -> None:
    request = pb.TxnRequest(
        success=[
            nested(
                [put(b"%d/%d" % (group, number)) for number in range(60)]
                + [
                    pb.RequestOp(
                        request_delete_range=pb.DeleteRangeRequest(key=b"d%d/%d" % (group, number), range_end=b"e")
                    )
                    for number in range(50)
                ]
            )
            for group in range(18)
        ]
    )
    assert validation.TxnValidator(128).check(request) is None


def test_txn_is_serializable_only_if_all_its_reads_are() -> None:
    serializable, linearizable = read(serializable=True), read()
    assert validation.is_serializable(pb.TxnRequest(success=[serializable], failure=[serializable]))
    assert not validation.is_serializable(pb.TxnRequest(success=[serializable, linearizable]))
    assert not validation.is_serializable(pb.TxnRequest(success=[serializable], failure=[linearizable]))


def test_comparisons_alone_are_linearizable() -> None:
    """etcd 3.4 evaluates them on the node's local state, whereas Quorate waits for a read index."""
    assert not validation.is_serializable(pb.TxnRequest(compare=[pb.Compare(key=b"k", version=0)]))


@pytest.mark.integration
def test_manual_nested_txn_encoding_matches_protobuf() -> None:
    inner = pb.TxnRequest(success=[read()])
    outer = pb.TxnRequest(success=[pb.RequestOp(request_txn=inner)])
    assert bytes_field(2, bytes_field(4, inner.SerializeToString())) == outer.SerializeToString()
