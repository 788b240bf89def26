"""Tests the encoding of the keys in a LeaseTimeToLive response."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from quorate.net.grpc.chunked_message import CHUNK_BYTES, DeferredPart
from quorate.net.wire.etcd.fast_encode import bytes_field
from quorate.services.etcd.lease.time_to_live import _append_keys
from quorate.services.etcd.mvcc.response_parts import ResponseParts


@given(st.lists(st.sampled_from([1, 127, 128, 16_383, 16_384, CHUNK_BYTES + 1]), min_size=1, max_size=20))
def test_parts_hold_every_key_and_know_their_size(sizes: list[int]) -> None:
    keys, parts, encoded = [bytes([index]) * size for index, size in enumerate(sizes)], ResponseParts(), b""
    _append_keys(keys, parts)
    for part in parts:
        assert isinstance(part, DeferredPart)
        assert len(part.encode()) == len(part) < 2 * CHUNK_BYTES
        encoded += part.encode()
    assert encoded == b"".join(bytes_field(5, key) for key in keys)
