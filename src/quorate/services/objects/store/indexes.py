"""The sorted indexes of one shard's objects, and the scans that answer queries from them.

They are derived from the entries in the stored states (`quorate.objects.protocol.indexes`), so snapshots omit them. An
object has at most one entry in an index. An index is therefore complete exactly if it is as large as its class, and no
restore, recovery or slot move can leave it wrongly marked as ready.
"""

from __future__ import annotations

from functools import partial
from heapq import merge
from itertools import islice
from typing import Final

from quorate.objects.protocol.indexes import INDEXED_HEADER, Condition, Query, decode_entries, encoded_entries, key_at
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import Rows, Table

ENTRY_OVERHEAD_BYTES: Final = 56
"""The memory that an entry uses in addition to its value and key."""
MAX_EXAMINED: Final = 1_000
"""The number of objects that one scan may test against the conditions."""


def is_countable(query: Query) -> bool:
    """Return whether the matches of a query are whole ranges of one index, or of the row keys."""
    return len(query.conditions) + bool(query.key_prefix) <= 1


class IndexTable:
    """The positions of a shard's objects in each index for which their states have entries."""

    def __init__(self) -> None:
        self.positions: Final[dict[tuple[bytes, str], SortedKeys]] = {}
        """The encoded values, each followed by a zero byte and the object's key, by class name and index id."""
        self.memory_bytes = 0

    def update(self, row_key: bytes, old_state: bytes | None, new_state: bytes | None) -> None:
        """Replace the entries of an object. The state of a missing object is None."""
        old_encoded, new_encoded = encoded_entries(old_state), encoded_entries(new_state)
        if old_encoded == new_encoded:
            return
        old, new = decode_entries(old_encoded), decode_entries(new_encoded)
        type_name, _, key = row_key.partition(b"\0")
        suffix = b"\0" + key
        for index_id, value in new.items():
            if old.get(index_id) != value:
                index = self.positions.get((type_name, index_id))
                if index is None:
                    index = self.positions[type_name, index_id] = SortedKeys()
                index.add(value + suffix)
                self.memory_bytes += ENTRY_OVERHEAD_BYTES + len(value) + len(suffix)
        for index_id, value in old.items():
            if new.get(index_id) != value:
                index = self.positions[type_name, index_id]
                index.remove(value + suffix)
                self.memory_bytes -= ENTRY_OVERHEAD_BYTES + len(value) + len(suffix)
                if not len(index):
                    del self.positions[type_name, index_id]

    def load(self, rows: Rows) -> None:
        """Index one chunk of objects from a snapshot."""
        for key, _, state in rows:
            if state.startswith(INDEXED_HEADER):
                self.update(key, None, state)

    def count_missing(self, objects: Table, type_name: str, index_id: str) -> int:
        """Return the number of objects that have no entry in an index."""
        name = type_name.encode()
        return objects.count(name + b"\0", name + b"\1") - len(self._index(type_name, index_id))

    def count(self, objects: Table, query: Query) -> int:
        """Return the number of matches of a query that `is_countable`, without visiting them."""
        if query.conditions:
            return self._count_entries(query.type_name, query.conditions[0])
        return objects.count(*query.key_range())

    def _count_entries(self, type_name: str, condition: Condition) -> int:
        entries = self._index(type_name, condition.index_id)
        return sum([entries.count(low, high) for low, high in condition.ranges()])

    def scan(
        self, objects: Table, query: Query, start: bytes, end: bytes, limit: int
    ) -> tuple[list[bytes], bytes | None]:
        """Return the first `limit` positions in [start, end) that match. The query's indexes must be complete.

        The second result is the last position that was examined, or None if the whole range was.
        """
        head = query.type_name.encode() + b"\0"

        def locate(candidate: bytes, source: Condition | None) -> bytes | None:
            """Return the position for an entry in the index of `source`, or for a row key, if its object matches."""
            value, _, key = candidate.partition(b"\0")
            entries = {} if source is None else {source.index_id: value}
            if len(entries) < len(query.conditions):
                row = objects.get(head + key)
                assert row is not None
                entries = decode_entries(encoded_entries(row[1]))
            return query.position(key, entries)

        count = partial(self._count_entries, query.type_name)
        by_count = sorted(query.conditions, key=count)
        walked = query.order or next((condition for condition in by_count if condition.is_equality), None)
        # If another condition leaves few objects, sorting those is faster than searching for them in order.
        few: list[bytes] | None = None
        source: Condition | None = None
        if by_count and by_count[0] != walked and count(by_count[0]) <= MAX_EXAMINED:
            source = by_count[0]
            index = self._index(query.type_name, source.index_id)
            few = [entry for low, high in source.ranges() for entry in index.take(low, high, MAX_EXAMINED)]
        elif query.order is not None and query.key_prefix and objects.count(*query.key_range()) <= MAX_EXAMINED:
            few = objects.keys(*query.key_range(), MAX_EXAMINED)
        if few is not None:
            found = [position for each in few if (position := locate(each, source)) and start <= position < end]
            found.sort(reverse=query.is_descending)
            return found[:limit], found[limit - 1] if len(found) > limit else None
        if walked is None:
            candidates = (objects.last_keys if query.is_descending else objects.keys)(start, end, MAX_EXAMINED + 1)
        else:
            candidates = self._walk(query, walked, start, end)
        found = []
        for examined, candidate in enumerate(candidates, 1):
            if (position := locate(candidate, walked)) is not None:
                found.append(position)
            if (len(found) == limit or examined == MAX_EXAMINED) and examined < len(candidates):
                return found, head + key_at(candidate) if query.order is None else candidate
        return found, None

    def _walk(self, query: Query, condition: Condition, start: bytes, end: bytes) -> list[bytes]:
        """Return the first entries that match one condition and have positions in [start, end), in query order."""
        index = self._index(query.type_name, condition.index_id)
        if query.order is None:
            ranges = [(value + b"\0" + key_at(start), value + b"\0" + key_at(end)) for value, _ in condition.ranges()]
        else:
            ranges = [(max(low, start), min(high, end)) for low, high in condition.ranges()]
        take = index.take_last if query.is_descending else index.take
        runs = [take(low, high, MAX_EXAMINED + 1) for low, high in ranges]
        if len(runs) == 1:
            return runs[0]
        merged = merge(*runs, key=key_at if query.order is None else None, reverse=query.is_descending)
        return list(islice(merged, MAX_EXAMINED + 1))

    def _index(self, type_name: str, index_id: str) -> SortedKeys:
        return self.positions.get((type_name.encode(), index_id)) or SortedKeys()
