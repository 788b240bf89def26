"""Writes a database from its first page to its last."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

from quorate.runtime.steps import Steps
from quorate.services.etcd.backup.bbolt.pages import (
    BUCKET,
    ELEMENT_BYTES,
    IS_BUCKET,
    PAGE,
    PAGE_BYTES,
    branch_page,
    empty_freelist,
    leaf_page,
    meta_page,
    pages_for,
)

WRITTEN_AT_ONCE: Final = 32 << 10
"""Bytes of pages, and one page more: about a millisecond."""
MEASURED_AT_ONCE: Final = 500
MEASURED_BYTES: Final = 1 << 20
FREELIST_PAGE: Final = 2

Entries: TypeAlias = Callable[[], Iterable[tuple[bytes, bytes]]]


class Bucket(NamedTuple):
    """What is to be written."""

    name: bytes
    entries: Entries
    """Keys and values in the order of keys: the same ones, however often it is called."""


class _Leaf(NamedTuple):
    first_key: bytes
    entry_count: int
    page_count: int


@dataclass(frozen=True, slots=True)
class _Tree:
    """A bucket whose place is known."""

    bucket: Bucket
    first_page: int
    leaves: list[_Leaf]
    branches: list[bytes]
    """Encoded; they come behind the leaves."""
    root: int


class DatabaseWriter:
    """Call `measure` first, then `write`; both are done in pieces."""

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        """In the order of their names."""
        self._buckets = buckets
        self._trees: list[_Tree] = []
        self.size_bytes = 0
        """Of the file, once it is measured."""

    def measure(self) -> Steps[None]:
        next_page = FREELIST_PAGE + 1
        for bucket in self._buckets:
            leaves: list[_Leaf] = []
            yield from _find_leaves(bucket.entries(), leaves)
            tree = _tree(bucket, next_page, leaves)
            self._trees.append(tree)
            next_page += _leaf_pages(leaves) + sum(map(len, tree.branches)) // PAGE_BYTES
        self._root = next_page
        self.size_bytes = next_page * PAGE_BYTES + len(self._root_page())

    def _root_page(self) -> bytes:
        entries = [(tree.bucket.name, BUCKET.pack(tree.root, 0)) for tree in self._trees]
        return leaf_page(self._root, entries, IS_BUCKET)

    def write(self) -> Iterator[bytes]:
        """Whole pages."""
        page_count = self.size_bytes // PAGE_BYTES
        metas = [meta_page(number, self._root, FREELIST_PAGE, page_count) for number in (0, 1)]
        yield b"".join([*metas, empty_freelist(FREELIST_PAGE)])
        for tree in self._trees:
            yield from _write_leaves(tree)
            yield from tree.branches
        yield self._root_page()


def _find_leaves(entries: Iterable[tuple[bytes, bytes]], leaves: list[_Leaf]) -> Steps[None]:
    """Appends the leaves: each gets as many entries as fit into a page, but at least one."""
    first_key, count, size_bytes = b"", 0, PAGE.size
    seen = seen_bytes = 0
    for key, value in entries:
        entry_bytes = ELEMENT_BYTES + len(key) + len(value)
        if count and size_bytes + entry_bytes > PAGE_BYTES:
            leaves.append(_Leaf(first_key, count, pages_for(size_bytes)))
            count, size_bytes = 0, PAGE.size
        if not count:
            first_key = key
        count += 1
        size_bytes += entry_bytes
        seen += 1
        seen_bytes += entry_bytes
        if seen >= MEASURED_AT_ONCE or seen_bytes >= MEASURED_BYTES:
            yield seen
            seen = seen_bytes = 0
    # An empty bucket has an empty leaf.
    leaves.append(_Leaf(first_key, count, pages_for(size_bytes)))


def _leaf_pages(leaves: Iterable[_Leaf]) -> int:
    return sum(leaf.page_count for leaf in leaves)


def _tree(bucket: Bucket, first_page: int, leaves: list[_Leaf]) -> _Tree:
    """Branches above the leaves, level by level, up to a single page."""
    level: list[tuple[bytes, int]] = []
    next_page = first_page
    for leaf in leaves:
        level.append((leaf.first_key, next_page))
        next_page += leaf.page_count
    branches: list[bytes] = []
    while len(level) > 1:
        above: list[tuple[bytes, int]] = []
        for children in _families(level):
            above.append((children[0][0], next_page))
            branches.append(branch_page(next_page, children))
            next_page += len(branches[-1]) // PAGE_BYTES
        level = above
    return _Tree(bucket, first_page, leaves, branches, level[0][1])


def _families(level: Sequence[tuple[bytes, int]]) -> Iterator[Sequence[tuple[bytes, int]]]:
    """The children of each page of the level above: as many as fit, but at least two."""
    start, size_bytes = 0, PAGE.size
    for place, (key, _) in enumerate(level):
        size_bytes += ELEMENT_BYTES + len(key)
        if size_bytes > PAGE_BYTES and place - start >= 2:
            yield level[start:place]
            start, size_bytes = place, PAGE.size + ELEMENT_BYTES + len(key)
    yield level[start:]


def _write_leaves(tree: _Tree) -> Iterator[bytes]:
    entries = iter(tree.bucket.entries())
    number = tree.first_page
    pages: list[bytes] = []
    size_bytes = 0
    for leaf in tree.leaves:
        pages.append(leaf_page(number, list(islice(entries, leaf.entry_count))))
        assert len(pages[-1]) == leaf.page_count * PAGE_BYTES, "the entries are others than when they were measured"
        number += leaf.page_count
        size_bytes += len(pages[-1])
        if size_bytes >= WRITTEN_AT_ONCE:
            yield b"".join(pages)
            pages, size_bytes = [], 0
    if pages:
        yield b"".join(pages)
