"""What is known of users and roles.  Records never change: a change puts another one in their place."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from quorate.wire.etcd import etcd_pb2 as pb

ROOT: Final = "root"
"""The user that there must be, and the role that may do everything."""


class Permission(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    kind: int
    """`etcd_pb2.Permission.Type`."""
    key: bytes
    range_end: bytes
    """As in a RangeRequest: empty for one key, a zero byte for all from `key` on."""


class Role(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    name: str
    permissions: tuple[Permission, ...] = ()
    """By key."""


class User(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    name: str
    has_password: bool
    """False: known by a certificate alone."""
    password: bytes
    """Its bcrypt hash."""
    roles: tuple[str, ...] = ()
    """In their order."""


def permission_message(permission: Permission) -> pb.Permission:
    kind: Any = permission.kind  # any number is one, in proto3
    return pb.Permission(permType=kind, key=permission.key, range_end=permission.range_end)


def size_bytes(record: User | Role) -> int:
    """What it counts for: about what it takes."""
    if isinstance(record, User):
        return 256 + len(record.name) + len(record.password) + sum(map(role_bytes, record.roles))
    return 256 + len(record.name) + sum(map(permission_bytes, record.permissions))


def role_bytes(name: str) -> int:
    """What a user's role adds."""
    return 64 + len(name)


def permission_bytes(permission: Permission) -> int:
    """What it adds to a role."""
    return 128 + len(permission.key) + len(permission.range_end)
