"""The session token of the objects API, which records how recent a state the client has seen on each shard.

    17                  shard 0 at log index 17; a cluster that was never resharded has only such tokens
    v3.0-17.5-204       slot map version 3, shard 0 at index 17, and shard 5 at index 204
    v3_Y2Bg...          the same for many shards, compressed by `pack_numbers` so that it fits in a proxy's buffer
    e900.v3.0-917       any of these forms, for a session that began in era 900

The indexes alone are not enough. If a slot has moved, a lagging replica of its former shard may satisfy them and still
believe that it owns the slot. The version tells that replica that it has missed a move.

Each restore or shard recovery starts a new *era* on all shards. A token keeps the oldest era that its session has seen,
so no later response can hide that the session may have lost writes. Only the `session_lost` error, which reports the
loss, advances the era. See `RecoveryState.min_session_era`.
"""

from __future__ import annotations

import base64
import re
import struct
import zlib
from collections.abc import Container, Sequence
from itertools import accumulate, pairwise
from typing import Final

import msgspec

MAX_SHARDS_PER_TOKEN: Final = 2_048
MAX_PLAIN_SHARDS: Final = 32
"""A token with more shards is compressed."""

_ERA: Final = re.compile(r"e([0-9]{1,18})\.([v0-9].*)")
_PACKED: Final = re.compile(r"v([0-9]{1,18})_(.+)")
_SHARDED: Final = re.compile(rf"v[0-9]{{1,18}}(\.[0-9]{{1,9}}-[0-9]{{1,18}}){{0,{MAX_SHARDS_PER_TOKEN}}}")


class SessionToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The newest slot map version, and the highest log index on each shard, that a client has observed."""

    version: int = 0
    indexes: tuple[tuple[int, int], ...] = ()
    """Pairs of shard ID and log index, sorted by shard."""
    era: int = 0
    """The oldest era that the session has seen. It has no meaning in `NO_TOKEN`."""

    def index_of(self, shard: int) -> int:
        """Return the log index that a replica of the shard must have applied, which is 0 for an unused shard."""
        for other, index in self.indexes:
            if other == shard:
                return index
        return 0

    def merge(self, other: SessionToken) -> SessionToken:
        """Return the token that demands everything that either token demands."""
        indexes = dict(self.indexes)
        for shard, index in other.indexes:
            indexes[shard] = max(index, indexes.get(shard, 0))
        era = other.era if self == NO_TOKEN else self.era if other == NO_TOKEN else min(self.era, other.era)
        return SessionToken(max(self.version, other.version), tuple(sorted(indexes.items())), era)

    def renewed(self, era: int) -> SessionToken:
        """Return the token of a session that knows of the losses up to this era.

        It keeps the indexes, so that session reads still see the writes that were not lost.
        """
        return self if era <= self.era else SessionToken(self.version, self.indexes, era)

    def without_dropped(self, map_version: int, shards: Container[int]) -> SessionToken:
        """Return a token that omits the dropped shards, so that tokens do not grow with every reshard.

        `shards` must include every shard that owns slots in the map of this version. The result has that version, which
        tells a lagging replica of an omitted shard that its slots have left. A token that is newer than the map is
        returned unchanged, because it may name shards that were created later.
        """
        indexes = tuple([pair for pair in self.indexes if pair[0] in shards])
        if self.version > map_version or len(indexes) == len(self.indexes):
            return self
        return SessionToken(map_version, indexes, self.era)

    def __str__(self) -> str:
        if self.era:
            return f"e{self.era}.{SessionToken(self.version, self.indexes)}"
        if not self.version and (not self.indexes or self.indexes[-1][0] == 0):
            return str(self.index_of(0))
        if len(self.indexes) > MAX_PLAIN_SHARDS:
            shards, indexes = zip(*self.indexes, strict=True)
            gaps = [shard - previous for previous, shard in pairwise((0, *shards))]
            return f"v{self.version}_{pack_numbers(gaps)}.{pack_numbers(indexes)}"
        return f"v{self.version}" + "".join([f".{shard}-{index}" for shard, index in self.indexes])


NO_TOKEN: Final = SessionToken()


def parse_token(text: str) -> SessionToken:
    """Return the token that `text` represents. Raises `ValueError` if it is not a token."""
    if text.isascii() and text.isdigit() and len(text) <= 18:
        return SessionToken(0, ((0, int(text)),)) if int(text) else NO_TOKEN
    if (prefixed := _ERA.fullmatch(text)) is not None:
        return msgspec.structs.replace(parse_token(prefixed[2]), era=int(prefixed[1]))
    if (packed := _PACKED.fullmatch(text)) is not None:
        gaps, indexes = (unpack_numbers(part, MAX_SHARDS_PER_TOKEN) for part in packed[2].split(".", 1))
        if sum(gaps) < 10**9 and max(indexes) < 10**18 and all(gaps[1:]):
            return SessionToken(int(packed[1]), tuple(zip(accumulate(gaps), indexes, strict=True)))
    if _SHARDED.fullmatch(text) is None:
        raise ValueError(f"{text[:80]!r} is not a session token")
    version, *parts = text[1:].split(".")
    pairs = [part.partition("-") for part in parts]
    return NO_TOKEN.merge(SessionToken(int(version), tuple([(int(shard), int(index)) for shard, _, index in pairs])))


def pack_numbers(numbers: Sequence[int]) -> str:
    """Compress unsigned 64-bit numbers to URL-safe Base64. Bytes of equal significance are stored together."""
    data = struct.pack(f"<{len(numbers)}Q", *numbers)
    stream, compressed = zlib.compressobj(wbits=-zlib.MAX_WBITS), b""
    for offset in range(8):
        compressed += stream.compress(data[offset::8])
        if any(data[offset::8]):
            compressed += stream.flush(zlib.Z_BLOCK)  # Each block has its own Huffman code.
    compressed += stream.flush()
    return base64.urlsafe_b64encode(compressed).decode().rstrip("=")


def unpack_numbers(text: str, max_count: int) -> tuple[int, ...]:
    """Reverse `pack_numbers`. Raises `ValueError` if the text is malformed or has more than `max_count` numbers."""
    compressed = base64.b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
    stream = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        shuffled = stream.decompress(compressed, 8 * max_count + 1)
    except zlib.error:
        shuffled = b""
    count, remainder = divmod(len(shuffled), 8)
    if not count or remainder or not stream.eof or stream.unused_data:
        raise ValueError(f"{text[:80]!r} is not part of a session token")
    data = bytearray(len(shuffled))
    for offset in range(8):
        data[offset::8] = shuffled[offset * count : (offset + 1) * count]
    return struct.unpack(f"<{count}Q", data)
