"""Tests for encoding HTTP/2 header blocks and caching decoded ones."""

from __future__ import annotations

import hpack
import pytest
from hypothesis import given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from quorate.net.http2.errors import ProtocolError
from quorate.net.http2.events import RequestReceived
from quorate.net.http2.headers import HeaderBlockDecoder, Headers, encode_headers
from quorate.net.http2.limits import Http2Limits
from tests.support.net.http2_endpoints import REQUEST_PAIRS, ManualPeer, headers


def test_golden_blocks() -> None:
    assert encode_headers([(":status", "200")]) == b"\x88"
    assert encode_headers([(":method", "POST"), (":scheme", "http"), (":path", "/a")]) == b"\x83\x86\x04\x02/a"
    assert encode_headers([("content-type", "application/grpc")]) == b"\x0f\x10\x10application/grpc"
    assert encode_headers([("grpc-status", "0")]) == b"\x00\x0bgrpc-status\x010"


names = st.from_regex(r"[a-z][a-z0-9\-]{0,20}", fullmatch=True)
values = st.text(st.characters(min_codepoint=33, max_codepoint=255, exclude_characters="\x7f"), max_size=300)


@pytest.mark.integration
@hypothesis_settings(deadline=None)
@given(st.lists(st.tuples(names, values), max_size=20))
def test_encoded_blocks_round_trip_without_dynamic_table(pairs: list[tuple[str, str]]) -> None:
    block = encode_headers(pairs)
    decoder = hpack.Decoder()
    for _ in range(2):
        decoded = [(bytes(n).decode("latin-1"), bytes(v).decode("latin-1")) for n, v in decoder.decode(block, raw=True)]
        assert decoded == pairs
    assert not decoder.header_table.dynamic_entries
    assert Headers([(name.encode(), value.encode("latin-1")) for name, value in pairs]).fields == tuple(pairs)


def test_encoding_invalid_header_fails_assertion() -> None:
    for pair in (("Name", "x"), ("name", "a\nb"), ("na me", "x"), ("name", " x")):
        with pytest.raises(AssertionError):
            encode_headers([pair])


def test_repeated_headers_are_the_same_object() -> None:
    """Real clients add the fields to the dynamic table in the first request, and send only their indexes afterwards."""
    peer = ManualPeer()
    encoder = hpack.Encoder()
    blocks = [encoder.encode(REQUEST_PAIRS) for _ in range(4)]
    assert blocks[1] == blocks[2] != blocks[0]
    seen = []
    for number, block in enumerate(blocks):
        (event,) = peer.send(headers(2 * number + 1, block))
        assert isinstance(event, RequestReceived) and event.headers.path == "/etcdserverpb.KV/Range"
        seen.append(event.headers)
    assert seen[1] is seen[2] is seen[3]


def test_blocks_with_unindexed_literals_are_cached() -> None:
    """nghttp2 never indexes :path and content-length."""
    decoder = HeaderBlockDecoder(Http2Limits())
    block = b"\x83\x86\x04\x02/a"
    assert decoder.decode(block) is decoder.decode(block)


def test_cache_is_invalidated_when_table_changes() -> None:
    decoder = HeaderBlockDecoder(Http2Limits())
    add = b"\x40\x01n\x01"
    decoder.decode(add + b"1")
    first = decoder.decode(b"\xbe")
    assert first.fields == (("n", "1"),) and decoder.decode(b"\xbe") is first
    decoder.decode(add + b"2")
    assert decoder.decode(b"\xbe").fields == (("n", "2"),), "the same index now refers to a different field"
    decoder.decode(b"\x20\x3f\xe1\x1f")  # Shrink the table to zero and grow it again.
    with pytest.raises(ProtocolError):
        decoder.decode(b"\xbe")


@hypothesis_settings(deadline=None)
@given(st.lists(st.lists(st.sampled_from(["a", "b", "c", "d"]), min_size=1, max_size=6), max_size=40))
def test_cached_result_matches_encoded_fields(requests: list[list[str]]) -> None:
    encoder = hpack.Encoder()
    encoder.header_table_size = 100  # The table holds two entries, so evictions are frequent.
    decoder = HeaderBlockDecoder(Http2Limits())
    for request in requests:
        pairs = tuple((name, name) for name in request)
        assert decoder.decode(encoder.encode(pairs)).fields == pairs


def test_block_cache_is_bounded() -> None:
    decoder = HeaderBlockDecoder(Http2Limits())
    for number in range(2_000):
        decoder.decode(b"\0\1n\4%4d" % number)
        assert len(decoder.block_cache) <= 256
    for number in range(200):
        decoder.decode(encode_headers([("n", "x" * 5_000), ("m", str(number))]))
        assert sum(map(len, decoder.block_cache)) < 45_000
