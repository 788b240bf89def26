"""The history of the MVCC store: all key versions, ordered by revision and then by order of writing."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice
from operator import attrgetter
from typing import Final

from quorate.services.etcd.mvcc.key_value import KeyVersion

_MAX_CHUNK_SIZE: Final = 1024
_mod_revision: Final = attrgetter("mod_revision")


class RevisionLog:
    """A list of key versions in revision order, stored in chunks so that compaction can remove versions cheaply.

    Apart from removals, the only change is appending to the last chunk.
    """

    __slots__ = ("_last_chunk", "_upper_bounds", "chunks", "count")

    def __init__(self) -> None:
        self._last_chunk: list[KeyVersion] = []
        self.chunks = [self._last_chunk]
        """Only the last chunk may be empty."""
        self._upper_bounds: list[int] = []
        """For each chunk but the last, a revision between that of its last version and that of the next version."""
        self.count = 0

    def _add_chunk(self) -> None:
        self._upper_bounds.append(self._last_chunk[-1].mod_revision)
        self._last_chunk = []
        self.chunks.append(self._last_chunk)

    def append(self, version: KeyVersion) -> None:
        if len(self._last_chunk) >= _MAX_CHUNK_SIZE:
            self._add_chunk()
        self._last_chunk.append(version)
        self.count += 1

    def extend(self, versions: list[KeyVersion]) -> None:
        start = 0
        while start < len(versions):
            capacity = _MAX_CHUNK_SIZE - len(self._last_chunk)
            if capacity <= 0:
                self._add_chunk()
                continue
            self._last_chunk += versions[start : start + capacity]
            start += capacity
        self.count += len(versions)

    def locate(self, revision: int) -> tuple[int, int]:
        """Return the chunk index and offset at which the versions from `revision` begin. It may be a chunk's end."""
        chunk_index = bisect_left(self._upper_bounds, revision)
        return chunk_index, bisect_left(self.chunks[chunk_index], revision, key=_mod_revision)

    def count_since(self, revision: int) -> int:
        """Return the number of versions at or after `revision`."""
        if self._last_chunk and self._last_chunk[-1].mod_revision < revision:
            return 0
        chunk_index, offset = self.locate(revision)
        return sum(map(len, islice(self.chunks, chunk_index, None))) - offset

    def since(self, revision: int) -> Iterator[KeyVersion]:
        """Iterate over the versions at or after `revision`. The caller must not remove versions while iterating."""
        chunk_index, offset = self.locate(revision)
        yield from islice(self.chunks[chunk_index], offset, None)
        for chunk in islice(self.chunks, chunk_index + 1, None):
            yield from chunk

    def read_slice(self, revision: int, start: int, stop: int) -> list[KeyVersion]:
        """Return the slice `[start:stop]` of the versions at or after `revision`."""
        chunk_index, offset = self.locate(revision)
        offset += start
        remaining = stop - start
        versions: list[KeyVersion] = []
        while remaining > 0 and chunk_index < len(self.chunks):
            chunk = self.chunks[chunk_index]
            if offset < len(chunk):
                batch = chunk[offset : offset + remaining]
                versions += batch
                remaining -= len(batch)
            offset = max(offset - len(chunk), 0)
            chunk_index += 1
        return versions

    def last(self, count: int) -> list[KeyVersion]:
        """Return the last `count` versions, or all if there are fewer, newest first."""
        versions: list[KeyVersion] = []
        for chunk in reversed(self.chunks):
            if len(versions) == count:
                break
            versions += chunk[: len(versions) - count - 1 : -1]
        return versions

    def remove(self, version: KeyVersion) -> None:
        """Remove `version`, which must be in the log."""
        chunk_index, offset = self.locate(version.mod_revision)
        while True:
            chunk = self.chunks[chunk_index]
            for index in range(offset, len(chunk)):
                if chunk[index] is version:
                    self.replace(chunk_index, index, index + 1, [])
                    return
            chunk_index, offset = chunk_index + 1, 0

    def replace(self, chunk_index: int, start: int, stop: int, retained: list[KeyVersion]) -> None:
        """Replace `[start:stop]` of a chunk with `retained`.

        The chunk is then merged into the previous one if both are small.
        """
        chunk = self.chunks[chunk_index]
        self.count -= stop - start - len(retained)
        chunk[start:stop] = retained
        if chunk is self._last_chunk:
            return
        previous_chunk = self.chunks[chunk_index - 1] if chunk_index > 0 else []
        if not chunk or (previous_chunk and len(previous_chunk) + len(chunk) <= _MAX_CHUNK_SIZE // 2):
            previous_chunk += chunk
            del self.chunks[chunk_index], self._upper_bounds[max(chunk_index - 1, 0)]
