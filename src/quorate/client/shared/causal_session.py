"""The objects client's record of the writes to eventually consistent objects that it has made or seen.

Every response reports the version vector of its slots. The client keeps them all, so that any later request can ask for
session guarantees, but a request for one object sends only the vector of its slot.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import Final

from quorate.objects.protocol.causal_token import ClientToken, SlotVector, merge_vectors, vectors_of_slot

_START: Final = attrgetter("start")
_END: Final = attrgetter("end")


class CausalSession:
    """The eventual part of a client's session token. A lost session is replaced with a new instance."""

    def __init__(self) -> None:
        self._vectors: list[SlotVector] = []

    def observe(self, vectors: tuple[SlotVector, ...]) -> None:
        """Merge the vectors of a response. Only the ranges that they touch are rebuilt, however many shards exist."""
        if vectors:
            first = bisect_left(self._vectors, vectors[0].start, key=_END)
            end = bisect_right(self._vectors, vectors[-1].end, key=_START)
            self._vectors[first:end] = merge_vectors([*self._vectors[first:end], *vectors])

    def token(self, slot: int | None) -> ClientToken:
        """Return the token for a request that concerns one slot, or all slots if `slot` is None."""
        vectors = tuple(self._vectors)
        return ClientToken(vectors=vectors if slot is None else vectors_of_slot(vectors, slot))
