"""Writes a bbolt database sequentially, so that the file can be streamed without holding it in memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple, TypeAlias

from quorate.common.runtime.steps import STEP_BYTES, TURN_WORK, Steps
from quorate.services.etcd.backup.bbolt.pages import (
    BUCKET_HEADER,
    BUCKET_LEAF_FLAG,
    ELEMENT_BYTES,
    PAGE_BYTES,
    PAGE_HEADER,
    branch_page,
    empty_freelist,
    leaf_page,
    meta_page,
    pages_for,
)

WRITE_BATCH_BYTES: Final = 32 << 10
"""A batch ends with the leaf that reaches this size. It takes about a millisecond to encode."""
FREELIST_PAGE_ID: Final = 2

EntrySource: TypeAlias = Callable[[], Iterable[tuple[bytes, bytes]]]


class Bucket(NamedTuple):
    """The name and entries of a bucket to write to a bbolt database file."""

    name: bytes
    entries: EntrySource
    """Returns the keys and values, sorted by key. Every call must return the same entries."""


class _LeafLayout(NamedTuple):
    """The planned layout of one leaf page of a bbolt file: its first key, entry count and size in pages."""

    first_key: bytes
    entry_count: int
    page_count: int


@dataclass(frozen=True, slots=True)
class _TreeLayout:
    """The planned B+ tree of one bucket in a bbolt file that is being written, with its page IDs assigned."""

    bucket: Bucket
    first_page: int
    leaves: list[_LeafLayout]
    branches: list[bytes]
    """The encoded branch pages, which follow the leaves in the file."""
    root: int


class DatabaseWriter:
    """Streams a bbolt database in two incremental passes: `measure` plans the layout, and `write` yields the pages."""

    def __init__(self, buckets: Sequence[Bucket]) -> None:
        """Create a writer for `buckets`, which must be sorted by name."""
        self._buckets = buckets
        self._trees: list[_TreeLayout] = []
        self.size_bytes = 0
        """The size of the file, which `measure` sets."""

    def measure(self) -> Steps[None]:
        """Plan the page layout of every bucket, and compute `size_bytes`."""
        next_page = FREELIST_PAGE_ID + 1
        for bucket in self._buckets:
            leaves: list[_LeafLayout] = []
            yield from _plan_leaves(bucket.entries(), leaves)
            tree = _build_tree(bucket, next_page, leaves)
            self._trees.append(tree)
            next_page += _count_leaf_pages(leaves) + sum(map(len, tree.branches)) // PAGE_BYTES
        self._root = next_page
        self.size_bytes = next_page * PAGE_BYTES + len(self._root_page())

    def _root_page(self) -> bytes:
        entries = [(tree.bucket.name, BUCKET_HEADER.pack(tree.root, 0)) for tree in self._trees]
        return leaf_page(self._root, entries, BUCKET_LEAF_FLAG)

    def write(self) -> Iterator[bytes]:
        """Yield the file in chunks of whole pages. `measure` must have finished."""
        page_count = self.size_bytes // PAGE_BYTES
        metas = [meta_page(page_id, self._root, FREELIST_PAGE_ID, page_count) for page_id in (0, 1)]
        yield b"".join([*metas, empty_freelist(FREELIST_PAGE_ID)])
        for tree in self._trees:
            yield from _write_leaves(tree)
            yield from tree.branches
        yield self._root_page()


def _plan_leaves(entries: Iterable[tuple[bytes, bytes]], leaves: list[_LeafLayout]) -> Steps[None]:
    """Append the planned leaves to `leaves`. Each gets as many entries as fit in a page, but at least one."""
    first_key, count, size_bytes = b"", 0, PAGE_HEADER.size
    batch_count = batch_bytes = 0
    for key, value in entries:
        entry_bytes = ELEMENT_BYTES + len(key) + len(value)
        if count and size_bytes + entry_bytes > PAGE_BYTES:
            leaves.append(_LeafLayout(first_key, count, pages_for(size_bytes)))
            count, size_bytes = 0, PAGE_HEADER.size
        if not count:
            first_key = key
        count += 1
        size_bytes += entry_bytes
        batch_count += 1
        batch_bytes += entry_bytes
        if batch_count >= 2 * TURN_WORK or batch_bytes >= STEP_BYTES:
            yield batch_count
            batch_count = batch_bytes = 0
    # An empty bucket has an empty leaf.
    leaves.append(_LeafLayout(first_key, count, pages_for(size_bytes)))


def _count_leaf_pages(leaves: Iterable[_LeafLayout]) -> int:
    return sum(leaf.page_count for leaf in leaves)


def _build_tree(bucket: Bucket, first_page: int, leaves: list[_LeafLayout]) -> _TreeLayout:
    """Build the branch pages above `leaves`, level by level, until a single root page remains."""
    level: list[tuple[bytes, int]] = []
    next_page = first_page
    for leaf in leaves:
        level.append((leaf.first_key, next_page))
        next_page += leaf.page_count
    branches: list[bytes] = []
    while len(level) > 1:
        parent_level: list[tuple[bytes, int]] = []
        for children in _group_children(level):
            parent_level.append((children[0][0], next_page))
            branches.append(branch_page(next_page, children))
            next_page += len(branches[-1]) // PAGE_BYTES
        level = parent_level
    return _TreeLayout(bucket, first_page, leaves, branches, level[0][1])


def _group_children(level: Sequence[tuple[bytes, int]]) -> Iterator[Sequence[tuple[bytes, int]]]:
    """Split a level into the children of each parent page: as many as fit, and at least two except in the last."""
    start, size_bytes = 0, PAGE_HEADER.size
    for index, (key, _) in enumerate(level):
        size_bytes += ELEMENT_BYTES + len(key)
        if size_bytes > PAGE_BYTES and index - start >= 2:
            yield level[start:index]
            start, size_bytes = index, PAGE_HEADER.size + ELEMENT_BYTES + len(key)
    yield level[start:]


def _write_leaves(tree: _TreeLayout) -> Iterator[bytes]:
    entries = iter(tree.bucket.entries())
    page_id = tree.first_page
    pages: list[bytes] = []
    size_bytes = 0
    for leaf in tree.leaves:
        pages.append(leaf_page(page_id, list(islice(entries, leaf.entry_count))))
        assert len(pages[-1]) == leaf.page_count * PAGE_BYTES, "the entries have changed since they were measured"
        page_id += leaf.page_count
        size_bytes += len(pages[-1])
        if size_bytes >= WRITE_BATCH_BYTES:
            yield b"".join(pages)
            pages, size_bytes = [], 0
    if pages:
        yield b"".join(pages)
