"""The server side of SASL DIGEST-MD5 (RFC 2831), limited to initial authentication without a security layer.

The client sends an empty token, the server a challenge, the client a response that proves its password, and the server
its own proof. RFC 6331 retired the mechanism, because a recorded exchange allows offline password guessing. It is still
the only password mechanism that ZooKeeper's clients implement.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Callable
from typing import Final, NamedTuple

REALM: Final = b"zk-sasl-md5"
DIGEST_URI: Final = b"zookeeper/" + REALM
"""ZooKeeper's clients use this fixed service and host name, whichever server they connect to."""
MAX_RESPONSE_BYTES: Final = 4_095
"""The limit of section 2.1.2."""

_DIRECTIVE: Final = re.compile(rb'([\w-]+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|([^\s",]+))\s*(?:,[\s,]*|\Z)', re.DOTALL)
_QUOTED_PAIR: Final = re.compile(rb"\\(.)", re.DOTALL)


class SaslError(Exception):
    """Raised when SASL authentication fails. The message is safe to log, because it quotes nothing from the client."""


class Verified(NamedTuple):
    """The outcome of a successful DIGEST-MD5 exchange."""

    user: str
    server_proof: bytes
    """The last token for the client, which shows that the server knows the password too."""


def make_challenge(nonce: bytes) -> bytes:
    """Return the server's first token. `nonce` is unpredictable ASCII text that is used for one exchange only."""
    return b'realm="%s",nonce="%s",charset=utf-8,algorithm=md5-sess' % (REALM, nonce)


def verify_response(response: bytes, nonce: bytes, find_password: Callable[[str], str | None]) -> Verified:
    """Check a client's response to the challenge with `nonce`. Raise `SaslError` unless it proves a user's password.

    As in ZooKeeper, an `authzid` is part of the proof but does not let the client act as another user.
    """
    directives = _parse_directives(response)
    directives.setdefault(b"qop", b"auth")
    for name, expected in ((b"realm", REALM), (b"nonce", nonce), (b"nc", b"00000001"), (b"qop", b"auth")):
        if directives.get(name) != expected:
            raise SaslError(f"the {name.decode()} of the response does not match the challenge")
    if directives.get(b"digest-uri", b"").lower() != DIGEST_URI:
        raise SaslError(f"the digest-uri of the response is not {DIGEST_URI.decode()}")
    if not directives.keys() >= {b"username", b"cnonce", b"response"}:
        raise SaslError("the response lacks its username, cnonce or response")
    try:
        user = directives[b"username"].decode("utf-8" if b"charset" in directives else "latin-1")
    except UnicodeDecodeError:
        raise SaslError("the user name is not valid UTF-8") from None
    password = find_password(user)
    # An unknown user takes the same steps, so that neither the time nor the error reveals which users exist.
    secret = hashlib.md5(b":".join([_encode_for_hash(user), REALM, _encode_for_hash(password or "")])).digest()
    is_correct = hmac.compare_digest(_compute_proof(secret, directives, b"AUTHENTICATE"), directives[b"response"])
    if password is None or not is_correct:
        raise SaslError("unknown user or wrong password")
    return Verified(user, b"rspauth=" + _compute_proof(secret, directives, b""))


def _parse_directives(response: bytes) -> dict[bytes, bytes]:
    """Return the unquoted values of a comma-separated list of `name=value`, by lowercase name."""
    if len(response) > MAX_RESPONSE_BYTES:
        raise SaslError(f"the response has {len(response)} bytes, but the limit is {MAX_RESPONSE_BYTES}")
    directives: dict[bytes, bytes] = {}
    response, offset = response.lstrip(b", \t\r\n"), 0
    while offset < len(response):
        match = _DIRECTIVE.match(response, offset)
        if match is None or match[1].lower() in directives:
            raise SaslError("the response is not valid for DIGEST-MD5")
        directives[match[1].lower()] = match[3] or _QUOTED_PAIR.sub(rb"\1", match[2])
        offset = match.end()
    return directives


def _encode_for_hash(text: str) -> bytes:
    """Encode a user name or password as ISO 8859-1 if possible, and otherwise as UTF-8 (section 2.1.2.1)."""
    try:
        return text.encode("latin-1")
    except UnicodeEncodeError:
        return text.encode()


def _compute_proof(secret: bytes, directives: dict[bytes, bytes], method: bytes) -> bytes:
    """Return the `response-value` of section 2.1.2.1. The client's and the server's differ only in `method`."""
    nonce, cnonce = directives[b"nonce"], directives[b"cnonce"]
    authzid = [directives[b"authzid"]] if b"authzid" in directives else []
    a1, a2 = _hex_md5(secret, nonce, cnonce, *authzid), _hex_md5(method, directives[b"digest-uri"])
    return _hex_md5(a1, nonce, directives[b"nc"], cnonce, directives[b"qop"], a2)


def _hex_md5(*parts: bytes) -> bytes:
    return hashlib.md5(b":".join(parts)).hexdigest().encode()
