"""Writes and loads snapshots of the objects store: a header, followed by the rows of each table in chunks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final

import msgspec

from quorate.services.common.schema_registry import SchemaFence
from quorate.services.common.shard_map import SlotMove
from quorate.services.common.snapshot_loaders import ChunkLoader
from quorate.services.common.table import Rows, Table
from quorate.services.objects.store.ownership import RecoveryState, StateRange

FORMAT_VERSION: Final = 6
TABLE_COUNT: Final = 8


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The first chunk of a snapshot of the objects store, with its scalar state and the size of each table.

    The fields without a docstring are copies of the `ObjectsStore` and `ResultCache` attributes of the same name.
    """

    format_version: int
    """This field has the same position in every format version."""
    revision: int
    time_ms: int
    horizon_ms: int
    row_counts: tuple[int, ...]
    """The number of rows in each table."""
    log_time_ms: int
    evicted: tuple[tuple[int, int], ...]
    opaque_bytes: int
    outbound_paused: bool
    outbound_resumed: bool
    clock_ms: int
    shard: int
    slots: tuple[StateRange, ...]
    """`Ownership.ranges`."""
    ownership_version: int
    released: SlotMove | None
    recovery: RecoveryState
    fence: SchemaFence


class RowChunk(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """A chunk of a snapshot of the objects store with rows of one table, which is identified by its index."""

    rows: Rows
    table: int


class SnapshotWriter:
    """Iterates over the chunks of a snapshot of the objects store. The caller must exhaust it or call `close`."""

    def __init__(self, header: SnapshotHeader, tables: tuple[Table, ...]) -> None:
        self._tables = tables
        for table in tables:
            table.begin_snapshot()
        self._chunks = self._encode_chunks(header)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._chunks)

    def close(self) -> None:
        """Abandon the snapshot."""
        self._chunks = iter(())
        for table in self._tables:
            table.end_snapshot()

    def _encode_chunks(self, header: SnapshotHeader) -> Iterator[bytes]:
        encode = msgspec.msgpack.Encoder().encode
        yield encode(header)
        for table_index, table in enumerate(self._tables):
            for rows in table.snapshot():
                yield encode(RowChunk(rows, table_index))


class SnapshotLoader(ChunkLoader[SnapshotHeader, RowChunk]):
    """Rebuilds the objects store's tables from snapshot chunks, and passes them to `install` at the end."""

    def __init__(
        self,
        install: Callable[[SnapshotHeader, tuple[Table, ...]], None],
        on_rows: Mapping[int, Callable[[Rows], None]],
    ) -> None:
        """`on_rows` maps a table index to a callback that receives the table's rows as they arrive."""
        super().__init__("the objects snapshot", SnapshotHeader, RowChunk, FORMAT_VERSION)
        self._install = install
        self._on_rows = on_rows
        self._tables = tuple(Table() for _ in range(TABLE_COUNT))

    def load_chunk(self, header: SnapshotHeader, chunk: RowChunk) -> None:
        if not 0 <= chunk.table < len(self._tables):
            raise ValueError(
                f"snapshot: found rows for table {chunk.table}, but there are only {len(self._tables)} tables"
            )
        self._tables[chunk.table].load(chunk.rows)
        if (on_rows := self._on_rows.get(chunk.table)) is not None:
            on_rows(chunk.rows)

    def install(self, header: SnapshotHeader) -> None:
        row_counts = tuple(map(len, self._tables))
        if row_counts != header.row_counts:
            raise ValueError(f"snapshot: expected {header}, found {row_counts} rows")
        self._install(header, self._tables)
