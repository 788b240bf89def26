"""Parses and formats the `quorate-token` header, and merges its part for eventually consistent objects.

    17                                        a `SessionToken` alone
    17~k3.p9~0-8192.0-41.1-7~8192-16384.1-r   the same, then the replica IDs, then a version vector per range of slots

In the first range above, the session has seen dots 1 to 41 of the replica at position 0, which is `k3`, and dots 1 to 7
of `p9`. The count `r` stands for all dots of a sealed replica ID. One string covers both models, so that a client can
send the last token that it received to any class.

A token also records gaps: `0-41-44-50` means the dots 1 to 41 and 45 to 50. The missing deltas may have been lost with
their writer's disk. A token that demanded them could never be satisfied, not even by the replica that issued it.

Many ranges are written as `17~k3.p9~_` followed by compressed columns of the same numbers (see `_pack_ranges`).
The replica IDs are then compressed too. If the text is still too long, `OVERFLOW` takes its place.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate, islice, pairwise
from typing import Final

import msgspec

from quorate.common.runtime.steps import Steps, run_to_completion
from quorate.crdt.context import CausalContext
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken, pack_numbers, parse_token, unpack_numbers
from quorate.objects.protocol.slot_contexts import SEALED, SlotContext, SlotContexts
from quorate.objects.protocol.slots import SLOT_COUNT

MAX_CONTEXTS_CHARS: Final = 12_000
"""The longest eventual part that a node issues or accepts. It must fit in a request's head."""
OVERFLOW: Final = (SlotContext(0, SLOT_COUNT, CausalContext({"overflow": (0, 1)})),)
"""Replaces contexts that do not fit in a header. No replica has this dot, so no request can satisfy it."""
MAX_PLAIN_RANGES: Final = 16
"""A token with more ranges of slots is compressed."""
MAX_PACKED_RANGES: Final = 2_048
MAX_COLUMN_NUMBERS: Final = 16_384
"""Limits the work of parsing a compressed token. A context keeps the IDs of its former replicas forever, and this
allows 64 IDs in each of 256 shards.
"""
MAX_INTERVALS: Final = 16
"""The number of intervals per replica ID that a response adds to a token."""

_SEALED_TEXT: Final = f"-{SEALED}"
_GENERATED_NAME: Final = re.compile(r"n(0|[1-9][0-9]{0,17})r([1-9a-f][0-9a-f]{0,15})")
_NAMES: Final = re.compile(r"[0-9A-Za-z]{1,64}(?:\.[0-9A-Za-z]{1,64})*")
_CONTEXTS: Final = re.compile(
    r"[0-9A-Za-z]{1,64}(?:\.[0-9A-Za-z]{1,64})*(?:~[0-9]{1,5}-[0-9]{1,5}(?:\.[0-9]{1,5}(?:-(?:r|[0-9]{1,19}))+)+)+"
)


class ClientToken(msgspec.Struct, frozen=True, gc=False):
    """The value of the `quorate-token` header, which covers strongly and eventually consistent objects."""

    strong: SessionToken = NO_TOKEN
    contexts: tuple[SlotContext, ...] = ()
    """The dots that the session has observed, as `merge_contexts` returns them."""

    def __str__(self) -> str:
        return f"{self.strong}{format_contexts(self.contexts)}"


NO_CLIENT_TOKEN: Final = ClientToken()


def merge_contexts(contexts: Iterable[SlotContext]) -> tuple[SlotContext, ...]:
    """Return the union of the dots for each slot, as the fewest possible sorted, disjoint and non-empty ranges."""
    parts = [part for part in contexts if part.context.bounds and part.start < part.end]
    return tuple(parts if len(parts) < 2 else [part for part in SlotContexts(parts).ranges() if part.context.bounds])


def limit_gaps(part: SlotContext) -> SlotContext:
    """Return a context that is small enough for a token. It may have more dots, which only makes a session stricter."""
    bounds, limit = part.context.bounds, 2 * MAX_INTERVALS
    if max(map(len, bounds.values()), default=0) <= limit:
        return part
    limited = {
        name: pairs if len(pairs) <= limit else (*pairs[: limit - 1], pairs[-1]) for name, pairs in bounds.items()
    }
    return SlotContext(part.start, part.end, CausalContext(limited))


def contexts_of_slot(contexts: tuple[SlotContext, ...], slot: int) -> tuple[SlotContext, ...]:
    """Return the part of a token that a request for one object must satisfy."""
    index = bisect_right(contexts, slot, key=lambda part: part.start)
    return (contexts[index - 1],) if index and slot < contexts[index - 1].end else ()


def format_contexts(contexts: tuple[SlotContext, ...]) -> str:
    """Return the text that follows the `SessionToken`, given the result of `merge_contexts`."""
    return run_to_completion(format_contexts_in_steps(contexts)) if contexts else ""


def format_contexts_in_steps(contexts: tuple[SlotContext, ...]) -> Steps[str]:
    """Like `format_contexts`, for a node, whose event loop a large token would block for tens of milliseconds."""
    if not contexts:
        return ""
    text = yield from _format_unlimited(contexts)
    return text if len(text) <= len("~") + MAX_CONTEXTS_CHARS else format_contexts(OVERFLOW)


def has_overflowed(text: str) -> bool:
    """Return whether the text of a token has `OVERFLOW` in place of its contexts."""
    return text.endswith(format_contexts(OVERFLOW))


def _format_unlimited(contexts: tuple[SlotContext, ...]) -> Steps[str]:
    replicas = sorted({replica for part in contexts for replica in part.context.bounds})
    positions = {replica: position for position, replica in enumerate(replicas)}
    pieces = ["~", ".".join(replicas)]
    if MAX_PLAIN_RANGES < len(contexts) <= MAX_PACKED_RANGES and (
        packed := (yield from _pack_ranges(contexts, replicas))
    ):
        return f"~{_pack_names(replicas)}~_{packed}"
    for part in contexts:
        pieces.append(f"~{part.start}-{part.end}")
        for replica, bounds in sorted(part.context.bounds.items()):
            if len(bounds) == 2 and not bounds[0]:
                pieces.append(f".{positions[replica]}-{bounds[1]}")
            else:
                numbers = (0, *bounds) if bounds[0] else bounds[1:]
                pieces.append(f".{positions[replica]}-{'-'.join(map(str, numbers))}")
        yield len(part.context.bounds)
    return "".join(pieces).replace(_SEALED_TEXT, "-r")


def parse_client_token(text: str) -> ClientToken:
    """Return the token that `text` represents. Raises `ValueError` if it is not a token.

    An eventual part that is not compressed must be exactly as `format_contexts` writes it.
    """
    return run_to_completion(parse_client_token_in_steps(text)) if "~" in text else ClientToken(parse_token(text))


def has_more_numbers(text: str, limit: int) -> bool:
    """Return whether a token has more than about `limit` numbers, in a time that does not depend on their count.

    The numbers determine what a token costs. Its length does not, because 800 characters can expand to 50,000 numbers.
    The result for malformed text is arbitrary, but parsing is cheap whenever it is False.
    """
    strong, _, rest = text.partition("~")
    names, _, packed = rest.partition("~_")
    for part in (strong, names, "_" + packed):
        plain, _, columns = part.partition("_")
        limit -= plain.count(".") + plain.count("-")
        if not columns:
            continue
        for column in columns.split(".", 4):
            try:
                limit -= len(unpack_numbers(column, max(limit, 0)))
            except ValueError:
                return True
    return limit < 0


def parse_client_token_in_steps(text: str) -> Steps[ClientToken]:
    """Like `parse_client_token`, for a token that may be large."""
    strong, separator, rest = text.partition("~")
    if not separator:
        return ClientToken(parse_token(strong))
    names, _, packed = rest.partition("~_")
    if packed and (contexts := (yield from _unpack_ranges(packed, _unpack_names(names)))):
        return ClientToken(parse_token(strong), contexts)
    contexts = yield from _parse_contexts(rest)
    if not contexts or (yield from format_contexts_in_steps(contexts)) != separator + rest:
        raise ValueError(f"{text[:80]!r} is not a session token")
    return ClientToken(parse_token(strong), contexts)


def _parse_contexts(text: str) -> Steps[tuple[SlotContext, ...]]:
    """Return the contexts, or none if the text is malformed, or its ranges are not disjoint and coalesced."""
    if _CONTEXTS.fullmatch(text) is None:
        return ()
    names, *ranges = text.split("~")
    replicas = names.split(".")
    parts = [SlotContext(0, 0, CausalContext())]
    for piece in ranges:
        slots, *vector = piece.replace("-r", _SEALED_TEXT).split(".")
        context, previous = CausalContext({}), parts[-1]
        for item in vector:
            position, *numbers = map(int, item.split("-"))
            bounds = (0, *numbers) if numbers[0] else tuple(numbers[1:])
            if position >= len(replicas) or not _are_intervals(bounds):
                return ()
            context.bounds[replicas[position]] = bounds
        start, end = map(int, slots.split("-"))
        if not previous.end <= start < end <= SLOT_COUNT or (previous.end, previous.context) == (start, context):
            return ()
        parts.append(SlotContext(start, end, context))
        yield len(vector)
    return tuple(parts[1:])


def _pack_names(names: list[str]) -> str:
    """Return replica IDs such as `n7r5f3a` as `_` and two compressed columns, if that is possible and shorter."""
    plain, matches = ".".join(names), [match for name in names if (match := _GENERATED_NAME.fullmatch(name))]
    if len(matches) < len(names):
        return plain
    nodes, suffixes = [int(match[1]) for match in matches], [int(match[2], 16) for match in matches]
    return min(plain, f"_{pack_numbers(nodes)}.{pack_numbers(suffixes)}", key=len)


def _unpack_names(text: str) -> list[str]:
    """Reverse `_pack_names`. For malformed text, return no names or raise `ValueError`."""
    if not text.startswith("_"):
        return text.split(".") if _NAMES.fullmatch(text) else []
    # A random suffix takes eight characters, so a token that a node has issued cannot have more names.
    nodes, suffixes = [unpack_numbers(column, MAX_CONTEXTS_CHARS // 8) for column in text[1:].split(".", 1)]
    return [f"n{node}r{suffix:x}" for node, suffix in zip(nodes, suffixes, strict=True)]


def _pack_ranges(contexts: tuple[SlotContext, ...], names: list[str]) -> Steps[str]:
    """Return the ranges as five compressed columns, or an empty string if they are too large for `_unpack_ranges`.

    The first column holds the distances between the ranges' edges. The others describe one replica after another: the
    number of its ranges, the gaps between them, and its shape and bounds in each. A shape is four times the number of
    stored bounds, plus 2 for a leading 0 and 1 for a final `SEALED`. A replica has one counter for all slots, so a
    bound is stored as the zigzag-encoded difference from the previous one.
    """
    edges = [0, *[edge for part in contexts for edge in (part.start, part.end)]]
    ranges_of: dict[str, list[int]] = {name: [] for name in names}
    for index, part in enumerate(contexts):
        for name in part.context.bounds:
            ranges_of[name].append(index)
    gaps, shapes, values = [], [], [0]
    for name, indexes in ranges_of.items():
        for previous, index in pairwise([0, *indexes]):
            bounds = contexts[index].context.bounds[name]
            has_zero, is_sealed = int(bounds[0] == 0), int(bounds[-1] == SEALED)
            stored = bounds[has_zero : len(bounds) - is_sealed]
            gaps.append(index - previous)
            shapes.append(4 * len(stored) + 2 * has_zero + is_sealed)
            values += stored
        yield len(indexes)
    sizes = [len(indexes) for indexes in ranges_of.values()]
    differences = [2 * (b - a) if b >= a else 2 * (a - b) - 1 for a, b in pairwise(values)]
    columns = [[b - a for a, b in pairwise(edges)], sizes, gaps, shapes, differences or [0]]
    if max(map(len, columns)) > MAX_COLUMN_NUMBERS:
        return ""
    packed = []
    for column in columns:
        yield len(column) // 8
        packed.append(pack_numbers(column))
    return ".".join(packed)


def _unpack_ranges(text: str, names: list[str]) -> Steps[tuple[SlotContext, ...]]:
    """Reverse `_pack_ranges`. For malformed text, return no contexts or raise `ValueError`."""
    distances, sizes, gaps, shapes, numbers = [unpack_numbers(each, MAX_COLUMN_NUMBERS) for each in text.split(".", 4)]
    if len(distances) > 2 * MAX_PACKED_RANGES:
        return ()
    yield len(gaps) // 8
    edges = [*accumulate(distances)]
    parts = [SlotContext(start, end, CausalContext({})) for start, end in zip(edges[::2], edges[1::2], strict=True)]
    if not sum(sizes) == len(gaps) == len(shapes) or sum([shape // 4 for shape in shapes]) > len(numbers):
        return ()
    entries = zip(gaps, shapes, strict=True)
    values = accumulate([~(number // 2) if number % 2 else number // 2 for number in numbers])
    for name, size in zip(names, sizes, strict=True):
        index = 0
        for gap, shape in islice(entries, size):
            index += gap
            bounds = (0,) * (shape // 2 % 2) + tuple(islice(values, shape // 4)) + (SEALED,) * (shape % 2)
            if index >= len(parts) or not _are_intervals(bounds) or bounds[0] < 0:
                return ()
            parts[index].context.bounds[name] = bounds
            yield len(bounds) // 2
    return tuple(parts) if all(part.context.bounds and part.start < part.end <= SLOT_COUNT for part in parts) else ()


def _are_intervals(bounds: tuple[int, ...]) -> bool:
    return bool(bounds) and len(bounds) % 2 == 0 and bounds[-1] <= SEALED and all(a < b for a, b in pairwise(bounds))
