"""Snapshots of the store: exact, and written in slices while changes go on.

Versions do not change, and while a snapshot is open nothing is swept: so the history up to a revision is all that there
was at that revision, however much is appended to it meanwhile.  What a sweep had not yet reached is written with it,
and where the sweep was.  The index, sizes, and what hangs on leases follow from the history.

A slice is one msgpack array.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Annotated, Final, TypeAlias

import msgspec

from quorate.runtime import format_version
from quorate.services.etcd.mvcc.compaction import Sweep
from quorate.services.etcd.mvcc.key_value import Version
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.mvcc.restore import Replay
from quorate.services.etcd.mvcc.revision_log import History
from quorate.services.etcd.store.auth_records import Role, User
from quorate.services.etcd.store.auth_store import Accounts, Switch

FORMAT_VERSION: Final = 1

_VERSIONS_PER_SLICE: Final = 2000
"""About two milliseconds' work."""
_DATA_BYTES_PER_SLICE: Final = 128 << 10
"""A slice ends with the version that passes this."""
_LEASES_PER_SLICE: Final = 2000
_RECORDS_PER_SLICE: Final = 500

Alarm: TypeAlias = tuple[int, int]
"""(a member's id as clients know it, or 0 for all; kind)"""
_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class Head(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The first slice."""

    format_version: int
    """Stands here in every format."""
    revision: Annotated[int, msgspec.Meta(ge=1)]
    compacted_revision: Annotated[int, msgspec.Meta(ge=-1)]
    time_ms: int
    lease_generation: _Count
    size_bytes: _Count
    lease_count: _Count
    version_count: _Count
    swept_revision: _Count
    """`Sweep.revision` and `Sweep.kept`."""
    swept_kept: _Count
    switch: Switch
    account_count: _Count
    """Users and roles."""
    alarms: tuple[Alarm, ...]


class Leases(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    leases: list[tuple[int, int, int]]
    """(id, TTL in seconds, generation)"""


class Versions(msgspec.Struct, frozen=True, array_like=True, tag=3, forbid_unknown_fields=True):
    """A part of the history, which goes on where the slice before ended."""

    versions: list[Version]


class Records(msgspec.Struct, frozen=True, array_like=True, tag=4, forbid_unknown_fields=True):
    """A part of the users, or of the roles."""

    users: list[User]
    roles: list[Role]


_Slice: TypeAlias = Head | Leases | Versions | Records


class SnapshotWriter:
    """The slices of a snapshot of the moment at which this was made.  `close` it unless it is exhausted."""

    def __init__(self, head: Head, keyspace: Keyspace, accounts: Accounts, on_closed: Callable[[], None]) -> None:
        self.versions_per_slice = _VERSIONS_PER_SLICE
        """Where there is little, fewer make a snapshot of many slices; set it before the first is taken."""
        self._on_closed = on_closed
        self._open = True
        leases = [(lease.lease_id, lease.ttl_s, lease.generation) for lease in keyspace.leases.values()]
        self._slices = self._write(
            head, leases, [*accounts.users.values()], [*accounts.roles.values()], keyspace.history
        )

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._slices)

    def close(self) -> None:
        """Abandon the snapshot."""
        self._slices = iter(())
        if self._open:
            self._open = False
            self._on_closed()

    def _write(
        self,
        head: Head,
        leases: list[tuple[int, int, int]],
        users: list[User],
        roles: list[Role],
        history: History,
    ) -> Iterator[bytes]:
        encode = msgspec.msgpack.Encoder().encode
        yield encode(head)
        for start in range(0, len(leases), _LEASES_PER_SLICE):
            yield encode(Leases(leases[start : start + _LEASES_PER_SLICE]))
        for start in range(0, len(users), _RECORDS_PER_SLICE):
            yield encode(Records(users[start : start + _RECORDS_PER_SLICE], []))
        for start in range(0, len(roles), _RECORDS_PER_SLICE):
            yield encode(Records([], roles[start : start + _RECORDS_PER_SLICE]))
        gathered: list[Version] = []
        data_bytes = 0
        for version in islice(history.since(0), head.version_count):
            gathered.append(version)
            data_bytes += len(version.key) + len(version.value)
            if len(gathered) >= self.versions_per_slice or data_bytes >= _DATA_BYTES_PER_SLICE:
                yield encode(Versions(gathered))
                gathered = []
                data_bytes = 0
        if gathered:
            yield encode(Versions(gathered))
        self.close()


@dataclass(frozen=True, slots=True)
class Loaded:
    """The state that a snapshot held."""

    revision: int
    compacted_revision: int
    time_ms: int
    lease_generation: int
    keyspace: Keyspace
    sweep: Sweep
    switch: Switch
    users: list[User]
    roles: list[Role]
    alarms: tuple[Alarm, ...] = ()


class SnapshotLoader:
    """Builds the state from slices; `install` gets it at the end."""

    def __init__(self, install: Callable[[Loaded], None]) -> None:
        self._install = install
        self._decode = msgspec.msgpack.Decoder(_Slice).decode
        self._head: Head | None = None
        self._replay = Replay(Keyspace(), -1)
        self._version_count = 0
        self._users: list[User] = []
        self._roles: list[Role] = []

    def feed(self, slice_: bytes) -> None:
        """Raises ValueError where the bytes are not a slice of such a snapshot, UnknownFormat."""
        if self._head is None:
            format_version.check_item("the snapshot of etcd", slice_, 1, FORMAT_VERSION)
        try:
            part = self._decode(slice_)
        except msgspec.MsgspecError as error:
            raise ValueError(f"not a slice of a snapshot of the etcd service: {error}") from error
        if isinstance(part, Head):
            self._begin(part)
        elif self._head is None:
            raise ValueError(f"snapshot: expected the head first, found {type(part).__name__}")
        elif isinstance(part, Leases):
            for lease_id, ttl_s, generation in part.leases:
                if not 1 <= generation <= self._head.lease_generation:
                    raise ValueError(f"snapshot: lease {lease_id:x} has a generation that was not given: {generation}")
                self._replay.add_lease(Lease(lease_id, ttl_s, generation))
        elif isinstance(part, Records):
            self._users += part.users
            self._roles += part.roles
        else:
            for version in part.versions:
                self._replay.add(version)
            self._version_count += len(part.versions)

    def _begin(self, head: Head) -> None:
        if self._head is not None:
            raise ValueError(f"snapshot: expected one head, found {head}")
        if not head.swept_revision <= max(head.compacted_revision, 0) <= head.revision:
            raise ValueError(f"snapshot: swept, compacted and present revision are out of order: {head}")
        self._head = head
        self._replay = Replay(Keyspace(max(head.compacted_revision, 1)), head.compacted_revision)

    def finish(self) -> None:
        """Raises ValueError where slices are missing."""
        head = self._head
        if head is None:
            raise ValueError("snapshot: its head is missing")
        if self._replay.reached() != head.revision:
            reached = self._replay.reached()
            raise ValueError(f"snapshot: expected the history up to {head.revision}, found it up to {reached}")
        keyspace = self._replay.finish()
        records = len(self._users) + len(self._roles)
        found = (self._version_count, len(keyspace.leases), keyspace.sizes.total, records)
        expected = (head.version_count, head.lease_count, head.size_bytes, head.account_count)
        if found != expected:
            raise ValueError(f"snapshot: expected {expected} (versions, leases, bytes, users and roles), found {found}")
        history = keyspace.history
        if head.swept_kept > history.count_since(head.swept_revision) - history.count_since(head.swept_revision + 1):
            raise ValueError(f"snapshot: not {head.swept_kept} versions of revision {head.swept_revision} were kept")
        sweep = Sweep(keyspace, head.swept_revision, head.swept_kept)
        self._install(
            Loaded(
                head.revision,
                head.compacted_revision,
                head.time_ms,
                head.lease_generation,
                keyspace,
                sweep,
                head.switch,
                self._users,
                self._roles,
                head.alarms,
            )
        )
