"""The part of the session token that covers eventually consistent objects, and the text of the whole token.

    17                                        a `SessionToken` alone
    17~k3.p9~0-8192.0-41.1-7~8192-16384.1-r   the same, then the replica IDs, then a version vector per range of slots

In the first range above, the session has seen dot 41 of the replica at position 0, which is `k3`, and dot 7 of `p9`.
The count `r` stands for all dots of a retired replica ID.

One string covers both models, so that a client can send the last token that it received to any class. The vectors are
kept per range because causal contexts are: a replica may never learn of a dot that was used for another shard.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable
from itertools import pairwise
from typing import Final

import msgspec

from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken, parse_token
from quorate.objects.protocol.slots import SLOT_COUNT

MAX_VECTORS_CHARS: Final = 12_000
"""The longest eventual part that a node accepts, which covers about 300 shards. It must fit in a request's head."""
MAX_COUNT: Final = 1 << 60
"""The count of a retired replica ID, which is above every real dot."""

_RETIRED_TEXT: Final = f"-{MAX_COUNT}"
_VECTORS: Final = re.compile(
    r"[0-9A-Za-z]{1,64}(?:\.[0-9A-Za-z]{1,64})*(?:~[0-9]{1,5}-[0-9]{1,5}(?:\.[0-9]{1,5}-(?:r|[1-9][0-9]{0,18}))+)+"
)


class SlotVector(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A version vector for the slots from `start` up to but excluding `end`: the dots that a session has observed."""

    start: int
    end: int
    counts: dict[str, int]
    """The highest dot of each replica ID. An ID consists of letters and digits."""


class ClientToken(msgspec.Struct, frozen=True, gc=False):
    """The value of the `quorate-token` header, which covers strongly and eventually consistent objects."""

    strong: SessionToken = NO_TOKEN
    vectors: tuple[SlotVector, ...] = ()
    """Sorted, disjoint and coalesced, as `merge_vectors` returns them."""

    def __str__(self) -> str:
        return f"{self.strong}{format_vectors(self.vectors)}"


NO_CLIENT_TOKEN: Final = ClientToken()


def merge_vectors(vectors: Iterable[SlotVector]) -> tuple[SlotVector, ...]:
    """Return the maximum count for each slot and replica ID, as the fewest possible sorted and disjoint ranges."""
    by_range: dict[tuple[int, int], dict[str, int]] = {}
    for vector in vectors:
        _raise_counts(by_range.setdefault((vector.start, vector.end), {}), vector.counts)
    bounds = sorted({bound for slots in by_range for bound in slots})
    pieces: list[dict[str, int]] = [{} for _ in bounds[1:]]
    for (start, end), counts in by_range.items():
        for index in range(bisect_left(bounds, start), bisect_left(bounds, end)):
            _raise_counts(pieces[index], counts)
    merged: list[SlotVector] = []
    for (start, end), counts in zip(pairwise(bounds), pieces, strict=True):
        if merged and merged[-1].end == start and merged[-1].counts == counts:
            merged[-1] = SlotVector(merged[-1].start, end, counts)
        elif counts:
            merged.append(SlotVector(start, end, counts))
    return tuple(merged)


def _raise_counts(counts: dict[str, int], others: dict[str, int]) -> None:
    for replica, count in others.items():
        if count > counts.get(replica, 0):
            counts[replica] = count


def vectors_of_slot(vectors: tuple[SlotVector, ...], slot: int) -> tuple[SlotVector, ...]:
    """Return the part of a token that a request for one object must satisfy."""
    return tuple([vector for vector in vectors if vector.start <= slot < vector.end])


def format_vectors(vectors: tuple[SlotVector, ...]) -> str:
    """Return the text that follows the `SessionToken`, given the result of `merge_vectors`."""
    if not vectors:
        return ""
    replicas = sorted({replica for vector in vectors for replica in vector.counts})
    positions = {replica: position for position, replica in enumerate(replicas)}
    parts = ["", ".".join(replicas)]
    for vector in vectors:
        counts = [f".{positions[replica]}-{count}" for replica, count in sorted(vector.counts.items())]
        parts.append(f"{vector.start}-{vector.end}{''.join(counts)}")
    return "~".join(parts).replace(_RETIRED_TEXT, "-r")


def parse_client_token(text: str) -> ClientToken:
    """Return the token that `text` represents, in time linear in its length. Raises `ValueError` if it is not a token.

    The eventual part must be exactly as `format_vectors` writes it.
    """
    strong, separator, rest = text.partition("~")
    if not separator:
        return ClientToken(parse_token(strong))
    vectors = _parse_vectors(rest)
    if not vectors or format_vectors(vectors) != separator + rest:
        raise ValueError(f"{text[:80]!r} is not a session token")
    return ClientToken(parse_token(strong), vectors)


def _parse_vectors(text: str) -> tuple[SlotVector, ...]:
    """Return the vectors, or none if the text is malformed, or its ranges are not disjoint and coalesced."""
    if _VECTORS.fullmatch(text) is None:
        return ()
    names, *ranges = text.split("~")
    replicas = {str(position): replica for position, replica in enumerate(names.split("."))}
    vectors = [SlotVector(0, 0, {})]
    for part in ranges:
        numbers = part.replace("-r", _RETIRED_TEXT).replace("-", ".").split(".")
        if not replicas.keys() >= {*numbers[2::2]}:
            return ()
        counts = {replicas[numbers[index]]: int(numbers[index + 1]) for index in range(2, len(numbers), 2)}
        start, end, previous = int(numbers[0]), int(numbers[1]), vectors[-1]
        is_mergeable = previous.end == start and previous.counts == counts
        if not previous.end <= start < end <= SLOT_COUNT or is_mergeable or max(counts.values()) > MAX_COUNT:
            return ()
        vectors.append(SlotVector(start, end, counts))
    return tuple(vectors[1:])
