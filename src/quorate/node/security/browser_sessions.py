"""Stateless login sessions for the web console, based on one-time links, signed cookies and session keys.

A browser logs in with a one-time link or a bearer token, and receives a cookie and two keys. Links, cookies and keys
are signed with the user's bearer token and expire at a fixed time. A node therefore stores no sessions. They are valid
on every node with the same token files, survive restarts, and are revoked by removing the token from its file.

A browser sends the cookie to every server on the same host, regardless of the port, so the cookie alone grants nothing.
The keys are known only to the console page. The read key is used for background requests: the page keeps retrying them
while its node is down, when another program might be listening on the port. The write key is sent only for actions that
the user takes.
"""

from __future__ import annotations

import hmac
import os
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

from quorate.common.security.certificate_identity import IdentityKind
from quorate.node.security.bearer_tokens import TokenFile

LINK_TTL_S: Final = 15 * 60
SESSION_TTL_S: Final = 12 * 3600
_HEADER_BYTES: Final = 10
"""Five bytes of expiry time in Unix seconds, followed by five random bytes."""
_SIGNATURE_BYTES: Final = 20

Purpose: TypeAlias = Literal["link", "cookie", "look", "change"]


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


def create_login_code(token: str, now_s: float) -> str:
    """Return a one-time login code for the owner of `token`, to be used as the fragment of the console's URL."""
    return _issue("link", token.encode(), now_s + LINK_TTL_S)


def _issue(purpose: Purpose, token: bytes, expires_s: float) -> str:
    header = int(expires_s).to_bytes(5, "big") + os.urandom(5)
    return urlsafe_b64encode(header + _sign(purpose, token, header)).decode()


def _sign(purpose: Purpose, token: bytes, content: bytes) -> bytes:
    return hmac.digest(token, purpose.encode() + b"\0" + content, "sha256")[:_SIGNATURE_BYTES]


def _is_valid(purpose: Purpose, credential: str, token: bytes, now_s: float) -> bool:
    try:
        content = urlsafe_b64decode(credential)
    except ValueError:
        return False
    if urlsafe_b64encode(content).decode() != credential:
        # Decoding ignores invalid characters, so require the canonical encoding to prevent the replay of a used link.
        return False
    header, signature = content[:_HEADER_BYTES], content[_HEADER_BYTES:]
    return int.from_bytes(header[:5], "big") > now_s and hmac.compare_digest(signature, _sign(purpose, token, header))


class BrowserSessionSigner:
    """Issues and verifies the web console's signed login links, cookies and keys, without storing sessions."""

    def __init__(self, tokens: Mapping[IdentityKind, TokenFile], clock: Callable[[], float] = time.time) -> None:
        """Create the session manager. `clock` returns Unix time in seconds."""
        self._tokens = tokens
        self._clock = clock
        self._used_links: dict[str, float] = {}
        """Maps each link that has been used to a time by which it will have expired."""

    def log_in(self, link: str, token: str) -> SessionCredentials | None:
        """Log in with either a link or a token. Return None if it is invalid, expired or already used."""
        now_s, presented = self._clock(), token.encode("utf-8", "replace")
        self._used_links = {
            used_link: expires_s for used_link, expires_s in self._used_links.items() if expires_s > now_s
        }
        if link in self._used_links:
            return None
        for tokens in self._tokens.values():
            entry = tokens.find(
                lambda candidate: (
                    hmac.compare_digest(candidate, presented)
                    or (bool(link) and _is_valid("link", link, candidate, now_s))
                )
            )
            if entry is not None:
                if link:
                    self._used_links[link] = now_s + LINK_TTL_S
                cookie = _issue("cookie", entry[1], now_s + SESSION_TTL_S)
                read_key, write_key = (
                    _sign(purpose, entry[1], cookie.encode()).hex() for purpose in ("look", "change")
                )
                return SessionCredentials(cookie, read_key, write_key)
        return None

    def authenticate(self, cookie: str, key: str) -> BrowserSession | None:
        """Return the session that a cookie and a key prove, or None if they are invalid or expired."""
        match = self._find_session(cookie, key)
        return None if match is None else match[0]

    def create_link(self, cookie: str, key: str) -> str:
        """Return a login link for another node, or an empty string unless `key` is a valid write key."""
        match = self._find_session(cookie, key)
        return "" if match is None or match[0].is_read_only else create_login_code(match[1].decode(), self._clock())

    def _find_session(self, cookie: str, key: str) -> tuple[BrowserSession, bytes] | None:
        now_s, presented = self._clock(), key.encode("utf-8", "replace")
        for kind, tokens in self._tokens.items():
            entry = tokens.find(lambda candidate: _is_valid("cookie", cookie, candidate, now_s))
            if entry is None:
                continue
            for purpose in ("look", "change"):
                if hmac.compare_digest(_sign(purpose, entry[1], cookie.encode()).hex().encode(), presented):
                    return BrowserSession(kind, entry[0], purpose == "look"), entry[1]
        return None
