"""Loads the store's state from a bbolt database that etcd wrote. This is the inverse of `bbolt_export`.

Members and alarms are not imported, because they belong to the original cluster.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.backup.bbolt.reader import Database, read_bucket
from quorate.services.etcd.backup.bbolt_export import (
    AUTH_BUCKET,
    AUTH_ENABLED_KEY,
    AUTH_REVISION_KEY,
    FINISHED_COMPACTION_KEY,
    KEY_BUCKET,
    LEASE_BUCKET,
    META_BUCKET,
    REVISION_KEY,
    ROLES_BUCKET,
    SCHEDULED_COMPACTION_KEY,
    TOMBSTONE_MARK,
    USERS_BUCKET,
)
from quorate.services.etcd.mvcc.compaction import Compactor
from quorate.services.etcd.mvcc.key_value import KeyVersion, tombstone
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.mvcc.restore import KeyspaceLoader
from quorate.services.etcd.pipeline.async_handlers import M
from quorate.services.etcd.store.auth_records import Permission, Role, User
from quorate.services.etcd.store.auth_store import AuthState
from quorate.services.etcd.store.snapshot import LoadedState

_TOMBSTONE_KEY_BYTES: Final = REVISION_KEY.size + len(TOMBSTONE_MARK)


def load_state(database: Database) -> LoadedState:
    """Return the keys, history, leases, users and roles in an etcd database.

    Raises:
        CorruptDatabaseError: The file's structure is corrupt.
        ValueError: The contents are not a valid etcd store.
    """
    meta = dict(read_bucket(database, META_BUCKET))
    compactions = [
        _decode_revision(meta[name]) for name in (FINISHED_COMPACTION_KEY, SCHEDULED_COMPACTION_KEY) if name in meta
    ]
    # A scheduled compaction is already committed, so the compactor finishes it here.
    compacted_revision = max(compactions, default=-1)
    keyspace = Keyspace(max(compacted_revision, 1))
    loader = KeyspaceLoader(keyspace, compacted_revision)
    lease_count = 0
    for lease_count, (_, value) in enumerate(read_bucket(database, LEASE_BUCKET), 1):
        lease = _decode(pb.StoredLease, value)
        loader.add_lease(Lease(lease.ID, lease.TTL, lease_count))
    for key, value in read_bucket(database, KEY_BUCKET):
        # In etcd 3.6, `etcdutl snapshot restore --bump-revision` adds an empty entry at the new revision and marks that
        # revision as compacted. Skip that entry.
        if value or _decode_revision(key) > compacted_revision:
            loader.add(_decode_version(key, value))
    revision = loader.loaded_revision()
    loader.finish()
    return LoadedState(
        revision, compacted_revision, 0, lease_count, keyspace, Compactor(keyspace), *_load_auth(database)
    )


def _load_auth(database: Database) -> tuple[AuthState, list[User], list[Role]]:
    auth = dict(read_bucket(database, AUTH_BUCKET))
    revision = int.from_bytes(auth.get(AUTH_REVISION_KEY, b"")) or 1
    users = [_decode(pb.StoredUser, value) for _, value in read_bucket(database, USERS_BUCKET)]
    roles = [_decode(pb.StoredRole, value) for _, value in read_bucket(database, ROLES_BUCKET)]
    return (
        AuthState(auth.get(AUTH_ENABLED_KEY) == b"\1", revision, revision),
        [
            User(user.name.decode(), not user.options.no_password, user.password, tuple(sorted(user.roles)))
            for user in users
        ],
        [
            Role(
                role.name.decode(),
                tuple(Permission(perm.permType, perm.key, perm.range_end) for perm in role.keyPermission),
            )
            for role in roles
        ],
    )


def _decode_version(key: bytes, value: bytes) -> KeyVersion:
    revision = _decode_revision(key)
    key_value = _decode(pb.KeyValue, value)
    if key[REVISION_KEY.size :] == TOMBSTONE_MARK:
        return tombstone(key_value.key, revision)
    if key_value.mod_revision != revision:
        raise ValueError(f"the change stored at revision {revision} has mod_revision {key_value.mod_revision}")
    return KeyVersion(
        key_value.key, key_value.value, key_value.create_revision, revision, key_value.version, key_value.lease
    )


def _decode_revision(key: bytes) -> int:
    if len(key) not in (REVISION_KEY.size, _TOMBSTONE_KEY_BYTES):
        raise ValueError(f"{key.hex()} is not a valid revision key")
    revision: int = REVISION_KEY.unpack_from(key)[0]
    return revision


def _decode(message_type: type[M], value: bytes) -> M:
    try:
        return message_type.FromString(value)
    except DecodeError as error:
        raise ValueError(f"{value[:40].hex()} is not a valid {message_type.__name__} message") from error
