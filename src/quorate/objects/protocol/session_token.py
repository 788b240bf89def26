"""The session token of the objects API, which records how recent a state the client has seen on each shard.

    17                  shard 0 at log index 17; a cluster that was never resharded has only such tokens
    v3.0-17.5-204       slot map version 3, shard 0 at index 17, and shard 5 at index 204

The indexes alone are not enough. If a slot has moved, a lagging replica of its former shard may satisfy them and still
believe that it owns the slot. The version tells that replica that it has missed a move.
"""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Final

import msgspec

MAX_SHARDS_PER_TOKEN: Final = 2_048

_SHARDED: Final = re.compile(rf"v[0-9]{{1,18}}(\.[0-9]{{1,9}}-[0-9]{{1,18}}){{0,{MAX_SHARDS_PER_TOKEN}}}")


class SessionToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The newest slot map version, and the highest log index on each shard, that a client has observed."""

    version: int = 0
    indexes: tuple[tuple[int, int], ...] = ()
    """Pairs of shard ID and log index, sorted by shard."""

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
        return SessionToken(max(self.version, other.version), tuple(sorted(indexes.items())))

    def without_dropped(self, map_version: int, shards: Container[int]) -> SessionToken:
        """Return a token that omits the dropped shards, so that tokens do not grow with every reshard.

        `shards` must include every shard that owns slots in the map of this version. The result has that version, which
        tells a lagging replica of an omitted shard that its slots have left. A token that is newer than the map is
        returned unchanged, because it may name shards that were created later.
        """
        indexes = tuple([pair for pair in self.indexes if pair[0] in shards])
        if self.version > map_version or len(indexes) == len(self.indexes):
            return self
        return SessionToken(map_version, indexes)

    def __str__(self) -> str:
        if not self.version and (not self.indexes or self.indexes[-1][0] == 0):
            return str(self.index_of(0))
        return f"v{self.version}" + "".join([f".{shard}-{index}" for shard, index in self.indexes])


NO_TOKEN: Final = SessionToken()


def parse_token(text: str) -> SessionToken:
    """Return the token that `text` represents. Raises `ValueError` if it is not a token."""
    if text.isascii() and text.isdigit() and len(text) <= 18:
        return SessionToken(0, ((0, int(text)),)) if int(text) else NO_TOKEN
    if _SHARDED.fullmatch(text) is None:
        raise ValueError(f"{text[:80]!r} is not a session token")
    version, *parts = text[1:].split(".")
    pairs = [part.partition("-") for part in parts]
    return NO_TOKEN.merge(SessionToken(int(version), tuple([(int(shard), int(index)) for shard, _, index in pairs])))
