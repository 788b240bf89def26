"""Tests for length-prefixed framing: reassembly from arbitrary chunks, and the frame size limit."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.framing import KEEP_ALIVE, FrameDecoder, FrameEncoder, FrameError, with_length


@given(
    values=st.lists(st.lists(st.integers(0, 1 << 40), max_size=20), max_size=20),
    chunk_sizes=st.lists(st.integers(1, 50)),
)
def test_frames_are_reassembled_from_arbitrary_chunks(values: list[list[int]], chunk_sizes: list[int]) -> None:
    encoder = FrameEncoder()
    stream = b"".join(bytes(encoder.encode(value)) + KEEP_ALIVE for value in values)
    decoder = FrameDecoder(1 << 16)
    bodies: list[bytes] = []
    start = 0
    for size in [*chunk_sizes, len(stream) + 1]:
        bodies += decoder.feed(stream[start : start + size])
        start += size
    assert [msgspec.msgpack.decode(body) for body in bodies if body] == values
    assert bodies.count(b"") == len(values)


def test_oversized_frame_is_rejected_before_it_is_buffered() -> None:
    decoder = FrameDecoder(100)
    assert decoder.feed(b"\x00\x00\x00\x64") == []
    with pytest.raises(FrameError, match="101 bytes"):
        FrameDecoder(100).feed(b"\x00\x00\x00\x65")


@given(chunks=st.lists(st.binary(max_size=300), max_size=20))
def test_random_bytes_give_bodies_or_a_frame_error(chunks: list[bytes]) -> None:
    decoder = FrameDecoder(1000)
    try:
        for chunk in chunks:
            for body in decoder.feed(chunk):
                assert len(body) <= 1000
    except FrameError:
        pass


@pytest.mark.parametrize("invalid", [b"", bytes(9)])
def test_frames_before_an_invalid_one_are_yielded(invalid: bytes) -> None:
    frames = FrameDecoder(8, min_frame_bytes=1).frames(with_length(b"valid") + with_length(invalid))
    assert next(frames) == b"valid"
    with pytest.raises(FrameError):
        next(frames)
