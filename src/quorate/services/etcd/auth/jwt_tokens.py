"""Auth tokens as JSON Web Tokens (RFC 7519) with etcd's claims, which other systems can also issue and verify.

A token contains the auth revision at which it was issued, so clients must authenticate again after any change to users
or roles. etcd checks that only for keys, so a JWT of root can still manage users after root's password has changed. Our
tokens have one more claim, `credential`, which ties them to the password. Only a token whose claim matches can outlive
its revision, and not for keys. The setting has the syntax of etcd's `--auth-token`:

    jwt,sign-method=RS256,priv-key=jwt.key,pub-key=jwt.pem,ttl=10m

A node that has only the public key verifies tokens but cannot issue them.

Source: etcd's `server/auth/jwt.go` and `options.go`.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeGuard

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from quorate.common.text import split_list
from quorate.common.user_files import read_bytes
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.common.go_durations import MILLISECOND_NS, parse_duration_ns
from quorate.services.etcd.auth.tokens import AuthRevisionAhead, TokenClaims, sign
from quorate.services.etcd.store.auth_records import User
from quorate.services.etcd.store.auth_store import AuthStore

DEFAULT_TTL: Final = "5m"
SIGN_METHODS: Final = frozenset(
    {f"{family}{bits}" for family in ("HS", "RS", "PS", "ES") for bits in (256, 384, 512)} | {"EdDSA"}
)
_OPTIONS: Final = frozenset({"sign-method", "priv-key", "pub-key", "ttl"})
_FOREVER_S: Final = 1 << 50


@dataclass(frozen=True, slots=True)
class JwtConfig:
    """The signing method, keys and token lifetime for JWT authentication."""

    method: str
    signing_key: jwt.Key | None
    """None if this node can only verify tokens."""
    verifying_key: jwt.Key
    ttl_ms: int


def load_jwt_config(setting: str) -> JwtConfig:
    """Parse an `--auth-token` setting of type `jwt`, and load the keys that it names.

    Raises:
        OSError: A key file cannot be read.
        ValueError: The setting or a key is invalid.
    """
    kind, *parts = split_list(setting) or [""]
    options = {name: value for name, _, value in (part.partition("=") for part in parts)}
    if kind != "jwt" or len(options) < len(parts) or not options.keys() <= _OPTIONS:
        raise ValueError(
            'must be "simple", or "jwt" followed by any of these options, each at most once: '
            f"{', '.join(sorted(_OPTIONS))}"
        )
    method = options.get("sign-method", "")
    if method not in SIGN_METHODS:
        raise ValueError(f"sign-method must be one of {', '.join(sorted(SIGN_METHODS))}")
    ttl_ms = _parse_ttl_ms(options.get("ttl", DEFAULT_TTL))
    private_bytes, public_bytes = (
        read_bytes(Path(options[name])) if options.get(name) else None for name in ("priv-key", "pub-key")
    )
    if method.startswith("HS"):
        if not private_bytes:
            raise ValueError(f"{method} needs a priv-key")
        return _make_config(method, private_bytes, private_bytes, ttl_ms)
    try:
        signing_key = None if private_bytes is None else serialization.load_pem_private_key(private_bytes, None)
    except TypeError as error:
        raise ValueError("priv-key has a passphrase, which is not supported: store the key unencrypted") from error
    verifying_key = None if public_bytes is None else _load_public_key(public_bytes)
    if signing_key is not None:
        derived_public_key: Any = signing_key.public_key()
        if verifying_key is not None and _to_pem(verifying_key) != _to_pem(derived_public_key):
            raise ValueError("pub-key does not match priv-key")
        verifying_key = derived_public_key
    if verifying_key is None:
        raise ValueError(f"{method} needs a priv-key or a pub-key")
    return _make_config(method, signing_key, verifying_key, ttl_ms)


def _make_config(method: str, signing_key: Any, verifying_key: Any, ttl_ms: int) -> JwtConfig:
    try:
        signer = None if signing_key is None else jwt.Key.load(signing_key, method)
        return JwtConfig(method, signer, jwt.Key.load(verifying_key, method), ttl_ms)
    except jwt.InvalidKeyError as error:
        raise ValueError(f"the key does not suit sign-method={method}: {error}") from error


def _load_public_key(pem: bytes) -> Any:
    """Load a public key from a PEM key or certificate."""
    if b"BEGIN CERTIFICATE" in pem:
        return x509.load_pem_x509_certificate(pem).public_key()
    return serialization.load_pem_public_key(pem)


def _to_pem(key: Any) -> bytes:
    pem: bytes = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    return pem


def _parse_ttl_ms(text: str) -> int:
    with suppress(ValueError):
        if (ttl_ms := parse_duration_ns(text) // MILLISECOND_NS) > 0:
            return ttl_ms
    raise ValueError(f"ttl={text}: must be a positive duration such as 10m or 1h30m")


class JwtTokens:
    """A `TokenProvider` that issues and verifies JSON Web Tokens.

    Expiry uses this node's wall clock instead of the cluster's time, because external systems may issue tokens too.
    """

    renewal_ttl_ms: int | None = None

    def __init__(self, config: JwtConfig, auth_store: AuthStore, wall_ms: Callable[[], int]) -> None:
        self._config = config
        self._auth_store = auth_store
        self._wall_ms = wall_ms

    def issue(self, user: User, now_ms: int) -> str:
        if self._config.signing_key is None:
            raise EtcdRequestError(EtcdError.CANNOT_SIGN)
        claims = {
            "username": user.name,
            "revision": self._auth_store.revision,
            "exp": (self._wall_ms() + self._config.ttl_ms) // 1_000,
            "credential": self._credential_of(user),
        }
        return jwt.encode(claims, self._config.signing_key, self._config.method)

    def _credential_of(self, user: User) -> str:
        return sign(self._auth_store, user, b"jwt").hex()

    def verify(self, token: str, now_ms: int) -> TokenClaims | None:
        options: Any = {"verify_exp": False, "verify_nbf": False, "verify_iat": False, "verify_aud": False}
        try:
            claims = jwt.decode(token, self._config.verifying_key, [self._config.method], options)
        except jwt.PyJWTError:
            return None
        name, revision = claims.get("username"), claims.get("revision")
        not_before_s, expires_s = claims.get("nbf", 0), claims.get("exp", _FOREVER_S)
        if not (isinstance(name, str) and _is_number(revision) and _is_number(not_before_s) and _is_number(expires_s)):
            return None
        wall_ms = self._wall_ms()
        if not not_before_s * 1_000 <= wall_ms < expires_s * 1_000:
            return None
        user, credential = self._auth_store.users.get(name), claims.get("credential")
        if user is None or not hmac.compare_digest(ascii(credential), ascii(self._credential_of(user))):
            if revision < self._auth_store.revision:
                raise EtcdRequestError(EtcdError.AUTH_REVISION_OLD)
            if credential is not None:
                if revision > self._auth_store.revision:
                    raise AuthRevisionAhead
                return None  # A restore has taken the revision back.
        return TokenClaims(name, int(revision), int(expires_s * 1_000) - wall_ms)


def _is_number(value: object) -> TypeGuard[float]:
    return isinstance(value, int | float)
