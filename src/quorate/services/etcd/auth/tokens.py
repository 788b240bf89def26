"""What a user shows instead of a password: etcd's "simple" tokens.

etcd draws them, replicates them, and every member remembers them.  Ours need no memory: they are signed with what all
members know of the user and nobody else does, the hash of its password.  So they are void as soon as the password
changes, the user is deleted, or users were switched off in between.  As with etcd's, a member takes a token for some
minutes after it was given out, and after each use.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from struct import Struct
from struct import error as struct_error
from typing import Final, NamedTuple, Protocol

from quorate.services.etcd.store.auth_records import User
from quorate.services.etcd.store.auth_store import Accounts

_HEAD: Final = Struct(">QQ")
"""When it was given out; revision of users and roles then."""
_SIGNATURE_BYTES: Final = 16


class Claim(NamedTuple):
    """What a token says, and is right about."""

    name: str
    revision: int | None
    """Of users and roles, on which its calls rest.  None: the one that there is when they come."""
    left_ms: int


class Ahead(Exception):
    """Given out by a member that knows more of users than this one does yet."""


class Tokens(Protocol):
    renewed_ms: int | None
    """Each use gives it so much time again; None: no use does."""

    def issue(self, user: User, now_ms: int) -> str:
        """`now_ms`: the cluster's time.  Raises Refusal."""
        ...

    def read(self, token: str, now_ms: int) -> Claim | None:
        """None where it is void.  Raises Ahead."""
        ...


class SimpleTokens:
    def __init__(self, accounts: Accounts, ttl_ms: int) -> None:
        self._accounts = accounts
        self.renewed_ms: int | None = ttl_ms
        self._ttl_ms = ttl_ms

    def issue(self, user: User, now_ms: int) -> str:
        said = _HEAD.pack(now_ms, self._accounts.revision) + user.name.encode()
        return urlsafe_b64encode(self._sign(user, said) + said).decode().rstrip("=")

    def _sign(self, user: User, said: bytes) -> bytes:
        since = self._accounts.switch.enabled_revision.to_bytes(8)
        return hmac.digest(user.password, since + said, "sha256")[:_SIGNATURE_BYTES]

    def read(self, token: str, now_ms: int) -> Claim | None:
        try:
            decoded = urlsafe_b64decode(token + "=" * (-len(token) % 4))
            signature, said = decoded[:_SIGNATURE_BYTES], decoded[_SIGNATURE_BYTES:]
            issued_ms, revision = _HEAD.unpack_from(said)
            name = said[_HEAD.size :].decode()
        except (ValueError, struct_error):
            return None
        if revision > self._accounts.revision:
            raise Ahead
        user = self._accounts.users.get(name)
        if user is None or not user.password or not hmac.compare_digest(signature, self._sign(user, said)):
            return None
        return Claim(name, None, issued_ms + self._ttl_ms - now_ms)
