"""The auth token interface, and etcd's "simple" tokens, signed with the user's password hash instead of stored.

etcd generates random tokens, replicates them and stores them on every member. These tokens need no stored state. They
are signed with the user's password hash, a secret that only the members know. A token therefore becomes invalid as soon
as the password changes, the user is deleted, or authentication is disabled and enabled again.

As in etcd, a member accepts a token for a few minutes after it was issued, and after each use.
"""

from __future__ import annotations

import hmac
from base64 import urlsafe_b64decode, urlsafe_b64encode
from struct import Struct
from struct import error as struct_error
from typing import Final, NamedTuple, Protocol

from quorate.services.etcd.store.auth_records import User
from quorate.services.etcd.store.auth_store import AuthStore

_PAYLOAD_HEADER: Final = Struct(">QQ")
"""The time of issue in milliseconds, and the auth revision at that time."""
_SIGNATURE_BYTES: Final = 16


class TokenClaims(NamedTuple):
    """The verified contents of an auth token: its user, auth revision and remaining lifetime."""

    name: str
    revision: int | None
    """The auth revision for requests with this token. None means the current one when each request arrives."""
    remaining_ms: int


class AuthRevisionAhead(Exception):
    """Raised when a call cannot be authenticated until this node has caught up with the cluster's auth revision."""


class TokenProvider(Protocol):
    """The interface for issuing and verifying the auth tokens of etcd users."""

    renewal_ttl_ms: int | None
    """Each use resets a token's remaining lifetime to this. None if use does not extend a token."""

    def issue(self, user: User, now_ms: int) -> str:
        """Return a new token for `user`. `now_ms` is the cluster's time.

        Raises:
            EtcdRequestError: This node cannot sign tokens.
        """
        ...

    def verify(self, token: str, now_ms: int) -> TokenClaims | None:
        """Return the claims of `token`, or None if it is invalid. The caller checks whether it has expired.

        Raises:
            AuthRevisionAhead: The token has an auth revision that this node has not applied yet.
            EtcdRequestError: The token is from an earlier auth revision, and may be older than the user's password.
        """
        ...


def sign(auth_store: AuthStore, user: User, payload: bytes) -> bytes:
    """Return a signature that changes with the user's password, and when authentication is enabled again."""
    enabled_revision = auth_store.state.enabled_revision.to_bytes(8)
    return hmac.digest(user.password, enabled_revision + payload, "sha256")[:_SIGNATURE_BYTES]


class SimpleTokens:
    """A `TokenProvider` for etcd's "simple" tokens, which it signs with an HMAC keyed by the user's password hash."""

    def __init__(self, auth_store: AuthStore, ttl_ms: int) -> None:
        self._auth_store = auth_store
        self.renewal_ttl_ms: int | None = ttl_ms
        self._ttl_ms = ttl_ms

    def issue(self, user: User, now_ms: int) -> str:
        payload = _PAYLOAD_HEADER.pack(now_ms, self._auth_store.revision) + user.name.encode()
        return urlsafe_b64encode(sign(self._auth_store, user, payload) + payload).decode().rstrip("=")

    def verify(self, token: str, now_ms: int) -> TokenClaims | None:
        try:
            decoded = urlsafe_b64decode(token + "=" * (-len(token) % 4))
            signature, payload = decoded[:_SIGNATURE_BYTES], decoded[_SIGNATURE_BYTES:]
            issued_ms, revision = _PAYLOAD_HEADER.unpack_from(payload)
            name = payload[_PAYLOAD_HEADER.size :].decode()
        except ValueError, struct_error:
            return None
        if revision > self._auth_store.revision:
            raise AuthRevisionAhead
        user = self._auth_store.users.get(name)
        if (
            user is None
            or not user.password
            or not hmac.compare_digest(signature, sign(self._auth_store, user, payload))
        ):
            return None
        return TokenClaims(name, None, issued_ms + self._ttl_ms - now_ms)
