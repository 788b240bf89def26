"""Tokens that others can make and check too: JSON Web Tokens (RFC 7519) with etcd's claims.

A token names the revision of users and roles that it was given out at, and ends with the next change of them: then
clients have to log in again.  The setting is etcd's `--auth-token`:

    jwt,sign-method=RS256,priv-key=jwt.key,pub-key=jwt.pem,ttl=10m

A node that has the public key alone checks tokens and gives out none.
Source: etcd's `server/auth/jwt.go` and `options.go`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, TypeGuard

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from quorate.services.etcd.auth.tokens import Claim
from quorate.services.etcd.store.auth_records import User
from quorate.services.etcd.store.auth_store import Accounts
from quorate.wire.etcd.errors import EtcdError, Refusal

DEFAULT_TTL: Final = "5m"
METHODS: Final = frozenset(
    {f"{family}{bits}" for family in ("HS", "RS", "PS", "ES") for bits in (256, 384, 512)} | {"EdDSA"}
)
_UNITS_MS: Final[Mapping[str, float]] = MappingProxyType({"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000})
_OPTIONS: Final = frozenset({"sign-method", "priv-key", "pub-key", "ttl"})
_FOREVER_S: Final = 1 << 50


@dataclass(frozen=True, slots=True)
class JwtKeys:
    method: str
    signing: Any
    """None: this node gives out no tokens."""
    checking: Any
    ttl_ms: int


def read_keys(setting: str) -> JwtKeys:
    """Raises OSError, and ValueError that says what is wrong with the setting."""
    kind, *parts = setting.split(",")
    options = {name: value for name, _, value in (part.partition("=") for part in parts)}
    if kind != "jwt" or len(options) < len(parts) or not options.keys() <= _OPTIONS:
        raise ValueError(f'must be "simple", or "jwt" with some of {", ".join(sorted(_OPTIONS))}, each once')
    method = options.get("sign-method", "")
    if method not in METHODS:
        raise ValueError(f"sign-method must be one of {', '.join(sorted(METHODS))}")
    ttl_ms = _duration_ms(options.get("ttl", DEFAULT_TTL))
    private, public = (
        Path(options[name]).read_bytes() if options.get(name) else None for name in ("priv-key", "pub-key")
    )
    if method.startswith("HS"):
        if not private:
            raise ValueError(f"{method} needs a priv-key")
        return JwtKeys(method, private, private, ttl_ms)
    signing = None if private is None else serialization.load_pem_private_key(private, None)
    checking = None if public is None else _public_key(public)
    if signing is not None:
        own: Any = signing.public_key()
        if checking is not None and _text(checking) != _text(own):
            raise ValueError("pub-key is not that of priv-key")
        checking = own
    if checking is None:
        raise ValueError(f"{method} needs a priv-key or a pub-key")
    return JwtKeys(method, signing, checking, ttl_ms)


def _public_key(pem: bytes) -> Any:
    """Also out of a certificate."""
    if b"BEGIN CERTIFICATE" in pem:
        return x509.load_pem_x509_certificate(pem).public_key()
    return serialization.load_pem_public_key(pem)


def _text(key: Any) -> bytes:
    text: bytes = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return text


def _duration_ms(text: str) -> int:
    """As Go writes them: 10m, 1h30m, 1.5s."""
    parts = re.findall(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h)", text)
    total_ms = sum(float(number) * _UNITS_MS[unit] for number, unit in parts)
    if "".join(number + unit for number, unit in parts) != text or total_ms <= 0:
        raise ValueError(f"ttl={text}: must be a time like 10m or 1h30m")
    return int(total_ms)


class JwtTokens:
    """`tokens.Tokens`.  They end by the clock of this node, because others than nodes make them, too."""

    renewed_ms: int | None = None

    def __init__(self, keys: JwtKeys, accounts: Accounts, wall_ms: Callable[[], int]) -> None:
        self._keys = keys
        self._accounts = accounts
        self._wall_ms = wall_ms

    def issue(self, user: User, now_ms: int) -> str:
        if self._keys.signing is None:
            raise Refusal(EtcdError.CANNOT_SIGN)
        claims = {
            "username": user.name,
            "revision": self._accounts.revision,
            "exp": (self._wall_ms() + self._keys.ttl_ms) // 1_000,
        }
        return jwt.encode(claims, self._keys.signing, self._keys.method)

    def read(self, token: str, now_ms: int) -> Claim | None:
        options: Any = {"verify_exp": False, "verify_nbf": False, "verify_iat": False, "verify_aud": False}
        try:
            claims = jwt.decode(token, self._keys.checking, [self._keys.method], options)
        except (jwt.PyJWTError, RecursionError):  # Older PyJWT raises the latter for a deeply nested header.
            return None
        name, revision = claims.get("username"), claims.get("revision")
        start_s, end_s = claims.get("nbf", 0), claims.get("exp", _FOREVER_S)
        if not (isinstance(name, str) and _is_number(revision) and _is_number(start_s) and _is_number(end_s)):
            return None
        wall_ms = self._wall_ms()
        return None if start_s * 1_000 > wall_ms else Claim(name, int(revision), int(end_s * 1_000) - wall_ms)


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float)
