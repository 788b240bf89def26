"""Tests for encoding and decoding ZooKeeper's Jute records."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.net.wire.zookeeper import protocol
from quorate.net.wire.zookeeper.jute import NULL, JuteError, JuteReader, pack_buffer, pack_strings
from quorate.net.wire.zookeeper.protocol import (
    AclEntry,
    AuthPacket,
    ConnectRequest,
    ConnectResponse,
    Op,
    PathAndMode,
    PathAndWatch,
    SetWatches,
    Stat,
    WatcherEvent,
    read_acl,
    read_multi_results,
)


def decode_set_watches(reader: JuteReader) -> SetWatches:
    return SetWatches.decode(reader, Op.SET_WATCHES)


def decode_set_watches2(reader: JuteReader) -> SetWatches:
    return SetWatches.decode(reader, Op.SET_WATCHES2)


WATCHES = SetWatches(7, [b"/a", b"/b"], [b"/c"], [])
WATCHES2 = SetWatches(7, [b"/a"], [], [b"/b"], [b"/c"], [b"/d", b"/e"])
STAT = Stat(1, 2, 3, 4, 5, -6, 7, 8, 9, 10, 11)
ACL_ENTRY = AclEntry(31, b"world", b"anyone")

RECORDS: list[tuple[Callable[[JuteReader], object], object, bytes]] = [
    (value.decode, value, value.encode())
    for value in (
        ConnectRequest(5, 6000, 7, b"p" * 16, read_only=True),
        ConnectResponse(6000, 7, b"p" * 16),
        WatcherEvent(3, b"/a"),
        PathAndWatch(b"/a", True),
        AuthPacket(b"digest", b"user:password"),
        PathAndMode(b"/a", 1),
    )
]
RECORDS += [
    (protocol.read_stat, STAT, protocol.pack_stat(STAT)),
    (protocol.read_acl_entry, ACL_ENTRY, protocol.pack_acl_entry(ACL_ENTRY)),
    (decode_set_watches, WATCHES, WATCHES.encode(Op.SET_WATCHES)),
    (decode_set_watches2, WATCHES2, WATCHES2.encode(Op.SET_WATCHES2)),
    (read_acl, protocol.OPEN_ACL_UNSAFE, protocol.pack_acl(protocol.OPEN_ACL_UNSAFE)),
    (
        read_multi_results,
        [protocol.MultiResult(Op.DELETE), protocol.MultiResult(Op.ERROR, -101)],
        protocol.MULTI_HEADER.pack(2, False, 0)
        + protocol.MULTI_HEADER.pack(-1, False, -101)
        + (-101).to_bytes(4, "big", signed=True)
        + protocol.MULTI_END,
    ),
]


@pytest.mark.parametrize(("decode", "value", "data"), RECORDS)
def test_record_round_trips(decode: Callable[[JuteReader], object], value: object, data: bytes) -> None:
    reader = JuteReader(data)
    assert decode(reader) == value
    assert reader.remaining() == 0


@pytest.mark.parametrize(("decode", "value", "data"), RECORDS)
def test_truncated_record_is_rejected(decode: Callable[[JuteReader], object], value: object, data: bytes) -> None:
    for size in range(len(data)):
        if decode in (ConnectRequest.decode, ConnectResponse.decode) and size == len(data) - 1:
            continue  # This is the valid older format, without `readOnly`.
        with pytest.raises(JuteError):
            decode(JuteReader(data[:size]))


@given(st.binary(max_size=200), st.sampled_from([decode for decode, _, _ in RECORDS]))
def test_random_bytes_raise_only_jute_errors(data: bytes, decode: Callable[[JuteReader], object]) -> None:
    with contextlib.suppress(JuteError):
        decode(JuteReader(data))


def test_connect_request_without_read_only_flag() -> None:
    request = ConnectRequest(5, 6000, 7, b"p" * 16, has_read_only_flag=False)
    assert len(request.encode()) == 44
    assert ConnectRequest.decode(JuteReader(request.encode())) == request


def test_connect_request_encoding_matches_kazoo() -> None:
    # kazoo 2.10 sends these bytes for a new session with a timeout of 10 s.
    sent = bytes.fromhex("00000000" + "00" * 8 + "00002710" + "00" * 8 + "00000010" + "00" * 16 + "00")
    assert ConnectRequest(0, 10_000, 0, bytes(16)).encode() == sent


def test_null_and_empty_are_different() -> None:
    assert JuteReader(NULL).buffer("data") is None
    assert JuteReader(bytes(4)).buffer("data") == b""
    assert pack_buffer(None) == NULL
    assert pack_buffer(b"") == bytes(4)


def test_error_names_what_was_expected_and_found() -> None:
    with pytest.raises(JuteError, match="length of path: expected 4 bytes at offset 0, found 2"):
        JuteReader(b"ab").string("path")
    with pytest.raises(JuteError, match="path: expected a string, found null"):
        JuteReader(NULL).string("path")
    with pytest.raises(JuteError, match="length of path: expected -1 or more, found -2"):
        JuteReader(b"\xff\xff\xff\xfe").string("path")


def test_huge_count_is_rejected_before_allocation() -> None:
    with pytest.raises(JuteError, match="count of paths"):
        JuteReader(b"\x7f\xff\xff\xff" + bytes(100)).strings("paths")


@given(st.lists(st.binary(max_size=5)))
def test_string_list_round_trips(values: list[bytes]) -> None:
    assert JuteReader(pack_strings(values)).strings("values") == values
