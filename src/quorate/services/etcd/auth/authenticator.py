"""Identifies the user of an etcd call, and authorizes the reads that this node serves.

A user is identified by the auth token in the call's metadata, or else by the connection's client certificate. A
verified token is cached until users or roles change, so authenticating a call normally costs two lookups.

Commands carry their user's name, and the store authorizes them when it applies them. Requests that bypass the log are
authorized on this node: a read after its read index is reached, and a watch again whenever permissions change.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Final

from quorate.common.security.principal import AuthMethod, Principal
from quorate.net.grpc.api import Call
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.etcd.auth.tokens import AuthRevisionAhead, TokenProvider
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.auth_store import AuthStore
from quorate.services.etcd.store.permissions import ANONYMOUS, UserPermissions
from quorate.services.etcd.store.store import EtcdStore

_FOREVER_MS: Final = 1 << 62
EVICTION_INTERVAL_MS: Final = 10_000
_TOKEN_PATTERN: Final = re.compile(r"(?:Bearer )?([\w.-]+={0,2})", re.ASCII)
"""Accepts only token characters. Base64 decoders skip other characters, which would allow unlimited spellings of one
token, each with its own cache entry.
"""


class AuthenticatedUser:
    """The cached identity and permissions of the user behind an auth token or client certificate."""

    __slots__ = ("auth_change_count", "command_prefix", "expires_ms", "name", "permissions")

    def __init__(self, name: str, revision: int, auth_store: AuthStore, expires_ms: int) -> None:
        self.name: Final = name
        self.command_prefix: Final = commands.encode_user_prefix(name, revision)
        self.permissions: Final = auth_store.permissions_for(name, revision)
        self.auth_change_count: Final = auth_store.change_count
        """This entry is valid only while `AuthStore.change_count` has this value."""
        self.expires_ms = expires_ms
        """The expiry time on the event loop's clock."""


class StreamAuthenticator:
    """Authenticates the user of a long-lived stream once, and provides that user's current permissions.

    A client cannot replace the token of an open stream, so the stream outlives the token, whether that expires or
    authentication is disabled and enabled again. It does not outlive the user or the user's password.
    """

    __slots__ = ("_authenticator", "_call", "_name", "_password")

    def __init__(self, authenticator: Authenticator, call: Call) -> None:
        self._authenticator = authenticator
        self._call = call
        self._name = ""
        """Empty until a token has been accepted."""
        self._password: bytes | None = None
        # The token may expire before the first request. An invalid token is reported at that request.
        with suppress(EtcdRequestError):
            self.permissions_if_enabled()

    def permissions_if_enabled(self) -> UserPermissions | None:
        """Return the user's current permissions, or None if authentication is disabled.

        Raises:
            EtcdRequestError: The stream has to be authenticated again, and its token is invalid.
        """
        auth_store = self._authenticator.auth_store
        if not auth_store.enabled:
            return None
        if self._name and self._password == self._password_of(self._name):
            self._authenticator.renew(self._call)
            return auth_store.permissions_for(self._name, auth_store.revision)
        permissions = self._authenticator.permissions(self._call)
        password = self._password_of(permissions.name)
        # A JWT from before the last change of users or roles may be older than the current password.
        if password is not None and permissions.key_error is not EtcdError.AUTH_REVISION_OLD:
            self._name, self._password = permissions.name, password
        return permissions

    def is_revoked(self) -> bool:
        """Return whether the stream had a user who has since been deleted, or whose password has been replaced."""
        with suppress(EtcdRequestError):
            self.permissions_if_enabled()  # A certificate remains valid after a change of the password.
        return bool(self._name) and self._password != self._password_of(self._name)

    def _password_of(self, name: str) -> bytes | None:
        user = self._authenticator.auth_store.users.get(name)
        return None if user is None else user.password


class Authenticator:
    """Resolves the auth token or client certificate of an etcd call to a user and permissions, with a cache."""

    def __init__(
        self,
        store: EtcdStore,
        tokens: TokenProvider,
        now_ms: int,
        identify: Callable[[str, str], None] = lambda peer, user: None,
    ) -> None:
        """`identify` is told the address and the user of each call that has a valid token."""
        self.identify: Final = identify
        self.auth_store: Final = store.auth_store
        self._store = store
        self._tokens = tokens
        self._users_by_token: dict[str, AuthenticatedUser] = {}
        self._users_by_cert_name: dict[str, AuthenticatedUser] = {}
        self._now_ms = 0
        """The time of the last tick, which is precise enough for token expiry."""
        self._batch_ms = 0
        """The leader's timestamp on the last applied batch. `_batch_seen_ms` is the local time when this node first saw
        it.
        """
        self._batch_seen_ms = 0
        self._next_eviction_ms = 0
        self._read_checks: Final[Mapping[type, Callable[[UserPermissions, Any], None]]] = MappingProxyType(
            {
                pb.RangeRequest: lambda permissions, request: permissions.check_read(request.key, request.range_end),
                pb.TxnRequest: lambda permissions, request: permissions.check_txn(request, store.has_unwritable_key),
            }
        )
        """The permission check for each type of request that reads keys."""
        self.tick(now_ms)

    def tick(self, now_ms: int) -> None:
        """Advance the clock, and periodically evict expired tokens from the cache."""
        self._now_ms = now_ms
        if self._store.time_ms != self._batch_ms:
            self._batch_ms, self._batch_seen_ms = self._store.time_ms, now_ms
        if now_ms >= self._next_eviction_ms:
            self._next_eviction_ms = now_ms + EVICTION_INTERVAL_MS
            self._users_by_token = {
                token: user for token, user in self._users_by_token.items() if user.expires_ms > now_ms
            }

    @property
    def cluster_time_ms(self) -> int:
        """The cluster's time, on which members agree despite clock skew, so that they accept each other's tokens."""
        # A batch may have been applied since the last tick, and the very first one advances the time by decades.
        return max(self._store.time_ms, self._batch_ms + self._now_ms - self._batch_seen_ms)

    def _authenticate(self, call: Call) -> AuthenticatedUser | None:
        """Return the user of `call`, or None if it has no credentials.

        Raises:
            EtcdRequestError: The token is invalid or has expired.
            AuthRevisionAhead: The token has an auth revision that this node has not applied yet.
        """
        metadata = call.metadata
        token = metadata.get("token") or metadata.get("authorization")
        if token is None:
            return self._authenticate_certificate(call.principal.name)
        user = self._users_by_token.get(token)
        if user is None or user.auth_change_count != self.auth_store.change_count or user.expires_ms <= self._now_ms:
            user = self._verify_token(token, user)
        if self._tokens.renewal_ttl_ms is not None:
            user.expires_ms = self._now_ms + self._tokens.renewal_ttl_ms
        self.identify(call.peer, user.name)
        return user

    def _authenticate_certificate(self, name: str) -> AuthenticatedUser | None:
        if not name:
            return None
        user = self._users_by_cert_name.get(name)
        if user is None or user.auth_change_count != self.auth_store.change_count:
            self._users_by_cert_name[name] = user = AuthenticatedUser(
                name, self.auth_store.revision, self.auth_store, _FOREVER_MS
            )
        return user

    def _verify_token(self, token: str, cached: AuthenticatedUser | None) -> AuthenticatedUser:
        token_match = _TOKEN_PATTERN.fullmatch(token)
        claims = None if token_match is None else self._tokens.verify(token_match[1], self.cluster_time_ms)
        if claims is not None:
            expires_ms = self._now_ms + claims.remaining_ms if cached is None else cached.expires_ms
            if expires_ms > self._now_ms:
                revision = self.auth_store.revision if claims.revision is None else claims.revision
                self._users_by_token[token] = user = AuthenticatedUser(
                    claims.name, revision, self.auth_store, expires_ms
                )
                return user
        self._users_by_token.pop(token, None)
        raise EtcdRequestError(EtcdError.INVALID_TOKEN)

    def principal(self, call: Call) -> Principal:
        """Return the principal of `call`: the token's user if valid, or else the connection's principal."""
        try:
            user = self._authenticate(call) if self.auth_store.enabled else None
        except EtcdRequestError, AuthRevisionAhead:
            user = None
        connection_principal = call.principal
        return (
            connection_principal
            if user is None or user.name == connection_principal.name
            else Principal(user.name, AuthMethod.TOKEN)
        )

    # --- used while authentication is enabled (`AuthStore.enabled`) ---------------------------------------

    def add_user_prefix(self, command: bytes, call: Call) -> bytes:
        """Return `command` with the prefix that names the user of `call`.

        Raises:
            EtcdRequestError: The token is invalid or has expired.
            AuthRevisionAhead: This node is behind the token, or the call has no credentials. In the latter case,
                authentication may have been disabled without this node knowing yet. An unauthenticated request
                therefore costs a read index, but never enters the log.
        """
        user = self._authenticate(call)
        if user is None:
            raise AuthRevisionAhead
        return user.command_prefix + command

    def authentication_error(self, call: Call) -> EtcdError | None:
        """Return why `call` cannot be authenticated, or None if it can. Call this after reaching a read index."""
        try:
            return EtcdError.NO_USER if self._authenticate(call) is None else None
        except AuthRevisionAhead:
            return EtcdError.INVALID_TOKEN
        except EtcdRequestError as rejection:
            return rejection.error

    def permissions(self, call: Call) -> UserPermissions:
        """Return the permissions of the user of `call`. Raise `EtcdRequestError` if its token is invalid."""
        try:
            user = self._authenticate(call)
        except AuthRevisionAhead:
            raise EtcdRequestError(EtcdError.INVALID_TOKEN) from None
        return ANONYMOUS if user is None else user.permissions

    def permissions_if_enabled(self, call: Call) -> UserPermissions | None:
        """Like `permissions`, but return None if authentication is disabled."""
        return self.permissions(call) if self.auth_store.enabled else None

    def watch_denial(self, call: Call, key: bytes, range_end: bytes) -> str | None:
        """Return why the user of `call` may not watch this key range, or None if the user may."""
        try:
            if self.auth_store.enabled and not self.is_token_ahead(call):
                self.permissions(call).check_read(key, range_end)
        except EtcdRequestError as rejection:
            return rejection.error.message
        return None

    def renew(self, call: Call) -> None:
        """Count this as a use of the call's token, which extends the lifetime of a simple token that is still valid."""
        if self._tokens.renewal_ttl_ms is not None:
            with suppress(EtcdRequestError):
                self.permissions(call)

    def is_token_ahead(self, call: Call) -> bool:
        """Return whether the call's token has an auth revision that this node must first reach through a read index."""
        try:
            self._authenticate(call)
        except AuthRevisionAhead:
            return True
        except EtcdRequestError:
            pass
        return False

    def check_read(self, call: Call, request: object) -> None:
        """Raise `EtcdRequestError` if the user may not read the requested keys. Other reads do their own checks."""
        if type(request) is bytes:
            # A bytes request is a read of a single key, which is the most common read.
            permissions = self.permissions(call)
            if not permissions.may_read_key(request):
                raise EtcdRequestError(permissions.key_error)
        elif (check := self._read_checks.get(type(request))) is not None:
            check(self.permissions(call), request)
