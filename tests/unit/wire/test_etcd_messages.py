"""Tests that our etcd messages have the same bytes and values as those generated from `etcd.proto`."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message as ProtobufMessage
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd import messages, protobuf
from quorate.wire.etcd.messages import Compare, KeyValue, MalformedMessage, PutRequest, RangeResponse, TxnRequest

BEYOND_ETCD_PROTO = {"AuthenticateRequest", "AuthenticateResponse"}
"""These messages are left out of the comparison. `tests/unit/client/etcd/test_tls_and_auth.py` checks them against a
real etcd.
"""
NAMES = sorted(set(messages.__all__) - BEYOND_ETCD_PROTO - {"MalformedMessage"})

NO_DEADLINE = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
SCALAR_STRATEGIES = {
    FieldDescriptor.TYPE_INT64: st.integers(-(1 << 63), (1 << 63) - 1) | st.integers(-2, 300),
    FieldDescriptor.TYPE_UINT64: st.integers(0, (1 << 64) - 1) | st.integers(0, 300),
    FieldDescriptor.TYPE_BOOL: st.booleans(),
    FieldDescriptor.TYPE_BYTES: st.binary(max_size=200),
    FieldDescriptor.TYPE_STRING: st.text(max_size=80),
}


def values(field: FieldDescriptor, depth: int) -> st.SearchStrategy[Any]:
    if field.message_type is not None:
        element: st.SearchStrategy[Any] = pairs(field.message_type.name, depth - 1)
    elif field.enum_type is not None:
        element = st.sampled_from([value.number for value in field.enum_type.values])
    else:
        element = SCALAR_STRATEGIES[field.type]
    return st.lists(element, max_size=2) if field.is_repeated else element


@st.composite
def pairs(draw: st.DrawFn, name: str, depth: int = 2) -> tuple[Any, ProtobufMessage]:
    """Generate one message in both implementations, with its fields passed in any order."""
    descriptor = pb.DESCRIPTOR.message_types_by_name[name]
    fields = [field for field in descriptor.fields if depth or field.message_type is None]
    chosen = draw(st.lists(st.sampled_from(fields), unique_by=lambda field: field.name)) if fields else []
    ours: dict[str, Any] = {}
    reference: dict[str, Any] = {}
    oneofs = set()
    for field in chosen:
        if field.containing_oneof is not None:
            if field.containing_oneof.name in oneofs:
                continue
            oneofs.add(field.containing_oneof.name)
        value = draw(values(field, depth))
        if field.message_type is None:
            ours[field.name] = reference[field.name] = value
        elif field.is_repeated:
            ours[field.name], reference[field.name] = (
                [our_item for our_item, _ in value],
                [reference_item for _, reference_item in value],
            )
        else:
            ours[field.name], reference[field.name] = value
    return getattr(messages, name)(**ours), getattr(pb, name)(**reference)


@pytest.mark.parametrize("name", NAMES)
def test_encoding_and_decoding_match_protobuf(name: str) -> None:
    @settings(NO_DEADLINE, max_examples=30)
    @given(pairs(name))
    def check(pair: tuple[Any, Any]) -> None:
        ours, reference = pair
        data = ours.SerializeToString()
        assert data == reference.SerializeToString(deterministic=True)
        assert type(ours).FromString(data) == ours
        assert_same(type(ours).FromString(data), reference)

    check()


def assert_same(ours: Any, reference: Any) -> None:
    """Assert that all fields are equal, including the absent ones."""
    for field in reference.DESCRIPTOR.fields:
        value, reference_value = getattr(ours, field.name), getattr(reference, field.name)
        if field.has_presence:
            assert ours.HasField(field.name) == reference.HasField(field.name)
        if field.message_type is None:
            assert value == (list(reference_value) if field.is_repeated else reference_value)
        elif field.is_repeated:
            for item, reference_item in zip(value, reference_value, strict=True):
                assert_same(item, reference_item)
        elif reference.HasField(field.name):
            assert_same(value, reference_value)
        else:
            assert value == type(value)()


@pytest.mark.parametrize("name", NAMES)
def test_enums_have_the_same_values(name: str) -> None:
    for enum in pb.DESCRIPTOR.message_types_by_name[name].enum_types:
        for value in enum.values:
            assert getattr(getattr(messages, name), value.name) == value.number


@NO_DEADLINE
@given(st.binary(max_size=60), st.sampled_from(["RangeResponse", "TxnResponse", "WatchResponse", "StatusResponse"]))
def test_arbitrary_bytes_decode_or_raise_malformed_message(data: bytes, name: str) -> None:
    try:
        getattr(messages, name).FromString(data)
    except MalformedMessage:
        return


@NO_DEADLINE
@given(pairs("RangeResponse"), st.data())
def test_truncated_message_is_handled_as_in_protobuf(pair: tuple[Any, Any], data: st.DataObject) -> None:
    encoded = pair[0].SerializeToString()
    size = data.draw(st.integers(0, len(encoded)))
    if size == len(encoded):
        return
    try:
        pb.RangeResponse.FromString(encoded[:size])
    except Exception:
        with pytest.raises(MalformedMessage):
            RangeResponse.FromString(encoded[:size])
    else:
        assert_same(RangeResponse.FromString(encoded[:size]), pb.RangeResponse.FromString(encoded[:size]))


def test_unknown_fields_are_skipped() -> None:
    class NewerMessage(protobuf.Message):
        """A message from a newer schema, with fields that `KeyValue` does not have."""

        key: bytes = protobuf.bytes_(1)
        number: int = protobuf.int64(90)
        name: str = protobuf.string(91)
        inner: KeyValue = protobuf.message(92, KeyValue)

    newer = NewerMessage(key=b"k", number=-1, name="n" * 200, inner=KeyValue(key=b"i")).SerializeToString()
    fixed = b"\x99\x06" + b"8" * 8 + b"\x9d\x06" + b"4" * 4  # Fixed-width numbers in field 99.
    assert KeyValue.FromString(fixed + newer + b"\x28\x01") == KeyValue.FromString(newer) == KeyValue(key=b"k")


@pytest.mark.parametrize(
    "data",
    [
        *(b"\x0a", b"\x0a\x05k", b"\x10", b"\x10\x80", b"\x10" + b"\xff" * 11, b"\x0f", b"\x9a\x06\x05k", b"\x99\x06k"),
        b"\x80" * 12,
    ],
)
def test_malformed_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(MalformedMessage, match=r"KeyValue|ten bytes|wire type"):
        KeyValue.FromString(data)


def test_invalid_field_names_and_values_raise() -> None:
    with pytest.raises(TypeError, match="PutRequest has no field size"):
        PutRequest(key=b"k", size=1).SerializeToString()  # type: ignore[call-arg]
    with pytest.raises(TypeError):
        PutRequest(key="k").SerializeToString()  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="64 bits"):
        PutRequest(lease=1 << 64).SerializeToString()


def test_absent_fields_read_as_defaults() -> None:
    compare = Compare(create_revision=0)
    assert compare.HasField("create_revision")
    assert not compare.HasField("version")
    assert RangeResponse().header.revision == 0
    txn = TxnRequest()
    txn.compare.append(compare)
    assert txn == TxnRequest(compare=[compare]) != TxnRequest()
    assert repr(txn) == "TxnRequest(compare=[Compare(create_revision=0)])"
