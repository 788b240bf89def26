"""A Merkle tree that holds a node's objects, so that two nodes can find their differences in a few round trips.

Each key has a *position*: its slot, followed by a hash of the key. A range of slots is thus a *span* of positions, and
even a slot with a million keys can be divided. The tree is a trie over the positions with 16 children per node. A
node's hash is the XOR of the hashes of its rows, as in Riak's TicTac trees. A write therefore updates one path in
constant time per level, and the hash of a span does not depend on the shape of the tree.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from hashlib import blake2b
from typing import Final, TypeAlias
from zlib import crc32

from quorate.objects.protocol.eventual import fingerprint
from quorate.services.objects.store.commands import object_slot

KEY_HASH_BITS: Final = 30
POSITION_BITS: Final = 14 + KEY_HASH_BITS
LEVEL_BITS: Final = 4
FANOUT: Final = 1 << LEVEL_BITS
MAX_LEAF_ROWS: Final = 128

Span: TypeAlias = tuple[int, int]
"""The positions from the first number up to but excluding the second."""
Row: TypeAlias = tuple[bytes, int, int]
"""An object's state, position and hash."""


@lru_cache(maxsize=4_096)
def position_of(key: bytes) -> int:
    return object_slot(key) << KEY_HASH_BITS | crc32(key) >> (32 - KEY_HASH_BITS)


def slot_at(position: int) -> int:
    return position >> KEY_HASH_BITS


def span_of(start_slot: int, end_slot: int) -> Span:
    return start_slot << KEY_HASH_BITS, end_slot << KEY_HASH_BITS


def row_hash(key: bytes, state: bytes) -> int:
    """Return a 62-bit hash of an object."""
    return int.from_bytes(blake2b(len(key).to_bytes(4) + key + fingerprint(state), digest_size=8).digest()) >> 2


def split_span(span: Span) -> list[Span]:
    """Divide a span of at least two positions into up to 16 parts, along the boundaries of the tree's nodes."""
    start, end = span
    bits = ((start ^ (end - 1)).bit_length() - 1) // LEVEL_BITS * LEVEL_BITS
    return [
        (max(start, index << bits), min(end, (index + 1) << bits))
        for index in range(start >> bits, ((end - 1) >> bits) + 1)
    ]


class _Node:
    """A leaf with rows, or an inner node with children."""

    __slots__ = ("children", "count", "hash", "owner", "rows")

    def __init__(self, owner: object) -> None:
        self.owner = owner
        """Identifies the tree that may change this node in place."""
        self.hash = 0
        self.count = 0
        self.rows: dict[bytes, Row] = {}
        self.children: list[_Node] = []


class MerkleTree:
    """A mapping from keys to states that knows the hash of every span, and can be copied in constant time."""

    def __init__(self) -> None:
        self._owner = object()
        self._root = _Node(self._owner)

    def copy(self) -> MerkleTree:
        """Return an independent tree. Both share their nodes until one of them changes."""
        tree = MerkleTree()
        tree._root, self._owner = self._root, object()
        return tree

    def get(self, key: bytes, position: int) -> Row | None:
        node, bits = self._root, POSITION_BITS
        while node.children:
            bits -= LEVEL_BITS
            node = node.children[position >> bits & FANOUT - 1]
        return node.rows.get(key)

    def set(self, key: bytes, position: int, state: bytes | None) -> None:
        """Store a state, or remove the key if the state is None."""
        node = self._root = self._writable(self._root)
        path, bits = [node], POSITION_BITS
        while node.children:
            bits -= LEVEL_BITS
            index = position >> bits & FANOUT - 1
            child = node.children[index] = self._writable(node.children[index])
            path.append(child)
            node = child
        old = node.rows.pop(key, None)
        hash_change, count_change = (0, 0) if old is None else (old[2], -1)
        if state is not None:
            new_hash = row_hash(key, state)
            node.rows[key] = (state, position, new_hash)
            hash_change, count_change = hash_change ^ new_hash, count_change + 1
        for ancestor in path:
            ancestor.hash ^= hash_change
            ancestor.count += count_change
            if not ancestor.count:
                ancestor.children = []
        if node.count > MAX_LEAF_ROWS and bits:
            self._split(node, bits - LEVEL_BITS)

    def _writable(self, node: _Node) -> _Node:
        if node.owner is self._owner:
            return node
        copy = _Node(self._owner)
        copy.hash, copy.count, copy.children = node.hash, node.count, node.children.copy()
        copy.rows.update(node.rows)
        return copy

    def _split(self, leaf: _Node, child_bits: int) -> None:
        leaf.children = [_Node(self._owner) for _ in range(FANOUT)]
        for key, row in leaf.rows.items():
            child = leaf.children[row[1] >> child_bits & FANOUT - 1]
            child.rows[key] = row
            child.hash ^= row[2]
            child.count += 1
        leaf.rows.clear()

    def summarize(self, span: Span) -> tuple[int, int]:
        """Return the hash and the number of the rows in a span."""
        return _summarize(self._root, 0, POSITION_BITS, span[0], span[1])

    def rows(self, span: Span) -> Iterator[tuple[bytes, Row]]:
        """Iterate over the rows in a span. The tree must not change meanwhile, so iterate over a `copy` if it could."""
        start, end = span
        stack = [(self._root, 0, POSITION_BITS)]
        while stack:
            node, base, bits = stack.pop()
            for key, row in node.rows.items():
                if start <= row[1] < end:
                    yield key, row
            if node.children:
                bits -= LEVEL_BITS
                indexes = _overlapping_children(base, bits, start, end)
                stack += [(node.children[index], base + (index << bits), bits) for index in indexes]


def _overlapping_children(base: int, child_bits: int, start: int, end: int) -> range:
    return range(max(start - base, 0) >> child_bits, min(((end - 1 - base) >> child_bits) + 1, FANOUT))


def _summarize(node: _Node, base: int, bits: int, start: int, end: int) -> tuple[int, int]:
    """Return the hash and count of the rows from `start` to `end` in a node that covers `2**bits` positions."""
    if start <= base and base + (1 << bits) <= end:
        return node.hash, node.count
    total_hash = count = 0
    for row in node.rows.values():
        if start <= row[1] < end:
            total_hash, count = total_hash ^ row[2], count + 1
    if node.children:
        bits -= LEVEL_BITS
        for index in _overlapping_children(base, bits, start, end):
            child_hash, child_count = _summarize(node.children[index], base + (index << bits), bits, start, end)
            total_hash, count = total_hash ^ child_hash, count + child_count
    return total_hash, count
