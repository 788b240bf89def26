"""The rows of the Consul store, the index counter, and the base types of commands.

All replicated state is rows in one table, links included, so snapshots, checksums and blocking queries need to know
nothing about their meaning. The first byte of a row's key names its area: `k` for the key-value store, `s` for
sessions, `c` for the catalog, `a` for ACLs and `e` for events.

Every command that writes a row gets the next *index*, which clients see as `ModifyIndex` and `X-Consul-Index`. It is
a counter and not the position in the log, so it keeps growing when a backup is restored into a new cluster.

An area's module declares its commands as subclasses of `Command`, and exports `HANDLERS`, which maps each of them to a
function of the `State` and the command. The function returns the result, or a `Failure`. If it may touch many rows, it
is a generator (`Steps`) that yields about `ROW_WORK` for each of them. The store adds work for the bytes that it reads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar, Final, Protocol, TypeAlias

import msgspec

from quorate.common.runtime import format_version
from quorate.common.runtime.steps import Steps
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.common.table import Row, Table

FIRST_INDEX: Final = 1
"""The index of the empty store. Clients treat 0 as "do not block"."""
ROW_WORK: Final = 3
"""The work of writing one row, in the units of `Steps`."""
READ_BYTES_PER_WORK: Final = 256
"""Decoding this much of a row that consists of short strings, such as tags, takes about one unit of work."""
MAX_TOMBSTONES: Final = 10_000
_SCAN_BATCH_KEYS: Final = 256

encode: Final = msgspec.msgpack.Encoder().encode
"""Encodes a command or the data of a row."""


class Command(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The base class of the commands in the log. Each subclass has its own integer tag."""

    adds_data: ClassVar[bool] = False
    """Whether the command is refused while the storage quota is exceeded."""


class Failure(msgspec.Struct, frozen=True):
    """The result of a command that was refused, with the HTTP status and the text for the client."""

    status: int
    message: str


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the smallest key after all keys that start with `prefix`, or None if there is none."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else None


class RowSource(Protocol):
    """The methods that read rows, which the `State` shares with a view of its past."""

    min_index: int
    sorted_keys: SortedKeys
    """The keys of all rows."""
    terms: SortedKeys
    """The index that `catalog_index` maintains."""

    def get(self, key: bytes, /) -> Row | None: ...

    def index_of(self, key: bytes) -> int: ...

    def scan(self, prefix: bytes) -> Iterator[tuple[bytes, int, bytes]]: ...


class State:
    """The table of the Consul store. A row is a pair of the index at which it was written, and its data."""

    def __init__(self) -> None:
        self.use_table(Table(), SortedKeys())
        self.index = FIRST_INDEX
        """The index of the last completed command that changed a row."""
        self.min_index = FIRST_INDEX
        """The lowest index that a read reports. A restore raises it, because any result may have changed."""
        self.cluster_format = format_version.FIRST
        self.time_ms = 0
        """The replicated Unix time of the current command. Use it only while applying one."""
        self.max_tombstones = MAX_TOMBSTONES
        """The limit for each kind of row. It must be the same on all replicas, and only tests change it."""
        self.has_changed = False
        """Whether the current command has changed a row."""
        self.on_change: Callable[[bytes, Row | None], None] | None = None
        """Receives the key and the old version of each row that changes. It must not use the state."""
        self._undo_log: list[tuple[bytes, Row | None]] | None = None

    def use_table(self, table: Table, terms: SortedKeys) -> None:
        """Replace all rows. Change the table only through `put` and `delete`."""
        self.table, self.sorted_keys, self.terms = table, table.sorted_keys, terms
        self.get: Callable[[bytes], Row | None] = table.get

    @property
    def next_index(self) -> int:
        """The index of the command that is being applied."""
        return self.index + 1

    def index_of(self, key: bytes) -> int:
        """Return the index at which a row was last written, or 0 if it does not exist."""
        row = self.table.get(key)
        return 0 if row is None else row[0]

    def keys(self, prefix: bytes, limit: int) -> list[bytes]:
        """Return the first `limit` keys that start with `prefix`, in order."""
        return self.sorted_keys.take(prefix, prefix_end(prefix), limit)

    def count(self, prefix: bytes) -> int:
        return self.sorted_keys.count(prefix, prefix_end(prefix))

    def scan(self, prefix: bytes) -> Iterator[tuple[bytes, int, bytes]]:
        """Yield the key, index and data of each row under `prefix`, in order. The caller may change rows meanwhile."""
        start, end = prefix, prefix_end(prefix)
        while keys := self.table.keys(start, end, _SCAN_BATCH_KEYS):
            for key in keys:
                if (row := self.table.get(key)) is not None:
                    yield key, row[0], row[1]
            if len(keys) < _SCAN_BATCH_KEYS:
                return
            start = keys[-1] + b"\0"

    def put(self, key: bytes, data: bytes = b"", index: int = 0, *, is_link: bool = False) -> None:
        """Write a row, by default with the current command's index. The data of a link is the key of another row."""
        self._record_change(key, self.get(key))
        if data and not is_link:  # msgspec's encoder returns an object that holds up to 1.5 times its length.
            data = bytes(memoryview(data))
        self.table.put(key, index or self.index + 1, data)

    def delete(self, key: bytes) -> bool:
        """Delete a row, and return whether it existed."""
        row = self.table.get(key)
        if row is None:
            return False
        self._record_change(key, row)
        self.table.delete(key)
        return True

    def _record_change(self, key: bytes, old_row: Row | None) -> None:
        self.has_changed = True
        if self._undo_log is not None:
            self._undo_log.append((key, old_row))
        if self.on_change is not None:
            self.on_change(key, old_row)

    def begin(self) -> None:
        """Make the current command's changes revocable. Call this first, and `commit` or `roll_back` last."""
        assert self._undo_log is None and not self.has_changed
        self._undo_log = []

    def commit(self) -> None:
        self._undo_log = None

    def roll_back(self) -> Steps[None]:
        """Undo all changes since `begin`, so that the command uses no index."""
        undo_log, self._undo_log = self._undo_log, None
        while undo_log:
            key, row = undo_log.pop()
            if row is None:
                self.delete(key)
            else:
                self.put(key, row[1], row[0])
            yield ROW_WORK
        self.has_changed = False


Handlers: TypeAlias = Mapping[type[Command], Callable[[State, Any], Any]]
