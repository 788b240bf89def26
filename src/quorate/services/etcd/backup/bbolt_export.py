"""The store as the database that etcd keeps: what `etcdctl snapshot save` is given, and what hashes are made of.

etcd keeps each change under its revision, a number that counts the changes in it, and a mark if the key was deleted.
Members are not written, because whoever restores the file begins a new cluster.  Nor are alarms: they are of members.

Source: etcd 3.5's `server/mvcc` and `server/lease`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from struct import Struct
from typing import Final, TypeAlias

from google_crc32c import extend
from msgspec.structs import replace

from quorate.runtime.steps import Steps, sort_keys
from quorate.services.etcd.backup.bbolt.writer import Bucket
from quorate.services.etcd.mvcc.costs import SORTING_COST
from quorate.services.etcd.mvcc.key_value import Version, encode_key_value
from quorate.services.etcd.store.auth_records import Role, User, permission_message
from quorate.services.etcd.store.export import Export
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.fast_encode import bytes_field, integer_field

KEY, META, LEASE = b"key", b"meta", b"lease"
AUTH, USERS, ROLES = b"auth", b"authUsers", b"authRoles"
EMPTY: Final = (b"alarm", b"cluster", b"members", b"members_removed")
"""Buckets that etcd's tools expect, and that have nothing in them."""
REVISION: Final = Struct(">Q1sQ")
"""revision, "_", number of the change in it."""
TOMBSTONE: Final = b"t"
"""Behind the revision of a deletion."""
FINISHED_COMPACTION, SCHEDULED_COMPACTION = b"finishedCompactRev", b"scheduledCompactRev"
CONSISTENT_INDEX, TERM = b"consistent_index", b"term"
ENABLED, AUTH_REVISION = b"authEnabled", b"authRevision"
_LEASE: Final = Struct(">qq")
"""id, which alone is its key, and TTL in seconds."""
NUMBER: Final = Struct(">Q")
HASHED_AT_ONCE: Final = 250
HASHED_BYTES: Final = 1 << 20
"""With the entry that passes this a piece ends."""

Entry: TypeAlias = tuple[bytes, bytes]


def buckets(export: Export, index: int, term: int) -> Steps[list[Bucket]]:
    """`index` and `term` are of the last entry that was applied."""
    packed = (_LEASE.pack(lease.lease_id, lease.ttl_s) for lease in export.leases)
    leases = yield from sort_keys(packed, SORTING_COST)
    position = [(CONSISTENT_INDEX, NUMBER.pack(index)), (TERM, NUMBER.pack(term))]
    return sorted(
        [
            Bucket(KEY, partial(_changes, export)),
            Bucket(LEASE, lambda: map(_lease, leases)),
            Bucket(AUTH, lambda: [(ENABLED, bytes([export.switch.enabled])), (AUTH_REVISION, _revision(export))]),
            Bucket(USERS, lambda: sorted(map(_user, export.users))),
            Bucket(ROLES, lambda: sorted(map(_role, export.roles))),
            Bucket(META, lambda: sorted([*position, *_compactions(export)])),
            *(Bucket(name, tuple) for name in EMPTY),
        ]
    )


def _changes(export: Export) -> Iterator[Entry]:
    return (_change(number, version) for number, version in export.changes())


def _change(number: int, version: Version) -> Entry:
    key = REVISION.pack(version.mod_revision, b"_", number)
    if not version.version:
        return key + TOMBSTONE, bytes_field(1, version.key)
    if version.lease:
        # etcd writes fields in the order of their numbers, which our own answers do not.
        return key, encode_key_value(replace(version, lease=0)) + integer_field(6, version.lease)
    return key, encode_key_value(version)


def _lease(packed: bytes) -> Entry:
    lease_id, ttl_s = _LEASE.unpack(packed)
    return packed[:8], integer_field(1, lease_id) + integer_field(2, ttl_s)


def _revision(export: Export) -> bytes:
    return NUMBER.pack(export.switch.revision)


def _user(user: User) -> Entry:
    name, options = user.name.encode(), pb.UserAddOptions(no_password=not user.has_password)
    stored = pb.StoredUser(name=name, password=user.password, roles=user.roles, options=options)
    return name, stored.SerializeToString()


def _role(role: Role) -> Entry:
    name = role.name.encode()
    return name, pb.StoredRole(name=name, keyPermission=map(permission_message, role.permissions)).SerializeToString()


def _compactions(export: Export) -> list[Entry]:
    if export.compacted_revision < 0:
        return []
    revision = REVISION.pack(export.compacted_revision, b"_", 0)
    return [(FINISHED_COMPACTION, revision), (SCHEDULED_COMPACTION, revision)]


# --- hashes ----------------------------------------------------------------------------------


def hash_all(export: Export) -> Steps[int]:
    """etcd's Hash: of all buckets, but for how far the log was applied."""
    total = 0
    for bucket in (yield from buckets(export, 0, 0)):
        total = extend(total, bucket.name)
        entries = bucket.entries()
        if bucket.name == META:
            entries = _compactions(export)
        total = yield from _hash(total, entries)
    return total


def hash_changes(export: Export, revision: int) -> Steps[int]:
    """etcd's HashKV: of all changes up to a revision, without what a compaction at that revision would forget.

    Members of which one has compacted more than the other have other hashes, and say up to where they have.
    """
    kept_at = revision if (yield from _has_keys(export, revision)) else export.compacted_revision
    return (yield from _hash(extend(0, KEY), _kept(export, revision, kept_at)))


def _has_keys(export: Export, revision: int) -> Steps[bool]:
    """If there are none at the revision, etcd counts all that the last compaction has left."""
    for number, (_, version) in enumerate(export.changes(), 1):
        if version.version and export.is_latest_at(version, revision):
            return True
        if not number % HASHED_AT_ONCE:
            yield HASHED_AT_ONCE
    return False


def _kept(export: Export, revision: int, kept_at: int) -> Iterator[Entry]:
    for number, version in export.changes():
        if version.mod_revision > revision:
            return
        if version.mod_revision > export.compacted_revision or export.is_latest_at(version, kept_at):
            yield _change(number, version)


def _hash(total: int, entries: Iterable[Entry]) -> Steps[int]:
    batch: list[bytes] = []
    size_bytes = 0
    for key, value in entries:
        batch += (key, value)
        size_bytes += len(value)
        if len(batch) >= 2 * HASHED_AT_ONCE or size_bytes >= HASHED_BYTES:
            total = extend(total, b"".join(batch))
            yield HASHED_AT_ONCE
            batch.clear()
            size_bytes = 0
    total = extend(total, b"".join(batch))
    return total
