"""Loads the TLS certificates, keys and shared secret of a node, and reloads the TLS files when they change.

Files that would break connections are refused: a node does not start with them, and a running node keeps its previous
ones. On Kubernetes all nodes share one Secret, so a bad update would otherwise stop all of them together.
"""

from __future__ import annotations

import enum
import hashlib
import logging
import ssl
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorate.common.security.certificate_identity import CertificateIdentity
from quorate.common.security.required_credentials import certificate_on
from quorate.common.user_files import read_bytes
from quorate.net.tls.contexts import EncryptedKeyError, check_handshake, peer_client_context, server_context
from quorate.net.tls.credentials import TlsCredentials
from quorate.node.config.config import NodeConfig
from quorate.node.config.security import TlsConfig
from quorate.services.registry import SERVICES

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_log = logging.getLogger(__name__)

MIN_SECRET_BYTES: Final = 32
_DATE_ADVICE: Final = "install a valid certificate, or correct this machine's clock"


class ClientCertPolicy(enum.Enum):
    """Whether a TLS listener serves clients, administrators or peers, which decides the certificates it requires."""

    CLIENTS = "clients"
    """Service clients, which need a certificate only if `client_ca` is set."""
    ADMINS = "admins"
    """Operators and observers, who may present a token instead of a certificate signed by `ca`."""
    NODES = "nodes"
    """Peer nodes, which need a certificate signed by `ca`."""


@dataclass(frozen=True, slots=True)
class NodeRequirements:
    """The conditions under which the other nodes accept a certificate."""

    identity: CertificateIdentity
    ca: Path
    is_data_node: bool
    """Whether a data node's certificate with the same ID is enough."""


@dataclass(frozen=True, slots=True)
class Certificates:
    """The certificates in one version of a listener's TLS files."""

    chain: list[Certificate]
    """The listener's own certificate, and those that follow it in its file."""
    issuers: list[Certificate]
    """The CAs on which the own certificate depends, as far as the node has their certificates."""
    authorities: list[Certificate]
    """The CAs whose certificates the listener accepts."""


def load_tls_files(config: NodeConfig, listener: str) -> TlsFiles | None:
    """Load a listener's files, or return None if it uses plaintext. Raises OSError, naming the unusable setting."""
    tls = config.tls_for(listener)
    if tls is None:
        return None
    # The peer listener's checks apply to all listeners that share its certificate. Otherwise they would accept a
    # certificate from a foreign CA, which only the peer listener can recognize.
    peer_tls, node = config.tls_for("peer"), None
    if peer_tls is not None and peer_tls.ca is not None and peer_tls.cert == tls.cert:
        node = NodeRequirements(
            CertificateIdentity(config.cluster, "node", str(config.node)), peer_tls.ca, config.is_data_node
        )
    if listener == "peer":
        return TlsFiles(listener, tls, ClientCertPolicy.NODES, allows_plaintext="peer" in config.insecure, node=node)
    # Loopback traffic cannot be intercepted, and admin callers must authenticate anyway, so plaintext is allowed.
    is_local_admin = listener == "admin" and config.listen.is_loopback_only("admin")
    return TlsFiles(
        listener,
        tls,
        ClientCertPolicy.ADMINS if listener == "admin" else ClientCertPolicy.CLIENTS,
        is_certificate_optional=certificate_on(listener) in config.optional_credentials,
        allows_plaintext=is_local_admin or listener in config.insecure,
        protocols=SERVICES[listener].alpn if listener in SERVICES else (),
        node=node,
    )


def read_secret(config: NodeConfig) -> bytes | None:
    """Return the cluster's shared secret, or None if none is configured. Raises OSError, naming the setting."""
    path = config.secret_file
    if path is None:
        return None
    try:
        secret = read_bytes(path).strip()  # A secret may be binary. `SharedSecret` allows for a byte order mark.
    except OSError as error:
        raise OSError(f"secret_file: {path} cannot be read: {error.strerror}") from error
    check_file_permissions("secret_file", path)
    if len(secret) < MIN_SECRET_BYTES:
        raise OSError(
            f"secret_file: {path} has {len(secret)} characters, but needs at least {MIN_SECRET_BYTES} random "
            f"characters: openssl rand -hex 32 > {path}"
        )
    return secret


class TlsFiles:
    """The TLS contexts of one listener, built from PEM files and rebuilt when the files change."""

    def __init__(
        self,
        listener: str,
        tls: TlsConfig,
        policy: ClientCertPolicy,
        *,
        is_certificate_optional: bool = False,
        allows_plaintext: bool = False,
        protocols: tuple[str, ...] = (),
        node: NodeRequirements | None = None,
    ) -> None:
        """Load the files. Raises OSError, naming the setting, if a file is unusable."""
        self.listener = listener
        self._tls = tls
        self._policy = policy
        self._is_certificate_optional = is_certificate_optional or policy is ClientCertPolicy.ADMINS
        self._protocols = protocols
        self._node = node
        self._file_stats = self._stat_files()
        self.loaded = self._read_certificates()
        """The version in force."""
        context, self.client_context = self._load_contexts(self.loaded)
        """`client_context` is for this node's outgoing peer connections."""
        self.credentials = TlsCredentials(
            context,
            allows_plaintext=allows_plaintext,
            # The nodes' certificates usually expire together. Closing their links would stop a working cluster.
            closes_expired=policy is not ClientCertPolicy.NODES,
            is_trusted=_create_trust_check(self.loaded),
        )
        self.error = ""
        """Why the current content of the files is refused, if it is."""
        self._should_retry = False

    @property
    def expiry_s(self) -> float:
        """When the certificate expires, in Unix seconds."""
        return self.loaded.chain[0].not_valid_after_utc.timestamp()

    @property
    def issuer_expiries_s(self) -> tuple[float, ...]:
        return tuple(ca.not_valid_after_utc.timestamp() for ca in self.loaded.issuers)

    @property
    def ca_expiries_s(self) -> tuple[float, ...]:
        return tuple(ca.not_valid_after_utc.timestamp() for ca in self.loaded.authorities)

    @property
    def trusted_cas(self) -> list[str]:
        """SHA-256 fingerprints of the CAs whose certificates the listener accepts."""
        return sorted({hashlib.sha256(_to_der(ca)).hexdigest() for ca in self.loaded.authorities})

    @property
    def _ca_path(self) -> Path | None:
        return self._tls.client_ca if self._policy is ClientCertPolicy.CLIENTS else self._tls.ca

    def refresh(self, *, force: bool = False) -> str:
        """Reload the files if they have changed or `force` is set.

        If they are unusable, keep the old ones, and log and return the error. Otherwise return an empty string.
        """
        file_stats = self._stat_files()
        is_requested = force or file_stats != self._file_stats
        if not is_requested and not self._should_retry and (self.error or self._is_still_valid()):
            return ""
        # A certificate can become valid without a change to its file, so the cheap checks are repeated. Building the
        # contexts blocks the event loop for about 5 ms each, and would only fail again.
        self._file_stats, self._should_retry = file_stats, True
        try:
            loaded = self._read_certificates()
            self.check_not_revoked(loaded)
            self._should_retry = False
            context, client_context = self._load_contexts(loaded)
            if self._stat_files() != file_stats:  # The contexts may not hold the content that was validated.
                raise OSError("[tls]: the files changed while they were being read")
        except OSError as error:
            if is_requested or str(error) != self.error:
                _log.error(
                    "cannot reload the certificates of listen.%s, keeping the previous ones: %s", self.listener, error
                )
            self.error = str(error)
            return f"listen.{self.listener}: {error}"
        self.loaded, self.client_context, self.error = loaded, client_context, ""
        self.credentials.update(context, _create_trust_check(loaded))
        _log.info("reloaded the certificates of listen.%s", self.listener)
        return ""

    def check_not_revoked(self, loaded: Certificates) -> None:
        """Raise OSError if the revocation list in force has this version's certificate."""
        if (reason := self.credentials.revocation_reason(_to_der(loaded.chain[0]))) is not None:
            raise OSError(f"tls.cert: {self._tls.cert} cannot be used, because {reason}: issue a new one")

    def _is_still_valid(self) -> bool:
        last_ca_s = max(self.ca_expiries_s, default=self.expiry_s)
        is_revoked = self.credentials.revocation_reason(_to_der(self.loaded.chain[0])) is not None
        return not is_revoked and time.time() <= min(self.expiry_s, last_ca_s, *self.issuer_expiries_s)

    def _stat_files(self) -> list[tuple[int, int, int] | None]:
        return stat_files([self._tls.cert, self._tls.key, self._ca_path, self._node.ca if self._node else None])

    def _read_certificates(self) -> Certificates:
        """Read the certificates, and check their dates and their purpose. Raises OSError."""
        from quorate.common.security.validity import find_issuers  # slow to import, and most nodes do not use TLS

        tls, ca_path, node = self._tls, self._ca_path, self._node
        ca_key = "client_ca" if self._policy is ClientCertPolicy.CLIENTS else "ca"
        for name, path in (("cert", tls.cert), ("key", tls.key), (ca_key, ca_path), ("ca", node.ca if node else None)):
            try:
                if path is not None:
                    read_bytes(path)
            except OSError as error:
                raise OSError(f"tls.{name}: {path} cannot be read: {error.strerror}") from error
        chain = _parse_file("cert", tls.cert)
        authorities = [] if ca_path is None else _read_authorities(ca_key, ca_path)
        issuers = find_issuers(chain, authorities if node is None else _read_authorities("ca", node.ca))
        _check_server_certificate(tls.cert, chain[0], issuers)
        return Certificates(chain, issuers, authorities)

    def _load_contexts(self, loaded: Certificates) -> tuple[ssl.SSLContext, ssl.SSLContext | None]:
        """Return the server context and, for the peer listener, the client context. Raises OSError."""
        tls, ca_path = self._tls, self._ca_path
        verify_mode = ssl.CERT_OPTIONAL if self._is_certificate_optional else ssl.CERT_REQUIRED
        try:
            context = server_context(tls.cert, tls.key, ca_path, verify_mode=verify_mode, protocols=self._protocols)
            is_node = self._policy is ClientCertPolicy.NODES and ca_path is not None
            client_context = (
                peer_client_context(tls.cert, tls.key, ca_path) if is_node and ca_path is not None else None
            )
        except EncryptedKeyError as error:
            raise OSError(
                f"tls.key: {error}, but passphrases are not supported: store the key unencrypted in a file that only "
                f"this node's user can read (openssl pkey -in {tls.key} -out FILE)"
            ) from error
        except ssl.SSLError as error:
            raise OSError(
                f"[tls]: {error.reason or error}; the files must be in PEM format, and the key must match the "
                "certificate"
            ) from error
        check_file_permissions("tls.key", tls.key)
        if self._node is not None:
            _check_node_certificate(tls, loaded.chain[0], self._node)
        return context, client_context


def stat_files(paths: Iterable[Path | None]) -> list[tuple[int, int, int] | None]:
    """Return the inode, change time and size of each file. The change time also reveals corrected permissions."""
    stats: list[tuple[int, int, int] | None] = []
    for path in paths:
        try:
            stat = path.stat() if path is not None else None
        except OSError:
            stat = None
        stats.append((stat.st_ino, stat.st_ctime_ns, stat.st_size) if stat is not None else None)
    return stats


def _to_der(certificate: Certificate) -> bytes:
    from cryptography.hazmat.primitives.serialization import Encoding

    return certificate.public_bytes(Encoding.DER)


def _parse_file(key: str, path: Path) -> list[Certificate]:
    """Parse the file of `tls.KEY`. Raises OSError if that fails, even if OpenSSL accepts the file."""
    from cryptography import x509

    content = read_bytes(path)
    if b"-----BEGIN " not in content:
        raise OSError(f"[tls]: the files must be in PEM format, but that of tls.{key} is not: {path}")
    try:
        return x509.load_pem_x509_certificates(content)
    except (ValueError, x509.InvalidVersion) as error:
        problem = "does not contain a certificate" if key == "cert" else "contains no readable certificate"
        raise OSError(f"tls.{key}: {path} {problem}: {error}") from error


def _read_authorities(key: str, path: Path) -> list[Certificate]:
    """Parse a file of CAs. Raises OSError unless one is valid now. The others may belong to a rotation."""
    from quorate.common.security.validity import date_problem

    authorities = _parse_file(key, path)
    if all(map(date_problem, authorities)):
        newest = max(authorities, key=lambda ca: ca.not_valid_after_utc)
        raise OSError(f"tls.{key}: the CA in {path} {date_problem(newest)}: {_DATE_ADVICE}")
    return authorities


def _check_server_certificate(path: Path, certificate: Certificate, issuers: list[Certificate]) -> None:
    """Raise OSError if clients would reject the certificate, whichever CAs they trust."""
    from cryptography import x509

    from quorate.common.security.validity import allows_server_use, date_problem

    if problem := date_problem(certificate):
        raise OSError(f"tls.cert: {path} {problem}: {_DATE_ADVICE}")
    try:
        for ca in issuers:
            if problem := date_problem(ca):
                name = ca.subject.rfc4514_string()
                raise OSError(f"tls.cert: {path} depends on the CA {name}, which {problem}: {_DATE_ADVICE}")
        if not allows_server_use(certificate):
            raise OSError(f"tls.cert: {path} is not for servers: use a certificate from `quorate certs node`")
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise OSError(f"tls.cert: {path} is malformed: {error}") from error


def _check_node_certificate(tls: TlsConfig, certificate: Certificate, node: NodeRequirements) -> None:
    """Raise OSError if another node with the same CAs would reject the certificate."""
    from quorate.common.security.ca import identity_of

    actual, identity = identity_of(certificate), node.identity
    if node.is_data_node and actual != identity:
        identity = CertificateIdentity(identity.cluster, "data-node", identity.name)
    if actual != identity:
        raise OSError(
            f"tls.cert: {tls.cert} is issued to {'no cluster identity' if actual is None else actual.uri}, but the "
            f"other nodes require the URI {identity.uri} among its subject alternative names: create such a "
            f"certificate with `quorate certs {identity.kind} {identity.name} HOST`"
        )
    digests = tuple(hashlib.sha256(read_bytes(path)).digest() for path in (tls.cert, tls.key, node.ca))
    if problem := _handshake_problem(tls.cert, tls.key, node.ca, digests):
        raise OSError(
            f"tls.cert: nodes that trust {node.ca} would reject {tls.cert} ({problem}): it must be issued by a CA in "
            "tls.ca, be followed by its intermediate CAs, and allow both server and client authentication"
        )


@lru_cache(maxsize=1)
def _handshake_problem(cert: Path, key: Path, ca: Path, digests: tuple[bytes, ...]) -> str:
    """Return why two nodes with these files could not connect, or an empty string.

    All listeners usually have the same files, so the result is reused while the files have these `digests`.
    """
    try:
        check_handshake(server_context(cert, key, ca), peer_client_context(cert, key, ca))
    except ssl.SSLError as error:
        return str(getattr(error, "verify_message", None) or error.reason)
    return ""


def check_file_permissions(setting: str, path: Path) -> None:
    """Raise OSError if a file that holds a secret is accessible to all users of this machine."""
    if path.stat().st_mode & 0o007:
        raise OSError(f"{setting}: {path} is accessible to every user of this machine: run chmod 600 {path}")


def _create_trust_check(loaded: Certificates) -> Callable[[bytes], bool]:
    """Return a function that checks whether a DER certificate is directly signed by a trusted CA.

    These are the listener's CAs, and the intermediate CAs in this node's own chain that lead to one of them. A
    certificate of any other intermediate CA fails this check. Its client is disconnected, reconnects, and is fully
    verified in the new handshake.
    """
    if not loaded.authorities:
        return lambda _: True
    from cryptography import x509

    from quorate.common.security.validity import is_issued_by

    trusted = [*loaded.authorities]

    def has_trusted_issuer(certificate: Certificate) -> bool:
        return any(is_issued_by(certificate, ca) for ca in trusted)

    for intermediate in filter(has_trusted_issuer, reversed(loaded.chain[1:])):
        trusted.insert(0, intermediate)  # It may be the issuer of the next one.
    return lambda der: has_trusted_issuer(x509.load_der_x509_certificate(der))
