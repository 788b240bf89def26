"""Commands: what the door proposes and the store applies.

One byte says what it is; the rest is the client's request exactly as it came, so nothing is encoded again.  Commands of
leases have a fixed layout, because what the client left open (the id of a lease) is drawn before they are proposed.

The door has checked each request (`checks`); the store answers with an error what it cannot decode.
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
ACCOUNTS: Final = b"u"
"""A change of users and roles: one byte that says which (`auth.accounts`), and the request."""
AS: Final = b"@"
"""Before any of a client's commands, where there are users: whose it is."""

ALARM: Final = b"!"
"""An AlarmRequest that raises or disarms."""

GRANT_BODY: Final = Struct(">qq")
"""id, TTL in seconds."""
REVOKE_BODY: Final = Struct(">q")
"""id."""
EXPIRE_BODY: Final = Struct(">qq")
"""id, generation: a lease that was granted anew under the same id is another one."""

FIXED_BODIES: Final = MappingProxyType({GRANT: GRANT_BODY, REVOKE: REVOKE_BODY, EXPIRE: EXPIRE_BODY})

_AS_HEAD: Final = Struct(">cHQ")
"""AS, how long the head is with the user's name behind it, revision of users and roles that the call rests on."""
MAX_NAME_BYTES: Final = 1 << 15


def as_user(name: str, revision: int) -> bytes:
    """The head of a command that is this user's."""
    encoded = name.encode()
    return _AS_HEAD.pack(AS, _AS_HEAD.size + len(encoded), revision) + encoded


def user_of(head: bytes) -> tuple[str, int]:
    """(name, revision) of such a head."""
    _, _, revision = _AS_HEAD.unpack_from(head)
    return head[_AS_HEAD.size :].decode(), revision


def grant(lease: int, ttl_s: int) -> bytes:
    """A new lease.  LEASE_EXISTS where the id is taken."""
    return GRANT + GRANT_BODY.pack(lease, ttl_s)


def revoke(lease: int) -> bytes:
    """The client gives a lease up: its keys are deleted, all in one revision.  LEASE_NOT_FOUND where there is none."""
    return REVOKE + REVOKE_BODY.pack(lease)


def expire(lease: int, generation: int) -> bytes:
    """The leader heard nothing of a lease for its TTL; does nothing where it is gone or is another one by now."""
    return EXPIRE + EXPIRE_BODY.pack(lease, generation)
