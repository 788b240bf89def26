"""The encoding of eventually consistent objects, and the changes that a worker reports for them.

The node sends an ordinary `CallBatch` that names its replica ID and carries the object's entries. The worker returns
the batch's net `Changes` in `BatchResult.state`. It numbers new dots from `FIRST_PROVISIONAL_DOT`, because batches may
fail or run twice, and the node's dots must have no gaps. The node renumbers them when it logs the changes.

A small state is a MessagePack map from dots to entries. A large state is divided by dot into `CHUNK_COUNT` such maps,
so that a write decodes, encodes and hashes only the chunks that it changes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from functools import reduce
from hashlib import blake2b
from itertools import accumulate, pairwise
from operator import xor
from typing import Final, NamedTuple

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


class _LargeState(NamedTuple):
    """A state that is divided into chunks. Decoding it neither decodes nor copies them."""

    entry_count: int
    hash: int
    """The XOR of the hashes of the chunks."""
    chunks: list[memoryview]

    @classmethod
    def decode(cls, state: bytes) -> _LargeState:
        if len(state) < _HEADER.size:
            raise msgspec.DecodeError(f"a large state needs at least {_HEADER.size} bytes, got {len(state)}")
        _, entry_count, state_hash, *sizes = _HEADER.unpack_from(state)
        view, offsets = memoryview(state), accumulate(sizes, initial=_HEADER.size)
        return cls(entry_count, state_hash, [view[start:end] for start, end in pairwise(offsets)])

    def encode(self) -> bytes:
        header = _HEADER.pack(_LARGE_STATE_MARKER, self.entry_count, self.hash, *map(len, self.chunks))
        return b"".join([header, *self.chunks])


_LARGE_STATE_MARKER: Final = b"\xc1"
"""No MessagePack value starts with this byte."""
_HEADER: Final = struct.Struct(f">cIQ{CHUNK_COUNT}I")
"""Precedes the chunks of a large state: the marker, the entry count, the hash, and the size of each chunk."""
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_chunk: Final = msgspec.msgpack.Decoder(Entries).decode
decode_changes: Final = msgspec.msgpack.Decoder(Changes).decode


def is_large(state: bytes) -> bool:
    """Return whether a state is divided into chunks."""
    return state.startswith(_LARGE_STATE_MARKER)


def fingerprint(state: bytes) -> bytes:
    """Return the bytes to hash in place of a state: a small state itself, or the header of a large one."""
    return state[: _HEADER.size] if is_large(state) else state


def encode_entries(entries: Entries) -> bytes:
    """Encode an object's entries. Equal entries produce equal bytes, so replicas can compare them by their hashes."""
    if len(entries) <= MAX_SMALL_ENTRIES:
        return _encode(entries if len(entries) < 2 else dict(sorted(entries.items())))
    chunks = [*_encode_chunks(entries, range(CHUNK_COUNT)).values()]
    return _LargeState(len(entries), reduce(xor, map(_hash_chunk, chunks)), chunks).encode()


def decode_entries(state: bytes) -> Entries:
    """Decode the result of `encode_entries`."""
    return _decode_chunks(_LargeState.decode(state).chunks) if is_large(state) else _decode_chunk(state)


def iterate_entries(state: bytes) -> Iterator[Entry]:
    """Decode a state's entries one chunk at a time, for a search that may end early."""
    for chunk in _LargeState.decode(state).chunks if is_large(state) else [state]:
        yield from _decode_chunk(chunk).values()


def differing_entries(old_state: bytes, new_state: bytes) -> dict[Dot, Entry | None]:
    """Return the entries in which a large state differs from an earlier large one, with None for those removed."""
    differences: dict[Dot, Entry | None] = {}
    old_chunks, new_chunks = _LargeState.decode(old_state).chunks, _LargeState.decode(new_state).chunks
    for old_chunk, new_chunk in zip(old_chunks, new_chunks, strict=True):
        if old_chunk.tobytes() != new_chunk.tobytes():  # much faster than comparing the views
            old, new = _decode_chunk(old_chunk), _decode_chunk(new_chunk)
            differences |= {dot: None for dot in old if dot not in new}
            differences |= {dot: entry for dot, entry in new.items() if old.get(dot) != entry}
    return differences


class StatePart:
    """The part of an encoded state that a delta can change, which is all of it if the state is small."""

    __slots__ = ("_indexes", "_large_state", "entries")

    def __init__(self, state: bytes, delta: Entries, context: CausalContext) -> None:
        """Decode at least the entries whose dots are in the delta or in its context."""
        self._large_state: _LargeState | None = None
        if is_large(state) and context.dot_count() < CHUNK_COUNT:
            self._large_state = _LargeState.decode(state)
            self._indexes = sorted({number % CHUNK_COUNT for _, number in (*delta, *context.dots())})
            self.entries = _decode_chunks([self._large_state.chunks[index] for index in self._indexes])
        else:
            self.entries = decode_entries(state)

    def replaced_with(self, entries: Entries) -> bytes:
        """Return the whole state, with `entries` in place of this part. Their new dots must be in the delta."""
        old = self._large_state
        if old is None:
            return encode_entries(entries)
        count, new_hash, chunks = old.entry_count + len(entries) - len(self.entries), old.hash, old.chunks.copy()
        for index, chunk in _encode_chunks(entries, self._indexes).items():
            new_hash ^= _hash_chunk(chunks[index]) ^ _hash_chunk(chunk)
            chunks[index] = chunk
        if count <= MAX_SMALL_ENTRIES:
            return encode_entries(_decode_chunks(chunks))
        return _LargeState(count, new_hash, chunks).encode()


def _encode_chunks(entries: Entries, indexes: Iterable[int]) -> dict[int, memoryview]:
    """Distribute entries over the chunks that have these indexes, and encode each in the order of its dots."""
    chunks: dict[int, Entries] = {index: {} for index in indexes}
    for dot, entry in entries.items():
        chunks[dot[1] % CHUNK_COUNT][dot] = entry
    return {index: memoryview(_encode(dict(sorted(chunk.items())))) for index, chunk in chunks.items()}


def _decode_chunks(chunks: list[memoryview]) -> Entries:
    entries: Entries = {}
    for chunk in chunks:
        entries |= _decode_chunk(chunk)
    return entries


def _hash_chunk(chunk: memoryview) -> int:
    return int.from_bytes(blake2b(chunk, digest_size=8).digest())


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
