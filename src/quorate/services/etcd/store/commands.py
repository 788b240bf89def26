"""Encodes etcd commands for the log: a type byte, then the client's unmodified request or fixed lease fields.

The first byte identifies the kind of command. The rest is the client's request exactly as it arrived, which avoids
encoding it again. Lease commands have a fixed layout instead, because the frontend may have to choose a random lease ID
before it proposes them.

The frontend validates each request (`pipeline.validation`). If the store still cannot decode a request, it returns an
error result. Any other part of a command that does not decode stops the node.
"""

from __future__ import annotations

from struct import Struct
from types import MappingProxyType
from typing import Final

PUT: Final = b"p"
DELETE_RANGE: Final = b"d"
TXN: Final = b"t"
COMPACT: Final = b"c"
GRANT: Final = b"g"
REVOKE: Final = b"r"
EXPIRE: Final = b"e"
AUTH: Final = b"u"
"""A change to users or roles, followed by a byte for the kind of change (see `auth_store`) and the request."""
AS_USER: Final = b"@"
"""A prefix that names the user. It precedes every client command while authentication is enabled."""

ALARM: Final = b"!"
"""An AlarmRequest that activates or deactivates an alarm."""

GRANT_BODY: Final = Struct(">qq")
"""The lease ID and the TTL in seconds."""
REVOKE_BODY: Final = Struct(">q")
"""The lease ID."""
EXPIRE_BODY: Final = Struct(">qq")
"""The lease ID and epoch. The epoch protects a newer lease that reuses the ID."""

FIXED_BODIES: Final = MappingProxyType({GRANT: GRANT_BODY, REVOKE: REVOKE_BODY, EXPIRE: EXPIRE_BODY})

_USER_PREFIX: Final = Struct(">cHQ")
"""`AS_USER`, the length of the whole prefix, and the request's auth revision. The user name follows."""
MAX_NAME_BYTES: Final = 1 << 15


def encode_user_prefix(name: str, revision: int) -> bytes:
    """Return the prefix that attributes a command to the user `name` at auth revision `revision`."""
    encoded = name.encode()
    return _USER_PREFIX.pack(AS_USER, _USER_PREFIX.size + len(encoded), revision) + encoded


def decode_user_prefix(prefix: bytes) -> tuple[str, int]:
    """Return the user name and auth revision in a user prefix."""
    _, _, revision = _USER_PREFIX.unpack_from(prefix)
    return prefix[_USER_PREFIX.size :].decode(), revision


def grant(lease_id: int, ttl_s: int) -> bytes:
    """Return a command that grants a lease. It fails with LEASE_EXISTS if the ID is in use."""
    return GRANT + GRANT_BODY.pack(lease_id, ttl_s)


def revoke(lease_id: int) -> bytes:
    """Return a command that revokes a lease and deletes its keys in one revision, or fails with LEASE_NOT_FOUND."""
    return REVOKE + REVOKE_BODY.pack(lease_id)


def expire(lease_id: int, epoch: int) -> bytes:
    """Return a command that ends a lease whose TTL has elapsed.

    It does nothing if the lease is gone or was replaced.
    """
    return EXPIRE + EXPIRE_BODY.pack(lease_id, epoch)
