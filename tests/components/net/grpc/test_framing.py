"""Tests for encoding and decoding gRPC's length-prefixed messages."""

from __future__ import annotations

import gzip

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.net.grpc.framing import GZIP, MessageDecoder, encode_message
from quorate.net.grpc.status import Code, GrpcError

LIMIT_BYTES = 1000


def encode_gzipped(message: bytes) -> bytes:
    compressed = gzip.compress(message)
    return b"\x01" + len(compressed).to_bytes(4, "big") + compressed


def split_at(data: bytes, offsets: list[int]) -> list[bytes]:
    ends = sorted(place % (len(data) + 1) for place in offsets)
    return [data[start:end] for start, end in zip([0, *ends], [*ends, len(data)], strict=True)]


def feed_all(decoder: MessageDecoder, *parts: bytes) -> list[bytes]:
    return [message for part in parts for message in decoder.feed(part)]


@given(st.lists(st.tuples(st.binary(max_size=50), st.booleans())), st.lists(st.integers(0, 10_000)))
def test_messages_round_trip(messages: list[tuple[bytes, bool]], offsets: list[int]) -> None:
    data = b"".join(
        encode_gzipped(message) if is_compressed else encode_message(message) for message, is_compressed in messages
    )
    decoder = MessageDecoder(LIMIT_BYTES, GZIP)
    assert feed_all(decoder, *split_at(data, offsets)) == [message for message, _ in messages]
    assert decoder.buffered_bytes == 0


@given(st.binary(), st.lists(st.integers(0, 10_000)))
def test_decoding_is_independent_of_chunk_boundaries(data: bytes, offsets: list[int]) -> None:
    def decode(parts: list[bytes]) -> object:
        decoder = MessageDecoder(LIMIT_BYTES, GZIP)
        messages = []
        try:
            for part in parts:
                messages += decoder.feed(part)
        except GrpcError as error:
            return str(error)
        return messages, decoder.buffered_bytes

    assert decode([data]) == decode(split_at(data, offsets))


def test_message_of_maximum_size_is_accepted() -> None:
    assert MessageDecoder(LIMIT_BYTES).feed(encode_message(bytes(LIMIT_BYTES))) == [bytes(LIMIT_BYTES)]
    assert MessageDecoder(LIMIT_BYTES, GZIP).feed(encode_gzipped(bytes(LIMIT_BYTES))) == [bytes(LIMIT_BYTES)]


def test_oversized_message_is_rejected_by_its_length_prefix() -> None:
    with pytest.raises(GrpcError) as raised:
        MessageDecoder(LIMIT_BYTES).feed(b"\x00" + (LIMIT_BYTES + 1).to_bytes(4, "big"))
    assert raised.value.code is Code.RESOURCE_EXHAUSTED
    assert raised.value.message == "grpc: received message larger than max (1001 vs. 1000)"


@pytest.mark.integration
def test_decompression_bomb_is_rejected() -> None:
    with pytest.raises(GrpcError) as raised:
        MessageDecoder(1 << 20, GZIP).feed(encode_gzipped(bytes(1 << 26)))
    assert raised.value.code is Code.RESOURCE_EXHAUSTED


@pytest.mark.parametrize(
    ("encoding", "data"),
    [
        pytest.param("identity", b"\x02\x00\x00\x00\x00", id="unknown flag"),
        pytest.param("identity", encode_gzipped(b"hello"), id="compressed without a declared encoding"),
        pytest.param("gzip", b"\x01\x00\x00\x00\x03abc", id="invalid gzip"),
        pytest.param("gzip", b"\x01\x00\x00\x00\x14" + gzip.compress(b"hello, hello")[:20], id="truncated gzip"),
    ],
)
def test_malformed_message_is_an_internal_error(encoding: str, data: bytes) -> None:
    with pytest.raises(GrpcError) as raised:
        MessageDecoder(LIMIT_BYTES, encoding).feed(data)
    assert raised.value.code is Code.INTERNAL
