"""Turns the credentials of ZooKeeper clients into identities, according to one node's settings.

Identities belong to a connection, not to its session, so a client authenticates again after it reconnects. A connection
only ever gains identities:

- `ip` is its address, and `x509` is the subject of its verified TLS certificate. It has both from the start.
- `digest` is a user name with a hash of the password. Every password is accepted, because a wrong one merely gives an
  identity that no ACL names.
- `sasl` is a user who has proved the password in `zookeeper.sasl_users_file`. The connection is closed when that
  user or password leaves the file.
- `super` is added to an identity that the settings name as a superuser.

Source: `ZooKeeperServer.processPacket` and the authentication providers of ZooKeeper 3.8.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import ipaddress
from collections.abc import Callable
from typing import Final

from quorate.common.runtime.random_source import RandomSource
from quorate.common.security.principal import ANONYMOUS, AuthMethod, Principal, Transport, principal_of
from quorate.common.security.required_credentials import ZOOKEEPER_LOGIN, RequiredCredentials
from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteError, JuteReader, pack_buffer
from quorate.net.wire.zookeeper.protocol import AuthPacket, Op
from quorate.services.zookeeper.auth import digest_md5
from quorate.services.zookeeper.auth.subject_name import format_subject
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.store.permissions import MAX_IDENTITIES_BYTES, NO_IDENTITIES, SUPERUSER

AUTHENTICATION_OPS: Final = frozenset((int(Op.AUTH), int(Op.SASL)))
MAX_IDENTITIES: Final = 32
"""Limits the identities that a client can add to one connection."""
LOGIN_CHECK_INTERVAL_MS: Final = 1_000
_NONCE_BYTES: Final = 24


class AuthenticationError(Exception):
    """Raised when a client's credentials are rejected. The message contains no secret, and `code` is the reply."""

    def __init__(self, reason: str, code: ErrorCode = ErrorCode.AUTH_FAILED) -> None:
        super().__init__(reason)
        self.code = code


class AuthPolicy:
    """The superusers, SASL users and required schemes that apply to all ZooKeeper connections of a node."""

    def __init__(
        self,
        settings: ZooKeeperConfig,
        find_password: Callable[[str], str | None] | None,
        random: RandomSource,
        credentials: RequiredCredentials | None = None,
    ) -> None:
        self.credentials: Final = credentials or RequiredCredentials()
        self.required_schemes: Final = frozenset(scheme.encode() for scheme in settings.require_authentication)
        self.find_password: Final = find_password or (lambda user: None)
        self._super_digest = settings.super_digest.encode()
        self._superusers = frozenset(name.encode() for name in settings.superusers)
        self._random = random
        self.has_users: Final = find_password is not None or bool(settings.super_digest)
        """Whether a client can prove with a request that it is a known user."""
        self.logins: Final[dict[tuple[str, str | None], None]] = {}
        """Each pair of a SASL user and a password with which a client has logged in."""
        self._next_check_ms = 0

    def take_revoked_logins(self, now_ms: int) -> set[tuple[str, str | None]]:
        """Remove and return the `logins` that are no longer valid. They are checked at most once per interval."""
        if now_ms < self._next_check_ms:
            return set()
        self._next_check_ms = now_ms + LOGIN_CHECK_INTERVAL_MS
        revoked = {(user, password) for user, password in self.logins if self.find_password(user) != password}
        for login in revoked:
            del self.logins[login]
        return revoked

    def is_superuser(self, scheme: bytes, name: bytes) -> bool:
        if scheme == b"digest":
            return hmac.compare_digest(name, self._super_digest)
        return b"%s:%s" % (scheme, name) in self._superusers

    def create_nonce(self) -> bytes:
        return base64.b64encode(self._random.randrange(0, 1 << 8 * _NONCE_BYTES).to_bytes(_NONCE_BYTES, "big"))


class Authenticator:
    """Collects the identities of one ZooKeeper connection, and holds the state of its SASL exchange."""

    __slots__ = ("_added_count", "_nonce", "_policy", "identities", "is_admitted", "principal", "sasl_login")

    def __init__(self, policy: AuthPolicy) -> None:
        self._policy = policy
        self._added_count = 0
        self._nonce: bytes | None = None
        """The nonce of the SASL challenge that awaits its response."""
        self.identities = NO_IDENTITIES
        self.principal = ANONYMOUS
        """The user that the audit log names: the SASL user, otherwise the certificate's, otherwise a digest user."""
        self.sasl_login: tuple[str, str | None] | None = None
        """The connection's entry in `AuthPolicy.logins`."""
        self.is_admitted = not policy.required_schemes or ZOOKEEPER_LOGIN in policy.credentials.waived
        """Whether the connection satisfies `zookeeper.require_authentication`."""

    def trust_as_operator(self) -> None:
        """Give full access to an in-process connection, whose caller the admin API has already authorized."""
        self.identities, self.is_admitted = SUPERUSER, True

    def identify(self, transport: Transport) -> None:
        """Add the identities that need no request. Raise `AuthenticationError` if the certificate is unusable."""
        self.principal = principal_of(transport)
        if (address := _format_address(transport.get_extra_info("peername"))) is not None:
            self._add(b"ip", address.encode())
        # `principal_of` reports only a certificate that the TLS handshake has verified.
        if self.principal.auth_method is AuthMethod.CERTIFICATE:
            try:
                subject = format_subject(transport.get_extra_info("ssl_object").getpeercert(binary_form=True))
            except ValueError as error:
                raise AuthenticationError(f"the subject of the certificate cannot be read: {error}") from error
            self._add(b"x509", subject.encode())

    def handle_request(self, op: int, record: bytes) -> bytes:
        """Handle one of `AUTHENTICATION_OPS`, and return the reply body. Raise `AuthenticationError` if it fails."""
        reader = JuteReader(record)
        try:
            if op == Op.SASL:
                return pack_buffer(self._continue_sasl(reader.buffer("token") or b""))
            packet = AuthPacket.decode(reader)
        except JuteError as error:
            raise AuthenticationError(str(error)) from error
        self._add_credentials(packet.scheme, packet.auth)
        return b""

    def _add_credentials(self, scheme: bytes, credentials: bytes | None) -> None:
        """Handle an auth packet (`addauth`). Raise `AuthenticationError` if it is rejected."""
        if scheme == b"digest" and credentials is not None:
            self._add_digest(credentials)
        elif scheme != b"ip" and not (scheme == b"x509" and self._has_scheme(b"x509")):
            # For `ip` and `x509`, the request only confirms an identity that the connection has from the start.
            raise AuthenticationError("the scheme is not supported in an auth packet, or its credentials are missing")

    def _add_digest(self, credentials: bytes) -> None:
        if len(credentials) > MAX_IDENTITIES_BYTES:
            raise AuthenticationError(f"the credentials are longer than {MAX_IDENTITIES_BYTES} bytes")
        # ZooKeeper hashes the credentials as a string, in which invalid UTF-8 has been replaced.
        credentials = credentials.decode("utf-8", "replace").encode()
        user, colon, _ = credentials.partition(b":")
        digest = user + b":" + base64.b64encode(hashlib.sha1(credentials).digest())
        is_new = (b"digest", digest) not in self.identities.pairs
        if is_new and self._added_count >= MAX_IDENTITIES:
            raise AuthenticationError(f"the connection already has {MAX_IDENTITIES} digest identities")
        self._added_count += is_new
        self._add(b"digest", digest)
        is_verified = self._policy.is_superuser(b"digest", digest)
        replaceable = (AuthMethod.NONE, AuthMethod.DIGEST) if is_verified else (AuthMethod.NONE,)
        # Without a colon, the user name is the whole secret and must not reach the audit log.
        if colon and self.principal.auth_method in replaceable:
            self.principal = Principal(user.decode(), AuthMethod.PASSWORD if is_verified else AuthMethod.DIGEST)

    def _continue_sasl(self, token: bytes) -> bytes:
        """Return the reply to the client's next SASL token. Raise `AuthenticationError` if the exchange fails."""
        nonce, self._nonce = self._nonce, None
        try:
            if nonce is None:
                # A client may try to resume an earlier exchange, and then gets a new challenge (RFC 2831, 2.2.2).
                if (token and b"digest-uri" not in token) or self._has_scheme(b"sasl"):
                    raise digest_md5.SaslError("only one exchange, with the mechanism DIGEST-MD5, is supported")
                self._nonce = self._policy.create_nonce()
                return digest_md5.make_challenge(self._nonce)
            user, server_proof = digest_md5.verify_response(token, nonce, self._policy.find_password)
        except digest_md5.SaslError as error:
            is_required = b"sasl" in self._policy.required_schemes
            code = ErrorCode.SESSION_CLOSED_REQUIRE_SASL_AUTH if is_required else ErrorCode.AUTH_FAILED
            raise AuthenticationError(f"SASL: {error}", code) from None
        self._add(b"sasl", user.encode())
        self.principal = Principal(user, AuthMethod.PASSWORD)
        self.sasl_login = user, self._policy.find_password(user)
        self._policy.logins[self.sasl_login] = None
        return server_proof

    def _has_scheme(self, scheme: bytes) -> bool:
        return any(pair[0] == scheme for pair in self.identities.pairs)

    def _add(self, scheme: bytes, name: bytes) -> None:
        identities = self.identities
        if self._policy.is_superuser(scheme, name):
            identities = identities.with_identity(*SUPERUSER.pairs[0])
        identities = identities.with_identity(scheme, name)
        if len(identities.encoded) > MAX_IDENTITIES_BYTES:
            raise AuthenticationError(f"the identities of the connection exceed {MAX_IDENTITIES_BYTES} bytes")
        self.identities = identities
        self.is_admitted |= scheme in self._policy.required_schemes


def _format_address(peer: object) -> str | None:
    """Return the IP address in a socket address as Java writes it, or None if there is none."""
    try:
        address = ipaddress.ip_address(peer[0] if isinstance(peer, tuple) and peer else "")
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv4Address):
        return str(address)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return ":".join([f"{int(address) >> shift & 0xFFFF:x}" for shift in range(112, -1, -16)])
