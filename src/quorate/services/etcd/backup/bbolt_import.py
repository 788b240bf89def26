"""A store out of a database that etcd has written: the other way of `database`.

Members and alarms are not read: they belong to the cluster that was.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.message import DecodeError

from quorate.services.etcd.backup.bbolt.reader import Database, read_bucket
from quorate.services.etcd.backup.bbolt_export import (
    AUTH,
    AUTH_REVISION,
    ENABLED,
    FINISHED_COMPACTION,
    KEY,
    LEASE,
    META,
    REVISION,
    ROLES,
    SCHEDULED_COMPACTION,
    TOMBSTONE,
    USERS,
)
from quorate.services.etcd.mvcc.compaction import Sweep
from quorate.services.etcd.mvcc.key_value import Version, tombstone
from quorate.services.etcd.mvcc.keyspace import Keyspace
from quorate.services.etcd.mvcc.lease_table import Lease
from quorate.services.etcd.mvcc.restore import Replay
from quorate.services.etcd.pipeline.async_handlers import M
from quorate.services.etcd.store.auth_records import Permission, Role, User
from quorate.services.etcd.store.auth_store import Switch
from quorate.services.etcd.store.snapshot import Loaded
from quorate.wire.etcd import etcd_pb2 as pb

_TOMBSTONE_BYTES: Final = REVISION.size + len(TOMBSTONE)


def load(database: Database) -> Loaded:
    """Raises DamagedDatabase, and ValueError where it holds what no store of etcd can."""
    meta = dict(read_bucket(database, META))
    compactions = [_revision(meta[name]) for name in (FINISHED_COMPACTION, SCHEDULED_COMPACTION) if name in meta]
    # One that is scheduled is decided; the rest of its work is done here, by the sweep.
    compacted_revision = max(compactions, default=-1)
    keyspace = Keyspace(max(compacted_revision, 1))
    replay = Replay(keyspace, compacted_revision)
    lease_count = 0
    for lease_count, (_, value) in enumerate(read_bucket(database, LEASE), 1):
        lease = _decode(pb.StoredLease, value)
        replay.add_lease(Lease(lease.ID, lease.TTL, lease_count))
    for key, value in read_bucket(database, KEY):
        # `etcdutl snapshot restore --bump-revision` of 3.6 adds a revision without a change, and compacts up to there.
        if value or _revision(key) > compacted_revision:
            replay.add(_version(key, value))
    revision = replay.reached()
    replay.finish()
    return Loaded(revision, compacted_revision, 0, lease_count, keyspace, Sweep(keyspace), *_accounts(database))


def _accounts(database: Database) -> tuple[Switch, list[User], list[Role]]:
    auth = dict(read_bucket(database, AUTH))
    revision = int.from_bytes(auth.get(AUTH_REVISION, b"")) or 1
    users = [_decode(pb.StoredUser, value) for _, value in read_bucket(database, USERS)]
    roles = [_decode(pb.StoredRole, value) for _, value in read_bucket(database, ROLES)]
    return (
        Switch(auth.get(ENABLED) == b"\1", revision, revision),
        [
            User(user.name.decode(), not user.options.no_password, user.password, tuple(sorted(user.roles)))
            for user in users
        ],
        [
            Role(role.name.decode(), tuple(Permission(p.permType, p.key, p.range_end) for p in role.keyPermission))
            for role in roles
        ],
    )


def _version(key: bytes, value: bytes) -> Version:
    revision = _revision(key)
    found = _decode(pb.KeyValue, value)
    if key[REVISION.size :] == TOMBSTONE:
        return tombstone(found.key, revision)
    if found.mod_revision != revision:
        raise ValueError(f"revision {revision} has a change that calls itself {found.mod_revision}")
    return Version(found.key, found.value, found.create_revision, revision, found.version, found.lease)


def _revision(key: bytes) -> int:
    if len(key) not in (REVISION.size, _TOMBSTONE_BYTES):
        raise ValueError(f"{key.hex()} is no revision")
    revision: int = REVISION.unpack_from(key)[0]
    return revision


def _decode(kind: type[M], value: bytes) -> M:
    try:
        return kind.FromString(value)
    except DecodeError as error:
        raise ValueError(f"{value[:40].hex()} is no {kind.__name__}") from error
