"""How a browser is known: by a link that logs it in once, and then by a cookie and a key.

Each is signed with the token of whoever has it, and holds until a time.  So a node keeps no list of them; all nodes
with the same files of tokens take them, also after a restart; and they end when the token is taken out of its file.

A browser sends the cookie to every server on this machine, whatever its port, so it is worth nothing alone.  The key
is known to the page alone.  There are two.  With the first one somebody may only look: the page sends it again and
again while its node is down, and another program may listen in the node's place.  The second one is for what people do
themselves.
"""

from __future__ import annotations

import hmac
import os
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping
from typing import Final, Literal, NamedTuple, TypeAlias

from quorate.node.security.bearer_tokens import Tokens
from quorate.security.certificate_identity import Kind

LINK_S: Final = 15 * 60
STAY_S: Final = 12 * 3600
_HEAD_BYTES: Final = 10
"""A time in Unix seconds, and chance."""
_SIGNATURE_BYTES: Final = 20

Purpose: TypeAlias = Literal["link", "cookie", "look", "change"]


class Login(NamedTuple):
    """What a browser gets."""

    cookie: str
    look: str
    """A key with which its holder may look."""
    change: str
    """A key with which he may do all that his token allows."""


class Held(NamedTuple):
    """What a browser has shown."""

    kind: Kind
    name: str
    only_looks: bool


def make_link(token: str, now_s: float) -> str:
    """For whoever has this token.  It is put behind the # of the console's address."""
    return _make("link", token.encode(), now_s + LINK_S)


def _make(purpose: Purpose, token: bytes, until_s: float) -> str:
    head = int(until_s).to_bytes(5, "big") + os.urandom(5)
    return urlsafe_b64encode(head + _sign(purpose, token, head)).decode()


def _sign(purpose: Purpose, token: bytes, content: bytes) -> bytes:
    return hmac.digest(token, purpose.encode() + b"\0" + content, "sha256")[:_SIGNATURE_BYTES]


def _holds(purpose: Purpose, badge: str, token: bytes, now_s: float) -> bool:
    try:
        content = urlsafe_b64decode(badge)
    except ValueError:
        return False
    if urlsafe_b64encode(content).decode() != badge:
        return False  # Decoding leaves out what is no base 64, and a used link must not come back in another form.
    head, signature = content[:_HEAD_BYTES], content[_HEAD_BYTES:]
    return int.from_bytes(head[:5], "big") > now_s and hmac.compare_digest(signature, _sign(purpose, token, head))


class Badges:
    """Makes them, and knows them again."""

    def __init__(self, tokens: Mapping[Kind, Tokens], clock: Callable[[], float] = time.time) -> None:
        """`clock`: Unix seconds."""
        self._tokens = tokens
        self._clock = clock
        self._used: dict[str, float] = {}
        """Links that have logged somebody in -> when they end by themselves."""

    def log_in(self, link: str, token: str) -> Login | None:
        """By one of the two.  None where it is wrong, too old, or was used before."""
        now_s, given = self._clock(), token.encode("utf-8", "replace")
        self._used = {used: until_s for used, until_s in self._used.items() if until_s > now_s}
        if link in self._used:
            return None
        for tokens in self._tokens.values():
            held = tokens.find(
                lambda known: hmac.compare_digest(known, given) or (bool(link) and _holds("link", link, known, now_s))
            )
            if held is not None:
                if link:
                    self._used[link] = now_s + LINK_S
                cookie = _make("cookie", held[1], now_s + STAY_S)
                look, change = (_sign(right, held[1], cookie.encode()).hex() for right in ("look", "change"))
                return Login(cookie, look, change)
        return None

    def holder_of(self, cookie: str, key: str) -> Held | None:
        """None where the two are not a login that still holds."""
        found = self._find(cookie, key)
        return None if found is None else found[0]

    def link_for(self, cookie: str, key: str) -> str:
        """A link to another node, for whoever is logged in here; empty if nobody is."""
        found = self._find(cookie, key)
        return "" if found is None or found[0].only_looks else make_link(found[1].decode(), self._clock())

    def _find(self, cookie: str, key: str) -> tuple[Held, bytes] | None:
        now_s, given = self._clock(), key.encode("utf-8", "replace")
        for kind, tokens in self._tokens.items():
            held = tokens.find(lambda known: _holds("cookie", cookie, known, now_s))
            if held is None:
                continue
            for right in ("look", "change"):
                if hmac.compare_digest(_sign(right, held[1], cookie.encode()).hex().encode(), given):
                    return Held(kind, held[0], right == "look"), held[1]
        return None
