"""Converts the store to etcd's bbolt buckets, for `etcdctl snapshot save` and the Hash and HashKV calls.

etcd stores each change under a key that consists of its revision, its sub-revision (its index within the revision), and
a mark if it is a deletion.

Members are not exported, because restoring the file starts a new cluster. Alarms belong to members, so they are not
exported either.

Source: etcd 3.5's `server/mvcc` and `server/lease`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from struct import Struct
from typing import Final, TypeAlias

from msgspec.structs import asdict

from quorate.common.runtime.steps import STEP_BYTES, TURN_WORK, Steps, sort_keys
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.fast_encode import bytes_field, integer_field
from quorate.services.etcd.backup.bbolt.writer import Bucket
from quorate.services.etcd.mvcc.costs import SORT_CHUNK_COST
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.store.auth_records import Role, User, permission_message
from quorate.services.etcd.store.export import StoreExport
from quorate.storage.checksum import crc32c

KEY_BUCKET, META_BUCKET, LEASE_BUCKET = b"key", b"meta", b"lease"
AUTH_BUCKET, USERS_BUCKET, ROLES_BUCKET = b"auth", b"authUsers", b"authRoles"
EMPTY_BUCKETS: Final = (b"alarm", b"cluster", b"members", b"members_removed")
"""Buckets that etcd's tools expect, and that are exported empty."""
REVISION_KEY: Final = Struct(">Q1sQ")
"""The revision, an underscore and the sub-revision."""
TOMBSTONE_MARK: Final = b"t"
"""Appended to the revision key of a deletion."""
FINISHED_COMPACTION_KEY, SCHEDULED_COMPACTION_KEY = b"finishedCompactRev", b"scheduledCompactRev"
CONSISTENT_INDEX_KEY, TERM_KEY = b"consistent_index", b"term"
AUTH_ENABLED_KEY, AUTH_REVISION_KEY = b"authEnabled", b"authRevision"
_LEASE: Final = Struct(">qq")
"""The lease ID, which is also its key in the bucket, and the TTL in seconds."""
UINT64: Final = Struct(">Q")

Entry: TypeAlias = tuple[bytes, bytes]


def build_buckets(export: StoreExport, index: int, term: int) -> Steps[list[Bucket]]:
    """Return etcd's buckets for `export`, sorted by name. `index` and `term` identify the last applied log entry."""
    packed = (_LEASE.pack(lease.lease_id, lease.ttl_s) for lease in export.leases)
    leases = yield from sort_keys(packed, SORT_CHUNK_COST)
    applied_entries = [(CONSISTENT_INDEX_KEY, UINT64.pack(index)), (TERM_KEY, UINT64.pack(term))]
    return sorted(
        [
            Bucket(KEY_BUCKET, partial(_key_entries, export)),
            Bucket(LEASE_BUCKET, lambda: map(_lease_entry, leases)),
            Bucket(
                AUTH_BUCKET,
                lambda: [
                    (AUTH_ENABLED_KEY, bytes([export.auth_state.enabled])),
                    (AUTH_REVISION_KEY, _encode_auth_revision(export)),
                ],
            ),
            Bucket(USERS_BUCKET, lambda: sorted(map(_user_entry, export.users))),
            Bucket(ROLES_BUCKET, lambda: sorted(map(_role_entry, export.roles))),
            Bucket(META_BUCKET, lambda: sorted([*applied_entries, *_compaction_entries(export)])),
            *(Bucket(name, tuple) for name in EMPTY_BUCKETS),
        ]
    )


def _key_entries(export: StoreExport) -> Iterator[Entry]:
    return (_key_entry(sub_revision, version) for sub_revision, version in export.changes())


def _key_entry(sub_revision: int, version: KeyVersion) -> Entry:
    key = REVISION_KEY.pack(version.mod_revision, b"_", sub_revision)
    if not version.version:
        return key + TOMBSTONE_MARK, bytes_field(1, version.key)
    return key, pb.KeyValue(**asdict(version)).SerializeToString()


def _lease_entry(packed: bytes) -> Entry:
    lease_id, ttl_s = _LEASE.unpack(packed)
    return packed[:8], integer_field(1, lease_id) + integer_field(2, ttl_s)


def _encode_auth_revision(export: StoreExport) -> bytes:
    return UINT64.pack(export.auth_state.revision)


def _user_entry(user: User) -> Entry:
    name, options = user.name.encode(), pb.UserAddOptions(no_password=not user.has_password)
    stored = pb.StoredUser(name=name, password=user.password, roles=user.roles, options=options)
    return name, stored.SerializeToString()


def _role_entry(role: Role) -> Entry:
    name = role.name.encode()
    return name, pb.StoredRole(name=name, keyPermission=map(permission_message, role.permissions)).SerializeToString()


def _compaction_entries(export: StoreExport) -> list[Entry]:
    if export.compacted_revision < 0:
        return []
    revision = REVISION_KEY.pack(export.compacted_revision, b"_", 0)
    return [(FINISHED_COMPACTION_KEY, revision), (SCHEDULED_COMPACTION_KEY, revision)]


# --- hashes ----------------------------------------------------------------------------------


def hash_all(export: StoreExport) -> Steps[int]:
    """Compute etcd's Hash: a checksum of all buckets, excluding the applied index and term."""
    crc = 0
    for bucket in (yield from build_buckets(export, 0, 0)):
        crc = crc32c(bucket.name, crc)
        entries = bucket.entries()
        if bucket.name == META_BUCKET:
            entries = _compaction_entries(export)
        crc = yield from _hash_entries(crc, entries)
    return crc


def hash_kv(export: StoreExport, revision: int) -> Steps[int]:
    """Compute etcd's HashKV: a checksum of the retained changes up to `revision`.

    Versions up to the compacted revision count only if a compaction at `revision` would keep them. Members with
    different compacted revisions have different hashes, which is why the response also reports the compacted revision.
    """
    keep_revision = revision if (yield from _has_keys(export, revision)) else export.compacted_revision
    return (yield from _hash_entries(crc32c(KEY_BUCKET), _hash_kv_entries(export, revision, keep_revision)))


def _has_keys(export: StoreExport, revision: int) -> Steps[bool]:
    """Return whether any key exists at `revision`.

    If none does, etcd hashes all versions that the last compaction kept.
    """
    for visited, (_, version) in enumerate(export.changes(), 1):
        if version.version and export.is_latest_at(version, revision):
            return True
        if not visited % TURN_WORK:
            yield TURN_WORK
    return False


def _hash_kv_entries(export: StoreExport, revision: int, keep_revision: int) -> Iterator[Entry]:
    for sub_revision, version in export.changes():
        if version.mod_revision > revision:
            return
        if version.mod_revision > export.compacted_revision or export.is_latest_at(version, keep_revision):
            yield _key_entry(sub_revision, version)


def _hash_entries(crc: int, entries: Iterable[Entry]) -> Steps[int]:
    batch: list[bytes] = []
    size_bytes = 0
    for key, value in entries:
        batch += (key, value)
        size_bytes += len(value)
        if len(batch) >= 2 * TURN_WORK or size_bytes >= STEP_BYTES:
            crc = crc32c(b"".join(batch), crc)
            yield TURN_WORK
            batch.clear()
            size_bytes = 0
    crc = crc32c(b"".join(batch), crc)
    return crc
