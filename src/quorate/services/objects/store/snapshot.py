"""Snapshots of the store: the head, then the rows of each table (`quorate.services.objects.store.table`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final, TypeAlias

import msgspec

from quorate.runtime import format_version
from quorate.services.objects.store.table import Rows, Table

FORMAT_VERSION: Final = 2
"""Version 1 has only the first three tables, and its head ends with `counts`."""
TABLES: Final = 5
TABLES_IN_VERSION_1: Final = 3


class Head(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The first slice."""

    format_version: int
    """Stands here in every format."""
    revision: int
    time_ms: int
    horizon_ms: int
    counts: tuple[int, ...]
    """Rows of each table."""
    log_time_ms: int | None = None
    forgotten: tuple[tuple[int, int], ...] | None = None
    opaque_bytes: int = 0
    outbound_paused: bool = False


class Part(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """Rows of a table, known by its number."""

    rows: Rows
    table: int


_Slice: TypeAlias = Head | Part


class SnapshotWriter:
    """The slices of a snapshot of the moment at which this was made.  `close` it unless it is exhausted."""

    def __init__(self, head: Head, tables: tuple[Table, ...]) -> None:
        self._tables = tables
        for table in tables:
            table.begin_snapshot()
        self._slices = self._write(head)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._slices)

    def close(self) -> None:
        """Abandon the snapshot."""
        self._slices = iter(())
        for table in self._tables:
            table.end_snapshot()

    def _write(self, head: Head) -> Iterator[bytes]:
        encode = msgspec.msgpack.Encoder().encode
        if head.format_version == 1:
            yield encode((Head.__struct_config__.tag, 1, head.revision, head.time_ms, head.horizon_ms, head.counts))
        else:
            yield encode(head)
        for number, table in enumerate(self._tables):
            for rows in table.snapshot():
                yield encode(Part(rows, number))


class SnapshotLoader:
    """Builds the tables from slices; `install` gets them at the end."""

    def __init__(
        self, install: Callable[[Head, tuple[Table, ...]], None], loaded: Mapping[int, Callable[[Rows], None]]
    ) -> None:
        """`loaded`: told of the rows of that table, as they come."""
        self._install = install
        self._loaded = loaded
        self._decode = msgspec.msgpack.Decoder(_Slice).decode
        self._head: Head | None = None
        self._tables: tuple[Table, ...] = ()

    def feed(self, slice_: bytes) -> None:
        """Raises ValueError where the bytes are not a slice of such a snapshot, UnknownFormat."""
        if self._head is None:
            format_version.check_item("the snapshot of objects", slice_, 1, 1, FORMAT_VERSION)
        try:
            part = self._decode(slice_)
        except msgspec.MsgspecError as error:
            raise ValueError(f"not a slice of a snapshot of objects: {error}") from error
        if isinstance(part, Head):
            if self._head is not None:
                raise ValueError(f"snapshot: expected one head, found {part}")
            self._head = part
            self._tables = tuple(Table() for _ in part.counts)
        elif not 0 <= part.table < len(self._tables):
            raise ValueError(f"snapshot: rows of table {part.table}, and there are {len(self._tables)}")
        else:
            self._tables[part.table].load(part.rows)
            if (loaded := self._loaded.get(part.table)) is not None:
                loaded(part.rows)

    def finish(self) -> None:
        """Raises ValueError where slices are missing."""
        found = tuple(map(len, self._tables))
        if self._head is None or found != self._head.counts:
            raise ValueError(f"snapshot: expected {self._head}, found {found} rows")
        self._install(self._head, (*self._tables, *(Table() for _ in range(len(found), TABLES))))
