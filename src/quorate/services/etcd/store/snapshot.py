"""Writes and loads snapshots of the etcd store in chunks, while the store continues to apply commands.

Versions are immutable, and the compactor frees none while a snapshot is open. The history up to the snapshot's revision
therefore stays the same, however much is appended. The snapshot includes the compactor's cursor and any compacted
versions that it has not freed yet. The loader derives the key index, the sizes and the keys of each lease from the
history.

Each chunk is one msgpack array.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Annotated, Final, TypeAlias

import msgspec

from quorate.common.runtime.steps import STEP_ITEMS
from quorate.services.common.snapshot_loaders import SNAPSHOT_CHUNK_BYTES, ChunkLoader
from quorate.services.etcd.mvcc.compaction import Compactor
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.mvcc.restore import KeyspaceLoader
from quorate.services.etcd.mvcc.revision_log import RevisionLog
from quorate.services.etcd.store.auth_records import Role, User
from quorate.services.etcd.store.auth_store import AuthState, AuthStore

FORMAT_VERSION: Final = 1

_RECORDS_PER_CHUNK: Final = STEP_ITEMS // 4

Alarm: TypeAlias = tuple[int, int]
"""An etcd member ID (0 for all members) and an alarm type."""
_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The first chunk of an etcd store snapshot, with the scalar state and the counts that the loader verifies."""

    format_version: int
    """Every snapshot format must keep this as its first field."""
    revision: Annotated[int, msgspec.Meta(ge=1)]
    compacted_revision: Annotated[int, msgspec.Meta(ge=-1)]
    time_ms: int
    lease_epoch: _Count
    size_bytes: _Count
    lease_count: _Count
    version_count: _Count
    compactor_revision: _Count
    """This field and the next hold `Compactor.revision` and `Compactor.kept_count`."""
    compactor_kept_count: _Count
    auth_state: AuthState
    auth_record_count: _Count
    """The number of users plus the number of roles."""
    alarms: tuple[Alarm, ...]


class LeaseChunk(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """A chunk of an etcd store snapshot that holds leases."""

    leases: list[tuple[int, int, int]]
    """The ID, TTL in seconds and epoch of each lease."""


class VersionChunk(msgspec.Struct, frozen=True, array_like=True, tag=3, forbid_unknown_fields=True):
    """A chunk of an etcd store snapshot that holds the next key versions of the history, in order."""

    versions: list[KeyVersion]


class AuthChunk(msgspec.Struct, frozen=True, array_like=True, tag=4, forbid_unknown_fields=True):
    """A chunk of an etcd store snapshot that holds users or roles."""

    users: list[User]
    roles: list[Role]


_Chunk: TypeAlias = LeaseChunk | VersionChunk | AuthChunk


class SnapshotWriter:
    """Iterates over the encoded chunks of a snapshot of the etcd store as it was when the writer was created.

    The caller must either exhaust the iterator or call `close`.
    """

    def __init__(
        self, header: SnapshotHeader, keyspace: Keyspace, auth_store: AuthStore, on_closed: Callable[[], None]
    ) -> None:
        self.versions_per_chunk = STEP_ITEMS
        """Lower this before the first chunk is read to split even a small store into many chunks."""
        self._on_closed = on_closed
        self._is_open = True
        leases = [(lease.lease_id, lease.ttl_s, lease.epoch) for lease in keyspace.leases.values()]
        self._chunks = self._write(
            header, leases, [*auth_store.users.values()], [*auth_store.roles.values()], keyspace.history
        )

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        return next(self._chunks)

    def close(self) -> None:
        """Abandon any remaining chunks and let the compactor resume."""
        self._chunks = iter(())
        if self._is_open:
            self._is_open = False
            self._on_closed()

    def _write(
        self,
        header: SnapshotHeader,
        leases: list[tuple[int, int, int]],
        users: list[User],
        roles: list[Role],
        history: RevisionLog,
    ) -> Iterator[bytes]:
        encode = msgspec.msgpack.Encoder().encode
        yield encode(header)
        for start in range(0, len(leases), STEP_ITEMS):
            yield encode(LeaseChunk(leases[start : start + STEP_ITEMS]))
        for start in range(0, len(users), _RECORDS_PER_CHUNK):
            yield encode(AuthChunk(users[start : start + _RECORDS_PER_CHUNK], []))
        for start in range(0, len(roles), _RECORDS_PER_CHUNK):
            yield encode(AuthChunk([], roles[start : start + _RECORDS_PER_CHUNK]))
        batch: list[KeyVersion] = []
        data_bytes = 0
        for version in islice(history.since(0), header.version_count):
            batch.append(version)
            data_bytes += len(version.key) + len(version.value)
            if len(batch) >= self.versions_per_chunk or data_bytes >= SNAPSHOT_CHUNK_BYTES:
                yield encode(VersionChunk(batch))
                batch = []
                data_bytes = 0
        if batch:
            yield encode(VersionChunk(batch))
        self.close()


@dataclass(frozen=True, slots=True)
class LoadedState:
    """The complete store state that was loaded from a snapshot or an etcd backup."""

    revision: int
    compacted_revision: int
    time_ms: int
    lease_epoch: int
    keyspace: Keyspace
    compactor: Compactor
    auth_state: AuthState
    users: list[User]
    roles: list[Role]
    alarms: tuple[Alarm, ...] = ()


class SnapshotLoader(ChunkLoader[SnapshotHeader, _Chunk]):
    """Rebuilds and validates the etcd store's state from snapshot chunks, and then passes it to `install`."""

    def __init__(self, install: Callable[[LoadedState], None]) -> None:
        super().__init__("the etcd snapshot", SnapshotHeader, _Chunk, FORMAT_VERSION)
        self._install = install
        self._keyspace_loader = KeyspaceLoader(Keyspace(), -1)
        self._version_count = 0
        self._users: list[User] = []
        self._roles: list[Role] = []

    def load_chunk(self, header: SnapshotHeader, chunk: _Chunk) -> None:
        if isinstance(chunk, LeaseChunk):
            for lease_id, ttl_s, epoch in chunk.leases:
                if not 1 <= epoch <= header.lease_epoch:
                    raise ValueError(f"snapshot: lease {lease_id:x} has epoch {epoch}, which was never assigned")
                self._keyspace_loader.add_lease(Lease(lease_id, ttl_s, epoch))
        elif isinstance(chunk, AuthChunk):
            self._users += chunk.users
            self._roles += chunk.roles
        else:
            for version in chunk.versions:
                self._keyspace_loader.add(version)
            self._version_count += len(chunk.versions)

    def load_header(self, header: SnapshotHeader) -> None:
        if not header.compactor_revision <= max(header.compacted_revision, 0) <= header.revision:
            raise ValueError(f"snapshot: the compactor, compacted and current revisions are out of order: {header}")
        self._keyspace_loader = KeyspaceLoader(Keyspace(max(header.compacted_revision, 1)), header.compacted_revision)

    def install(self, header: SnapshotHeader) -> None:
        if self._keyspace_loader.loaded_revision() != header.revision:
            loaded_revision = self._keyspace_loader.loaded_revision()
            raise ValueError(
                f"snapshot: expected history up to revision {header.revision}, but it ends at revision "
                f"{loaded_revision}"
            )
        keyspace = self._keyspace_loader.finish()
        record_count = len(self._users) + len(self._roles)
        actual = (self._version_count, len(keyspace.leases), keyspace.sizes.total_bytes, record_count)
        expected = (header.version_count, header.lease_count, header.size_bytes, header.auth_record_count)
        if actual != expected:
            raise ValueError(
                f"snapshot: expected {expected} (versions, leases, bytes, users and roles), found {actual}"
            )
        history = keyspace.history
        if header.compactor_kept_count > history.count_since(header.compactor_revision) - history.count_since(
            header.compactor_revision + 1
        ):
            raise ValueError(
                f"snapshot: expected at least {header.compactor_kept_count} retained versions of revision "
                f"{header.compactor_revision}"
            )
        compactor = Compactor(keyspace, header.compactor_revision, header.compactor_kept_count)
        self._install(
            LoadedState(
                header.revision,
                header.compacted_revision,
                header.time_ms,
                header.lease_epoch,
                keyspace,
                compactor,
                header.auth_state,
                self._users,
                self._roles,
                header.alarms,
            )
        )
