"""The encoding of eventually consistent objects, and the changes that a worker reports for them.

The node sends an ordinary `CallBatch` that names its replica ID and carries the object's entries. The worker returns
the batch's net `Changes` in `BatchResult.state`. It numbers new dots from `FIRST_PROVISIONAL_DOT`, because batches may
fail or run twice, and the node's dots must have no gaps. The node renumbers them when it logs the changes.

A small state is a MessagePack map from dots to entries. A large state is divided by dot into `CHUNK_COUNT` such maps,
so that a write decodes, encodes and hashes only the chunks that it changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from quorate.crdt.context import CausalContext, Dot
from quorate.crdt.entries import Entries, Entry

FIRST_PROVISIONAL_DOT: Final = 1 << 61
NO_ENTRIES: Final = b"\x80"
"""The state of an object that does not exist."""
CHUNK_COUNT: Final = 127
"""This is a prime, because the dots of successive writes are usually evenly spaced."""
MAX_SMALL_ENTRIES: Final = 128
MAX_HEADER_BYTES: Final = 10 * (CHUNK_COUNT + 2)
"""An upper bound for the bytes of a state that belong to no entry."""


class Changes(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The net effect of a batch of calls on an object's entries."""

    entries: Entries
    """The new entries, and the tallies that have changed."""
    removed: list[Dot]
    """The dots of the entries that the object had before the batch, and that are gone."""


_encode: Final = msgspec.msgpack.Encoder().encode
_decode_chunk: Final = msgspec.msgpack.Decoder(Entries).decode
_decode_large_state: Final = msgspec.msgpack.Decoder(tuple[int, list[bytes]]).decode
"""Returns the number of entries, and the chunks, which stay encoded."""
_PAIR_MARKER: Final = b"\x92"
decode_changes: Final = msgspec.msgpack.Decoder(Changes).decode


def is_large(state: bytes) -> bool:
    """Return whether a state is divided into chunks."""
    return state.startswith(_PAIR_MARKER)


def chunks_of(state: bytes) -> list[bytes]:
    """Return the encoded chunks of a state. A small state is its own only chunk."""
    return _decode_large_state(state)[1] if is_large(state) else [state]


def differing_chunks(old_state: bytes, new_state: bytes) -> list[tuple[bytes, bytes]]:
    """Return the old and the new version of each chunk in which two large states differ."""
    return [(old, new) for old, new in zip(chunks_of(old_state), chunks_of(new_state), strict=True) if old != new]


def encode_entries(entries: Entries) -> bytes:
    """Encode an object's entries. Equal entries produce equal bytes, so replicas can compare them by their hashes."""
    if len(entries) <= MAX_SMALL_ENTRIES:
        return _encode(entries if len(entries) < 2 else dict(sorted(entries.items())))
    return _encode((len(entries), [*_encode_chunks(entries, range(CHUNK_COUNT)).values()]))


def decode_entries(state: bytes) -> Entries:
    """Decode the result of `encode_entries`."""
    return _decode_chunks(chunks_of(state)) if is_large(state) else _decode_chunk(state)


def iterate_entries(state: bytes) -> Iterator[Entry]:
    """Decode a state's entries one chunk at a time, for a search that may end early."""
    for chunk in chunks_of(state):
        yield from _decode_chunk(chunk).values()


def differing_entries(old_state: bytes, new_state: bytes) -> dict[Dot, Entry | None]:
    """Return the entries in which a large state differs from an earlier large one, with None for those removed."""
    differences: dict[Dot, Entry | None] = {}
    for old_chunk, new_chunk in differing_chunks(old_state, new_state):
        old, new = _decode_chunk(old_chunk), _decode_chunk(new_chunk)
        differences |= {dot: None for dot in old if dot not in new}
        differences |= {dot: entry for dot, entry in new.items() if old.get(dot) != entry}
    return differences


class StatePart:
    """The part of an encoded state that a delta can change, which is all of it if the state is small."""

    __slots__ = ("_chunks", "_count", "_indexes", "entries")

    def __init__(self, state: bytes, delta: Entries, context: CausalContext) -> None:
        """Decode at least the entries whose dots are in the delta or in its context."""
        self._chunks: list[bytes] | None = None
        if is_large(state) and context.dot_count() < CHUNK_COUNT:
            self._count, self._chunks = _decode_large_state(state)
            self._indexes = sorted({number % CHUNK_COUNT for _, number in (*delta, *context.dots())})
            self.entries = _decode_chunks([self._chunks[index] for index in self._indexes])
        else:
            self.entries = decode_entries(state)

    def replaced_with(self, entries: Entries) -> bytes:
        """Return the whole state, with `entries` in place of this part. Their new dots must be in the delta."""
        if self._chunks is None:
            return encode_entries(entries)
        count, chunks = self._count + len(entries) - len(self.entries), self._chunks.copy()
        for index, chunk in _encode_chunks(entries, self._indexes).items():
            chunks[index] = chunk
        return _encode((count, chunks)) if count > MAX_SMALL_ENTRIES else encode_entries(_decode_chunks(chunks))


def _encode_chunks(entries: Entries, indexes: Iterable[int]) -> dict[int, bytes]:
    """Distribute entries over the chunks that have these indexes, and encode each in the order of its dots."""
    chunks: dict[int, Entries] = {index: {} for index in indexes}
    for dot, entry in entries.items():
        chunks[dot[1] % CHUNK_COUNT][dot] = entry
    return {index: _encode(dict(sorted(chunk.items()))) for index, chunk in chunks.items()}


def _decode_chunks(chunks: list[bytes]) -> Entries:
    entries: Entries = {}
    for chunk in chunks:
        entries |= _decode_chunk(chunk)
    return entries


def encode_changes(originals: dict[Dot, Entry | None], entries: Entries) -> bytes | None:
    """Encode a batch's `Changes`, or return None if it has none.

    Args:
        originals: For each dot that the batch touched, its entry before the batch, or None if the dot is new.
        entries: The entries after the batch.
    """
    changed: Entries = {}
    removed: list[Dot] = []
    for dot, original in originals.items():
        if dot in entries:
            changed[dot] = entries[dot]
        elif original is not None:
            removed.append(dot)
    return _encode(Changes(changed, removed)) if changed or removed else None
