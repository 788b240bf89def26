"""The web console's one-time login links and sessions, which exist only in the memory of one node's process.

A browser logs in with a link or a bearer token, and receives a cookie and two keys. All of them are random, so they
mean nothing to another node or after a restart. Nothing is replicated, so a login needs no quorum. A link or session
ends for good when it expires, or when the token that it was created with leaves its file. Only a token can create a
link, so a session cannot extend itself beyond its expiry or a logout.

A browser sends the cookie to every server on the same host, regardless of the port, so the cookie alone grants nothing.
The keys are known only to the console page. The read key is used for the requests that the page keeps retrying while
its node is unreachable, when another program might be listening on the port. The write key is needed for values and
changes.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
import time
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from quorate.common.security.certificate_identity import IdentityKind
from quorate.node.security.bearer_tokens import TokenFile

LINK_TTL_S: Final = 15 * 60
SESSION_TTL_S: Final = 12 * 3600
MAX_PER_TOKEN: Final = 100
"""The maximum number of unused links, and of sessions, of one token. A further one replaces that token's oldest."""
_SECRET_BYTES: Final = 30
"""The console page recognizes a link by its 40 characters."""


class SessionCredentials(NamedTuple):
    """The cookie and the read and write keys that a browser receives when it logs in to the web console."""

    cookie: str
    read_key: str
    """The key that grants read-only access."""
    write_key: str
    """The key that grants all permissions of the user's token."""


class BrowserSession(NamedTuple):
    """The role and name of a logged-in console user, and whether the presented key is read-only."""

    kind: IdentityKind
    name: str
    is_read_only: bool


class _Grant(NamedTuple):
    """A link or a session, which stands for a bearer token until it expires."""

    kind: IdentityKind
    token: str
    expires_s: float
    keys: tuple[str, ...] = ()
    """A session's read key and write key."""


class BrowserSessions:
    """Issues, verifies and ends the web console's login links and sessions."""

    def __init__(self, tokens: Mapping[IdentityKind, TokenFile], clock: Callable[[], float] = time.time) -> None:
        """Create empty tables. `clock` returns Unix time in seconds."""
        self._tokens = tokens
        self._clock = clock
        self._links: dict[bytes, _Grant] = {}
        self._sessions: dict[bytes, _Grant] = {}
        """Both tables are in order of creation. Their keys are digests, so the time of a lookup reveals no secret."""

    def create_link(self, token: str) -> str | None:
        """Return a one-time code for the fragment of the console's URL, or None if `token` is unknown."""
        kind = self._kind_of(token)
        return None if kind is None else _add(self._links, _Grant(kind, token, self._clock() + LINK_TTL_S))

    def log_in(self, link: str, token: str) -> SessionCredentials | None:
        """Log in with either a link or a token. Return None if it is invalid, expired or already used."""
        grant = self._links.pop(_digest(link), None)
        if grant is not None and self._owner(grant) is not None:
            token = grant.token
        if (kind := self._kind_of(token)) is None:
            return None
        keys = secrets.token_urlsafe(_SECRET_BYTES), secrets.token_urlsafe(_SECRET_BYTES)
        return SessionCredentials(_add(self._sessions, _Grant(kind, token, self._clock() + SESSION_TTL_S, keys)), *keys)

    def log_out(self, cookie: str) -> None:
        """End the session that has this cookie, if there is one."""
        self._sessions.pop(_digest(cookie), None)

    def authenticate(self, cookie: str, key: str) -> BrowserSession | None:
        """Return the session that a cookie and a key prove, or None if they are invalid or the session has ended."""
        grant = self._sessions.get(_digest(cookie))
        if grant is None or (name := self._owner(grant)) is None:
            return None
        is_read_key, is_write_key = (hmac.compare_digest(_digest(key), _digest(each)) for each in grant.keys)
        return BrowserSession(grant.kind, name, is_read_key) if is_read_key or is_write_key else None

    def remove_ended(self) -> None:
        """Forget ended links and sessions. Call this after each reload of the token files, since a token can return."""
        for table in (self._links, self._sessions):
            for digest in [digest for digest, grant in table.items() if self._owner(grant) is None]:
                del table[digest]

    def _kind_of(self, token: str) -> IdentityKind | None:
        return next((kind for kind, file in self._tokens.items() if file.authenticate(token) is not None), None)

    def _owner(self, grant: _Grant) -> str | None:
        """Return the name of the token's owner, or None if the grant has expired or its token has left the file."""
        file = self._tokens.get(grant.kind)
        return None if file is None or self._clock() >= grant.expires_s else file.authenticate(grant.token)


def _add(table: dict[bytes, _Grant], grant: _Grant) -> str:
    """Store a grant under a new secret, and return the secret. The grants of other tokens are never evicted."""
    own = [digest for digest, other in table.items() if other.token == grant.token]
    if len(own) >= MAX_PER_TOKEN:
        del table[own[0]]
    secret = secrets.token_urlsafe(_SECRET_BYTES)
    table[_digest(secret)] = grant
    return secret


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode("utf-8", "replace")).digest()
