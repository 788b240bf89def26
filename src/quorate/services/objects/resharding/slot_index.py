"""A temporary index of a store's rows by slot, from which the source's leader builds the commands of slot moves.

The tables are sorted by key, so finding the rows of a few slots would take a full scan for each batch. A permanent
index would slow down every write. This one exists only on the source's replicas during a reshard: it is built by one
incremental scan, and `Table.observer` keeps the scanned part current.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec.structs import replace

from quorate.common.runtime.steps import Steps
from quorate.objects.protocol.slots import SLOT_COUNT
from quorate.services.common.shard_map import ShardId, SlotMove
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import ROW_OVERHEAD_BYTES, Rows, Table
from quorate.services.objects.store.commands import (
    OPAQUE_PREFIX,
    TIMESTAMP_BYTES,
    Adopt,
    Purge,
    key_timestamp_ms,
    object_slot,
)
from quorate.services.objects.store.result_cache import cached_result_slot
from quorate.services.objects.store.slot_moves import decision_row_slot, task_row_slot
from quorate.services.objects.store.store import ObjectsStore

PART_BYTES: Final = 256 << 10
"""A command ends with the row that reaches this size. All sizes here include `ROW_OVERHEAD_BYTES` for each row, so they
also bound the number of rows, and thereby the time that the command takes to apply.
"""
BATCH_BYTES: Final = 3 * PART_BYTES
"""The size of the slots that are frozen together, unless a single slot is larger."""
PAGE_ROWS: Final = 200
WORK_PER_ROW: Final = 4
_SLOT_BYTES: Final = 2


class _TableScan:
    """Reports every row of a table to a `Table.observer` as an insertion, and then every change of that row."""

    def __init__(self, table: Table, observer: Callable[[bytes, bytes | None, bytes | None], None]) -> None:
        self.table: Final = table
        self._observer: Final = observer
        self._cursor: bytes | None = b""
        """The first key that was not scanned, or None after the scan."""

    def run(self) -> Steps[None]:
        self.table.observer = self._on_change
        while self._cursor is not None:
            keys = self.table.keys(self._cursor, None, PAGE_ROWS)
            for key in keys:
                self._observer(key, None, (self.table.get(key) or (0, b""))[1])
            self._cursor = keys[-1] + b"\0" if len(keys) == PAGE_ROWS else None
            yield WORK_PER_ROW * len(keys)

    def stop(self) -> None:
        if self.table.observer == self._on_change:
            self.table.observer = None

    def _on_change(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        if self._cursor is None or key < self._cursor:
            self._observer(key, old, new)


class _TableIndex:
    """The keys and the sizes of one table's rows in the moving slots."""

    def __init__(self, table: Table, is_moving: bytearray, slot_of: Callable[[bytes, bytes], int | None]) -> None:
        self.scan: Final = _TableScan(table, self._on_change)
        self.entries: Final = SortedKeys()
        """The slot of each row, followed by its key."""
        self.sizes: Final = [0] * SLOT_COUNT
        self.without_slot: Final[list[bytes]] = []
        """The keys of rows without a slot, in the order in which they were seen. Some may have been deleted since."""
        self._is_moving: Final = is_moving
        self._slot_of: Final = slot_of

    def _on_change(self, key: bytes, old: bytes | None, new: bytes | None) -> None:
        if old is not None and (slot := self._slot_of(key, old)) is not None and self._is_moving[slot]:
            self.entries.remove(_slot_prefix(slot) + key)
            self.sizes[slot] -= _row_bytes(key, old)
        if new is None:
            return
        if (slot := self._slot_of(key, new)) is None:
            self.without_slot.append(key)
        elif self._is_moving[slot]:
            self.entries.add(_slot_prefix(slot) + key)
            self.sizes[slot] += _row_bytes(key, new)

    def rows(self, move: SlotMove) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield the rows of a move's slots. The table may change between two rows."""
        cursor, end = _slot_prefix(move.start), _slot_prefix(move.end)
        while entries := self.entries.take(cursor, end, PAGE_ROWS):
            cursor = entries[-1] + b"\0"
            for entry in entries:
                row = self.scan.table.get(key := entry[_SLOT_BYTES:])
                # A result may have expired, and its opaque key may have been used again in another slot.
                if row is not None and self._slot_of(key, row[1]) == int.from_bytes(entry[:_SLOT_BYTES], "big"):
                    yield key, *row


class SlotIndex:
    """Finds the rows of the slots that leave a store. Run `build` before using it, and `close` afterwards."""

    def __init__(self, store: ObjectsStore, moves: Iterable[SlotMove]) -> None:
        self._store: Final = store
        self._is_moving: Final = bytearray(SLOT_COUNT)
        for move in moves:
            self._is_moving[move.start : move.end] = b"\1" * (move.end - move.start)
        self._objects: Final = _TableIndex(store.objects, self._is_moving, lambda key, _: object_slot(key))
        self._results: Final = _TableIndex(
            store.results.rows, self._is_moving, lambda _, data: cached_result_slot(data)
        )
        self._tasks: Final = _TableIndex(store.tasks.rows, self._is_moving, lambda _, data: task_row_slot(data))
        self._decisions: Final = _TableIndex(
            store.decisions.table, self._is_moving, lambda _, data: decision_row_slot(data)
        )
        self._tables: Final = self._objects, self._results, self._tasks, self._decisions
        """In the order of the fields of `Adopt` and `Purge`."""
        self._stored_ms: Final = Table()
        """Maps the key of each opaque result to its time in `ResultCache.opaque_index`, in place of a revision."""
        self._scans: Final = [table.scan for table in self._tables]
        self._scans.append(_TableScan(store.results.opaque_index, self._on_opaque_change))
        self._copied_counts: Final[dict[ShardId, int]] = {}
        """How many of the results without a slot each target has received."""
        self.is_built = False

    def build(self) -> Steps[None]:
        """Scan the tables. If an earlier call was abandoned, continue where it stopped."""
        for scan in self._scans:
            yield from scan.run()
        self.is_built = True

    def close(self) -> Steps[None]:
        """Stop following the store at once, and return the steps that free the memory."""
        for scan in self._scans:
            scan.stop()
        return self._free()

    def _free(self) -> Steps[None]:
        for table in self._tables:
            while entries := table.entries.take(b"", None, 10 * PAGE_ROWS):
                table.entries.remove_all(entries)
                yield len(entries) // 4
        while keys := self._stored_ms.keys(b"", None, PAGE_ROWS):
            for key in keys:
                self._stored_ms.delete(key)
            yield len(keys)

    def _on_opaque_change(self, index_key: bytes, old: bytes | None, new: bytes | None) -> None:
        if new is None:
            self._stored_ms.delete(index_key[TIMESTAMP_BYTES:])
        else:
            self._stored_ms.put(index_key[TIMESTAMP_BYTES:], key_timestamp_ms(index_key), b"")

    def covers(self, move: SlotMove) -> bool:
        """Return whether the move's slots are indexed, and no snapshot has replaced the store's tables since."""
        return self._objects.scan.table is self._store.objects and 0 not in self._is_moving[move.start : move.end]

    def first_batch(self, move: SlotMove) -> SlotMove:
        """Return the move of as many of the first slots as fit into `BATCH_BYTES`, and of at least one."""
        objects, results, tasks, decisions = (table.sizes for table in self._tables)
        size_bytes = 0
        for slot in range(move.start, move.end):
            size_bytes += objects[slot] + results[slot] + tasks[slot] + decisions[slot]
            if size_bytes > BATCH_BYTES // self._store.move_size_divisor:
                return replace(move, end=max(slot, move.start + 1))
        return move

    def quota_bytes(self, move: SlotMove) -> int:
        """Return how much of a storage quota the rows of the slots use."""
        return sum(self._objects.sizes[move.start : move.end]) + sum(self._tasks.sizes[move.start : move.end])

    def has_outgrown(self, move: SlotMove, previous_bytes: int) -> bool:
        """Return whether `quota_bytes` has grown by more than one part since it was `previous_bytes`."""
        return self.quota_bytes(move) > previous_bytes + PART_BYTES // self._store.move_size_divisor

    def shared_parts(self, move: SlotMove) -> Iterator[Adopt]:
        """Yield the results without a slot that the target lacks. They can be sent before the slots are released.

        Asking for the next part confirms that the target has applied the previous one.
        """
        keys = self._results.without_slot
        while (position := self._copied_counts.get(move.target, 0)) < len(keys):
            rows: Rows = []
            size_bytes = 0
            while position < len(keys) and size_bytes < PART_BYTES // self._store.move_size_divisor:
                key, position = keys[position], position + 1
                row = self._store.results.rows.get(key)
                size_bytes += _row_bytes(key, b"" if row is None else row[1])
                if row is not None and cached_result_slot(row[1]) is None:
                    rows.append((key, *row))
            yield Adopt(move, results=rows, stored_ms=self._retention_starts(rows))
            self._copied_counts[move.target] = position

    def parts(self, move: SlotMove) -> Iterator[Adopt]:
        """Yield the commands that transfer released slots. The target must apply each before the next is requested."""
        yield from self.shared_parts(move)
        for (objects, results, tasks, decisions), is_last in self._pages(move):
            tasks = self._store.tasks.export_slots([key for key, _, _ in tasks], move.start, move.end)
            source = self._store.source_state() if is_last else None
            yield Adopt(move, objects, results, tasks, decisions, self._retention_starts(results), source)

    def next_purge(self, move: SlotMove) -> Purge:
        """Return the command that deletes the first remaining rows of released slots, or else ends the move."""
        page, is_last = next(self._pages(move))
        objects, results, tasks, decisions = ([key for key, _, _ in rows] for rows in page)
        stored_ms = {key: row[0] for key in results if (row := self._stored_ms.get(key)) is not None}
        # A `Sweep` may change an opaque result's time first. The command then skips it, so it cannot be the last one.
        return Purge(move, objects, results, tasks, decisions, stored_ms, is_last and not stored_ms)

    def _pages(self, move: SlotMove) -> Iterator[tuple[list[Rows], bool]]:
        """Yield about `PART_BYTES` of the slots' rows at a time, by table, and whether they are the last ones."""
        page: list[Rows] = [[] for _ in self._tables]
        size_bytes = 0
        for number, table in enumerate(self._tables):
            for row in table.rows(move):
                page[number].append(row)
                size_bytes += _row_bytes(row[0], row[2])
                if size_bytes >= PART_BYTES // self._store.move_size_divisor:
                    yield page, False
                    page, size_bytes = [[] for _ in self._tables], 0
        yield page, True

    def _retention_starts(self, results: Rows) -> dict[bytes, int]:
        times = {}
        for key, _, _ in results:
            if key >= OPAQUE_PREFIX:
                row, renewal = self._stored_ms.get(key), self._store.results.renewals.get(key)
                assert row is not None
                times[key] = max(row[0], 0 if renewal is None else key_timestamp_ms(renewal[1]))
        return times


def _slot_prefix(slot: int) -> bytes:
    return slot.to_bytes(_SLOT_BYTES, "big")


def _row_bytes(key: bytes, data: bytes) -> int:
    return ROW_OVERHEAD_BYTES + len(key) + len(data)
