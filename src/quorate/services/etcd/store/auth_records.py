"""Immutable records for etcd users, roles and permissions. An update replaces the whole record."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from quorate.net.wire.etcd import etcd_pb2 as pb

ROOT: Final = "root"
"""The name of the user that must exist while authentication is enabled, and of the role that permits everything."""


class Permission(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An etcd role's read access, write access or both to a key or range of keys."""

    kind: int
    """An `etcd_pb2.Permission.Type`: READ, WRITE or READWRITE."""
    key: bytes
    range_end: bytes
    """As in a RangeRequest, empty means the single key, and a zero byte means all keys from `key` on."""


class Role(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A named set of key permissions that can be granted to etcd users."""

    name: str
    permissions: tuple[Permission, ...] = ()
    """Sorted by key."""


class User(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """An etcd user with a password hash and a set of roles."""

    name: str
    has_password: bool
    """False if the user can authenticate only with a client certificate."""
    password: bytes
    """The bcrypt hash of the password."""
    roles: tuple[str, ...] = ()
    """Role names, sorted."""


def permission_message(permission: Permission) -> pb.Permission:
    kind: Any = permission.kind  # a proto3 enum accepts any integer
    return pb.Permission(permType=kind, key=permission.key, range_end=permission.range_end)


def size_bytes(record: User | Role) -> int:
    """Return the approximate memory size of a user or role, which counts against the auth store's limit."""
    if isinstance(record, User):
        return 256 + len(record.name) + len(record.password) + sum(map(role_grant_bytes, record.roles))
    return 256 + len(record.name) + sum(map(permission_bytes, record.permissions))


def role_grant_bytes(name: str) -> int:
    """Return the bytes that granting the role `name` adds to a user's size."""
    return 64 + len(name)


def permission_bytes(permission: Permission) -> int:
    """Return the bytes that `permission` adds to a role's size."""
    return 128 + len(permission.key) + len(permission.range_end)
