"""Our own messages beside those that protobuf's compiler makes of `etcd.proto`: same bytes, same values."""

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
"""No server of ours takes them: `test_etcd_users` shows them to etcd."""
NAMES = sorted(set(messages.__all__) - BEYOND_ETCD_PROTO - {"MalformedMessage"})

PATIENT = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
SIZES = {
    FieldDescriptor.TYPE_INT64: st.integers(-(1 << 63), (1 << 63) - 1) | st.integers(-2, 300),
    FieldDescriptor.TYPE_UINT64: st.integers(0, (1 << 64) - 1) | st.integers(0, 300),
    FieldDescriptor.TYPE_BOOL: st.booleans(),
    FieldDescriptor.TYPE_BYTES: st.binary(max_size=200),
    FieldDescriptor.TYPE_STRING: st.text(max_size=80),
}


def values(field: FieldDescriptor, depth: int) -> st.SearchStrategy[Any]:
    if field.message_type is not None:
        one: st.SearchStrategy[Any] = pairs(field.message_type.name, depth - 1)
    elif field.enum_type is not None:
        one = st.sampled_from([value.number for value in field.enum_type.values])
    else:
        one = SIZES[field.type]
    return st.lists(one, max_size=2) if field.is_repeated else one


@st.composite
def pairs(draw: st.DrawFn, name: str, depth: int = 2) -> tuple[Any, ProtobufMessage]:
    """The same message in both ways, with its fields named in any order."""
    descriptor = pb.DESCRIPTOR.message_types_by_name[name]
    fields = [field for field in descriptor.fields if depth or field.message_type is None]
    chosen = draw(st.lists(st.sampled_from(fields), unique_by=lambda field: field.name)) if fields else []
    ours: dict[str, Any] = {}
    theirs: dict[str, Any] = {}
    oneofs = set()
    for field in chosen:
        if field.containing_oneof is not None:
            if field.containing_oneof.name in oneofs:
                continue
            oneofs.add(field.containing_oneof.name)
        value = draw(values(field, depth))
        if field.message_type is None:
            ours[field.name] = theirs[field.name] = value
        elif field.is_repeated:
            ours[field.name], theirs[field.name] = [one for one, _ in value], [other for _, other in value]
        else:
            ours[field.name], theirs[field.name] = value
    return getattr(messages, name)(**ours), getattr(pb, name)(**theirs)


@pytest.mark.parametrize("name", NAMES)
def test_both_write_the_same_bytes_and_read_each_other(name: str) -> None:
    @settings(PATIENT, max_examples=30)
    @given(pairs(name))
    def check(pair: tuple[Any, Any]) -> None:
        ours, theirs = pair
        data = ours.SerializeToString()
        assert data == theirs.SerializeToString(deterministic=True)
        assert type(ours).FromString(data) == ours
        assert_same(type(ours).FromString(data), theirs)

    check()


def assert_same(ours: Any, theirs: Any) -> None:
    """Every field, also those that are not there."""
    for field in theirs.DESCRIPTOR.fields:
        one, other = getattr(ours, field.name), getattr(theirs, field.name)
        if field.has_presence:
            assert ours.HasField(field.name) == theirs.HasField(field.name)
        if field.message_type is None:
            assert one == (list(other) if field.is_repeated else other)
        elif field.is_repeated:
            for item, its_twin in zip(one, other, strict=True):
                assert_same(item, its_twin)
        elif theirs.HasField(field.name):
            assert_same(one, other)
        else:
            assert one == type(one)()


@pytest.mark.parametrize("name", NAMES)
def test_enums_have_the_same_values(name: str) -> None:
    for enum in pb.DESCRIPTOR.message_types_by_name[name].enum_types:
        for value in enum.values:
            assert getattr(getattr(messages, name), value.name) == value.number


@PATIENT
@given(st.binary(max_size=60), st.sampled_from(["RangeResponse", "TxnResponse", "WatchResponse", "StatusResponse"]))
def test_any_bytes_are_read_or_refused(data: bytes, name: str) -> None:
    try:
        getattr(messages, name).FromString(data)
    except MalformedMessage:
        return


@PATIENT
@given(pairs("RangeResponse"), st.data())
def test_a_message_that_was_cut_is_refused_or_another(pair: tuple[Any, Any], data: st.DataObject) -> None:
    whole = pair[0].SerializeToString()
    size = data.draw(st.integers(0, len(whole)))
    if size == len(whole):
        return
    try:
        pb.RangeResponse.FromString(whole[:size])
    except Exception:
        with pytest.raises(MalformedMessage):
            RangeResponse.FromString(whole[:size])
    else:
        assert_same(RangeResponse.FromString(whole[:size]), pb.RangeResponse.FromString(whole[:size]))


def test_unknown_fields_are_skipped() -> None:
    class Later(protobuf.Message):
        key: bytes = protobuf.octets(1)
        number: int = protobuf.int64(90)
        name: str = protobuf.text(91)
        inner: KeyValue = protobuf.message(92, KeyValue)

    later = Later(key=b"k", number=-1, name="n" * 200, inner=KeyValue(key=b"i")).SerializeToString()
    fixed = b"\x99\x06" + b"8" * 8 + b"\x9d\x06" + b"4" * 4  # numbers of a fixed width, field 99
    assert KeyValue.FromString(fixed + later + b"\x28\x01") == KeyValue.FromString(later) == KeyValue(key=b"k")


@pytest.mark.parametrize(
    "data",
    [
        *(b"\x0a", b"\x0a\x05k", b"\x10", b"\x10\x80", b"\x10" + b"\xff" * 11, b"\x0f", b"\x9a\x06\x05k", b"\x99\x06k"),
        b"\x80" * 12,
    ],
)
def test_malformed_bytes_are_refused(data: bytes) -> None:
    with pytest.raises(MalformedMessage, match=r"KeyValue|ten bytes|wire type"):
        KeyValue.FromString(data)


def test_nothing_wrong_is_sent() -> None:
    with pytest.raises(TypeError, match="PutRequest has no size"):
        PutRequest(key=b"k", size=1).SerializeToString()  # type: ignore[call-arg]
    with pytest.raises(TypeError):
        PutRequest(key="k").SerializeToString()  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="64 bits"):
        PutRequest(lease=1 << 64).SerializeToString()


def test_what_is_absent_reads_as_empty() -> None:
    compare = Compare(create_revision=0)
    assert compare.HasField("create_revision")
    assert not compare.HasField("version")
    assert RangeResponse().header.revision == 0
    txn = TxnRequest()
    txn.compare.append(compare)
    assert txn == TxnRequest(compare=[compare]) != TxnRequest()
    assert repr(txn) == "TxnRequest(compare=[Compare(create_revision=0)])"
