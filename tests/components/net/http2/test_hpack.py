"""Differential tests of Quorate's HPACK decoder against the `hpack` library.

Both must produce the same fields, errors and dynamic table after each block.
"""

from __future__ import annotations

import random
from collections import deque
from typing import NamedTuple

import hpack
import pytest
from hpack import HPACKError, NeverIndexedHeaderTuple, OversizedHeaderListError
from hypothesis import HealthCheck, given
from hypothesis import settings as hypothesis_settings
from hypothesis import strategies as st

from quorate.net.http2.errors import ErrorCode, ProtocolError
from quorate.net.http2.headers import HeaderBlockDecoder, Headers
from quorate.net.http2.hpack_fast_path import Field, HpackDecoder
from quorate.net.http2.limits import Http2Limits

pytestmark = pytest.mark.integration


LIMIT_BYTES = 1_500
"""Header list size limit, small enough that the tests sometimes exceed it."""


class DecodeResult(NamedTuple):
    """The fields or error from decoding one block, and the resulting dynamic table."""

    fields: list[Field] | None
    error: type[HPACKError] | None
    """`OversizedHeaderListError`, or `HPACKError` for any other error."""
    table: deque[Field] | None
    table_bytes: int


class ReferenceDecoder:
    """The `hpack` decoder, plus the limit of two table size updates per block, which `hpack` does not enforce."""

    def __init__(self) -> None:
        self.decoder = hpack.Decoder(max_header_list_size=LIMIT_BYTES)

    def decode(self, block: bytes) -> DecodeResult:
        table = self.decoder.header_table
        try:
            if count_size_updates(block) > 2:
                raise HPACKError
            fields = [(bytes(name), bytes(value)) for name, value in self.decoder.decode(block, raw=True)]
        except OversizedHeaderListError:
            return DecodeResult(None, OversizedHeaderListError, None, 0)
        except HPACKError:
            return DecodeResult(None, HPACKError, None, 0)
        return DecodeResult(fields, None, table.dynamic_entries, table.maxsize)


def count_size_updates(block: bytes) -> int:
    """Return the number of table size updates at the start of `block`."""
    count = 0
    while block and block[0] & 0xE0 == 0x20:
        count += 1
        is_long = block[0] == 0x3F
        block = block[1:]
        if is_long:
            block = block.lstrip(bytes(range(0x80, 0x100)))[1:]
    return count


class FastDecoder:
    """Adapts `HpackDecoder` to return a `DecodeResult`."""

    def __init__(self) -> None:
        self.decoder = HpackDecoder(LIMIT_BYTES)

    def decode(self, block: bytes) -> DecodeResult:
        try:
            fields, last_literal = self.decoder.decode(block)
        except OversizedHeaderListError:
            return DecodeResult(None, OversizedHeaderListError, None, 0)
        except HPACKError:
            return DecodeResult(None, HPACKError, None, 0)
        assert -1 <= last_literal < len(fields)
        if sum(32 + len(name) + len(value) for name, value in fields) > LIMIT_BYTES:
            # `HpackDecoder` leaves this check to its caller.
            return DecodeResult(None, OversizedHeaderListError, None, 0)
        table = self.decoder._table
        return DecodeResult(fields, None, table.dynamic_entries, table.maxsize)


NAMES = [b":method", b":path", b":status", b"te", b"grpc-timeout", b"content-type", b"x-y", b"Z", b"", b"n" * 130]
VALUES = [b"POST", b"/", b"/a/b", b"trailers", b"4999876u", b"5S", b"", b"\xff\0", b"v" * 126, b"v" * 127, b"v" * 253]
names = st.sampled_from(NAMES) | st.binary(max_size=4)
values = st.sampled_from(VALUES) | st.binary(max_size=9) | st.integers(1, 10**8 - 1).map(lambda n: b"%du" % n)
pairs = st.lists(st.tuples(names, values, st.booleans()), max_size=9)


class BlockSpec(NamedTuple):
    """Describes a header block and how to encode it."""

    fields: list[tuple[bytes, bytes, bool]]
    """Name, value and whether the field is sensitive. Sensitive fields are never indexed."""
    uses_huffman: bool
    table_bytes: list[int]
    unindexed: list[Field]
    """Literals without indexing, appended after the other fields. The `hpack` encoder never produces these."""
    repeats: int


clean_blocks = st.builds(
    BlockSpec,
    pairs,
    st.booleans(),
    st.lists(st.sampled_from([0, 40, 100, 300, 4096]), max_size=1),
    st.lists(st.tuples(names, values), max_size=2),
    st.integers(1, 3),
)


def encode_string(text: bytes) -> bytes:
    return bytes(hpack.hpack.encode_integer(len(text), 7)) + text


def encode(encoder: hpack.Encoder, block: BlockSpec) -> list[bytes]:
    """Encode the same header list `repeats` times. Later encodings find more of its fields in the dynamic table."""
    for size in block.table_bytes:
        encoder.header_table_size = size
    fields = [
        NeverIndexedHeaderTuple(name, value) if is_sensitive else (name, value)
        for name, value, is_sensitive in block.fields
    ]
    tail = b"".join(b"\0" + encode_string(name) + encode_string(value) for name, value in block.unindexed)
    return [encoder.encode(fields, huffman=block.uses_huffman) + tail for _ in range(block.repeats)]


def compare(blocks: list[bytes]) -> list[DecodeResult]:
    """Check that both decoders agree on each block, up to the first error, which would close a connection."""
    reference, decoder = ReferenceDecoder(), FastDecoder()
    results: list[DecodeResult] = []
    for block in blocks:
        expected = reference.decode(block)
        assert decoder.decode(block) == expected, block.hex()
        results.append(expected)
        if expected.error:
            break
    return results


@hypothesis_settings(deadline=None)
@given(st.lists(clean_blocks, max_size=12))
def test_valid_blocks_match_reference(requests: list[BlockSpec]) -> None:
    encoder = hpack.Encoder()
    blocks = [block for request in requests for block in encode(encoder, request)]
    results = compare(blocks)
    assert all(result.error is not HPACKError for result in results)


mutations = st.lists(
    st.tuples(st.integers(0, 10**6), st.integers(0, 255), st.sampled_from(["change", "insert", "delete"])), max_size=3
)


@hypothesis_settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(st.tuples(clean_blocks, mutations), max_size=8))
def test_mutated_blocks_match_reference(requests: list[tuple[BlockSpec, list[tuple[int, int, str]]]]) -> None:
    encoder = hpack.Encoder()
    blocks = []
    for request, edits in requests:
        for block in encode(encoder, request):
            mutated = bytearray(block)
            if mutated:
                for offset, value, operation in edits:
                    offset %= len(mutated) or 1
                    if operation == "insert":
                        mutated.insert(offset, value)
                    elif mutated:
                        mutated[offset : offset + 1] = bytes([value]) if operation == "change" else b""
            blocks.append(bytes(mutated))
    compare(blocks)


@hypothesis_settings(deadline=None)
@given(st.lists(st.binary(max_size=60), max_size=6))
def test_random_bytes_match_reference(blocks: list[bytes]) -> None:
    compare(blocks)


FRAGMENTS = [
    b"\x83",
    b"\x86",
    b"\xbe",
    b"\xc0",
    b"\xff\x00",
    b"\x40\x01n\x01v",
    b"\x40\x81\x1f\x81\x07",
    b"\x7e\x01w",
    b"\x44\x01/",
    b"\x00\x01n\x01v",
    b"\x10\x01n\x01v",
    b"\x0f\x2f\x01v",
    b"\x1f\x20\x00",
    b"\x7f\x00\x02ab",
    b"\x20",
    b"\x3f\x09",
    b"\x04\x7f\x00" + b"p" * 127,
    b"\x44\xff\x01" + b"\x1f" * 128,
    b"\xff",
    b"\x41",
    b"\x7f",
    b"\x02ab",
]
"""Valid and invalid block fragments that random bytes rarely produce."""


def test_blocks_of_plausible_fragments_match_reference() -> None:
    """Run more cases than Hypothesis has time for. The seed is fixed, and yields both valid and invalid blocks."""
    rng = random.Random(20)
    good = bad = 0
    for _ in range(3_000):
        blocks = [b"".join(rng.choices(FRAGMENTS, k=rng.randrange(1, 9))) for _ in range(6)]
        results = compare([INSERT * 4, *blocks])
        good += sum(result.error is None for result in results[1:])
        bad += results[-1].error is not None
    assert good > 1_000 and bad > 1_000


INSERT = b"\x40\x01n\x01v"
INSERT_LARGE = b"\x40\x01n\x7f\xd1\x07" + b"v" * 1_104


@pytest.mark.parametrize(
    ("blocks", "error"),
    [
        ([b"\x80"], HPACKError),
        ([b"\xbe"], HPACKError),
        ([INSERT + b"\xbe\xbf"], HPACKError),
        ([INSERT, b"\xbe"], None),
        ([INSERT * 35, INSERT * 35, b"\xff\x04" + b"\x7f\x04\x01w" + b"\xff\x05"], None),
        ([INSERT, b"\xff\x80"], HPACKError),
        ([INSERT, b"\x0f\x2f\x01w"], None),
        ([b"\x00\x01n\x85\xff\xff\xff\xff\xff"], HPACKError),
        ([b"\x00\x81\xff\x01v"], HPACKError),
        ([b"\x00\x02n"], HPACKError),
        ([b"\x82\x20"], HPACKError),
        ([b"\x20\x20\x82"], None),
        ([b"\x20\x20\x20\x82"], HPACKError),
        ([b"\x3f\xe2\x1f"], HPACKError),
        ([INSERT, b"\x20\x3f\xe1\x1f\xbe"], HPACKError),
        ([INSERT_LARGE, b"\xbe"], None),
        ([INSERT_LARGE, b"\xbe\xbe"], OversizedHeaderListError),
        ([INSERT_LARGE, b"\xbe\xbe\xff"], OversizedHeaderListError),
        ([INSERT_LARGE, b"\xbe\xff"], HPACKError),
        (
            [INSERT_LARGE, b"\xbe\x00\x7f\x80\x00" + b"n" * 127 + b"\x7f\x80\x01" + b"v" * 255],
            OversizedHeaderListError,
        ),
        ([INSERT_LARGE, b"\xbe\x00\x01n\x7f\x80\x03" + b"v" * 511 + b"\xff"], OversizedHeaderListError),
        ([b"\x00\x01n\x7f\x80\x01" + b"v" * 255], None),
        ([b"\x82" * 2_000], OversizedHeaderListError),
        ([b"\x82" * 1_000 + b"\xff"], OversizedHeaderListError),
    ],
    ids=lambda value: b" ".join(value)[:20].hex() if isinstance(value, list) else None,
)
def test_edge_cases_raise_expected_errors(blocks: list[bytes], error: type[HPACKError] | None) -> None:
    assert compare(blocks)[-1].error is error


COMPARED = [slot for slot in Headers.__slots__ if slot not in ("derived", "without_timeout")]


def matches_fields(actual: Headers, fields: list[Field]) -> bool:
    expected = Headers(fields)
    return all(getattr(actual, slot) == getattr(expected, slot) for slot in COMPARED)


request_fields = st.tuples(
    st.sampled_from([b":path", b"te", b"grpc-timeout", b"grpc-timeout"]),
    st.sampled_from([b"/", b"trailers", b"5S", b"5u", b" x", b"", b"v" * 250]),
    st.booleans(),
)
requests_with_timeouts = st.lists(
    st.builds(
        BlockSpec, st.lists(request_fields, max_size=6), st.booleans(), st.just([]), st.just([]), st.integers(1, 2)
    ),
    min_size=1,
    max_size=12,
)


@hypothesis_settings(deadline=None)
@given(st.lists(clean_blocks, max_size=12) | requests_with_timeouts)
def test_caching_does_not_change_decoded_headers(requests: list[BlockSpec]) -> None:
    """This includes blocks in which `grpc-timeout` has an unusual position or value, or appears twice."""
    encoder = hpack.Encoder()
    reference, decoder = ReferenceDecoder(), HeaderBlockDecoder(Http2Limits(max_header_list_bytes=LIMIT_BYTES // 2))
    for block in [block for request in requests for block in encode(encoder, request)]:
        expected = reference.decode(block)
        if expected.error is not None:
            assert expected.error is OversizedHeaderListError
            with pytest.raises(ProtocolError) as caught:
                decoder.decode(block)
            assert caught.value.code == ErrorCode.ENHANCE_YOUR_CALM
            return
        assert expected.fields is not None
        headers = decoder.decode(block)
        assert matches_fields(headers, expected.fields)
        if headers.without_timeout is not None:
            rest = [field for field in expected.fields if field[0] != b"grpc-timeout"]
            assert len(rest) == len(expected.fields) - 1 and matches_fields(headers.without_timeout, rest)
