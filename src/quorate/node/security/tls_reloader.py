"""Loads the TLS certificates, keys and shared secret of a node, and reloads the TLS files when they change."""

from __future__ import annotations

import contextlib
import enum
import hashlib
import logging
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorate.common.security.certificate_identity import CertificateIdentity
from quorate.net.tls.contexts import EncryptedKeyError, peer_client_context, server_context
from quorate.net.tls.credentials import TlsCredentials
from quorate.node.config.config import NodeConfig
from quorate.node.config.security import TlsConfig, is_loopback
from quorate.services.registry import SERVICES

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_log = logging.getLogger(__name__)

MIN_SECRET_BYTES: Final = 32


class ClientCertPolicy(enum.Enum):
    """Whether a TLS listener serves clients, administrators or peers, which decides the certificates it requires."""

    CLIENTS = "clients"
    """Service clients, which need a certificate only if `client_ca` is set."""
    ADMINS = "admins"
    """Operators and observers, who may present a token instead of a certificate signed by `ca`."""
    NODES = "nodes"
    """Peer nodes, which need a certificate signed by `ca`."""


def load_tls_files(config: NodeConfig, listener: str) -> TlsFiles | None:
    """Load a listener's files, or return None if it uses plaintext. Raises OSError, naming the unusable setting."""
    tls = config.tls_for(listener)
    if tls is None:
        return None
    if listener == "peer":
        identity = CertificateIdentity(config.cluster, "node", str(config.node))
        return TlsFiles(
            listener, tls, ClientCertPolicy.NODES, allows_plaintext="peer" in config.insecure, identity=identity
        )
    # Loopback traffic cannot be intercepted, and admin callers must authenticate anyway, so plaintext is allowed.
    is_local_admin = listener == "admin" and is_loopback(config.listen.admin.host)
    return TlsFiles(
        listener,
        tls,
        ClientCertPolicy.ADMINS if listener == "admin" else ClientCertPolicy.CLIENTS,
        allows_plaintext=is_local_admin or listener in config.insecure,
        protocols=SERVICES[listener].alpn if listener in SERVICES else (),
    )


def read_secret(config: NodeConfig) -> bytes | None:
    """Return the cluster's shared secret, or None if none is configured. Raises OSError, naming the setting."""
    path = config.secret_file
    if path is None:
        return None
    try:
        secret = path.read_bytes().strip()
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
        allows_plaintext: bool = False,
        protocols: tuple[str, ...] = (),
        identity: CertificateIdentity | None = None,
    ) -> None:
        """Load the files. If `identity` is given, the certificate must be issued to it.

        Raises OSError, naming the setting, if a file is unusable.
        """
        self.listener = listener
        self._tls = tls
        self._policy = policy
        self._protocols = protocols
        self._identity = identity
        self._file_stats = self._stat_files()
        context, is_trusted, self.client_context = self._load_contexts()
        """`client_context` is for this node's outgoing peer connections."""
        self.expiry_s, *self.intermediate_expiries_s = _read_expiries("cert", tls.cert)
        """When the certificate and the rest of its chain expire, in Unix seconds."""
        self.ca_expiries_s = _read_expiries("ca", self._ca_path)
        self.credentials = TlsCredentials(context, allows_plaintext=allows_plaintext, is_trusted=is_trusted)
        self.trusted_cas = _fingerprints(context)
        """SHA-256 fingerprints of the CAs whose certificates the listener accepts."""

    @property
    def _ca_path(self) -> Path | None:
        return self._tls.client_ca if self._policy is ClientCertPolicy.CLIENTS else self._tls.ca

    def refresh(self, *, force: bool = False) -> str:
        """Reload the files if they have changed or `force` is set.

        If they are unusable, keep the old ones, and log and return the error. Otherwise return an empty string.
        """
        file_stats = self._stat_files()
        if file_stats == self._file_stats and not force:
            return ""
        self._file_stats = file_stats
        try:
            context, is_trusted, client_context = self._load_contexts()
            ca_expiries_s = _read_expiries("ca", self._ca_path)
            self.expiry_s, *self.intermediate_expiries_s = _read_expiries("cert", self._tls.cert)
        except OSError as error:
            _log.error(
                "cannot reload the certificates of listen.%s, keeping the previous ones: %s", self.listener, error
            )
            return f"listen.{self.listener}: {error}"
        self.client_context = client_context
        self.ca_expiries_s = ca_expiries_s
        self.trusted_cas = _fingerprints(context)
        self.credentials.update(context, is_trusted)
        _log.info("reloaded the certificates of listen.%s", self.listener)
        return ""

    def _stat_files(self) -> list[tuple[int, int, int] | None]:
        return stat_files([self._tls.cert, self._tls.key, self._ca_path])

    def _load_contexts(self) -> tuple[ssl.SSLContext, Callable[[bytes], bool], ssl.SSLContext | None]:
        """Return the server context, the trust check and, for the peer listener, the client context. Raises OSError."""
        tls, ca_path = self._tls, self._ca_path
        ca_key = "client_ca" if self._policy is ClientCertPolicy.CLIENTS else "ca"
        for name, path in (("cert", tls.cert), ("key", tls.key), (ca_key, ca_path)):
            try:
                if path is not None:
                    path.read_bytes()
            except OSError as error:
                raise OSError(f"tls.{name}: {path} cannot be read: {error.strerror}") from error
        verify_mode = ssl.CERT_OPTIONAL if self._policy is ClientCertPolicy.ADMINS else ssl.CERT_REQUIRED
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
        try:
            if self._identity is not None:
                _check_identity(tls.cert, self._identity)
            return context, _create_trust_check(ca_path, tls.cert), client_context
        except ValueError as error:  # OpenSSL accepts some certificates that `cryptography` rejects
            raise OSError(f"tls.{ca_key}: {ca_path} contains no readable certificate: {error}") from error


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


def _fingerprints(context: ssl.SSLContext) -> list[str]:
    return sorted(hashlib.sha256(der).hexdigest() for der in context.get_ca_certs(binary_form=True))


def _check_identity(path: Path, identity: CertificateIdentity) -> None:
    """Raise OSError unless the certificate is issued to `identity`, because the other nodes would reject it."""
    from quorate.common.security.ca import identity_of  # slow to import, and most nodes do not use TLS

    actual = identity_of(_load_certificate(path))
    if actual != identity:
        raise OSError(
            f"tls.cert: {path} is issued to {'no cluster identity' if actual is None else actual.uri}, but the other "
            f"nodes require the URI {identity.uri} among its subject alternative names: create such a certificate "
            f"with `quorate certs node {identity.name} HOST`"
        )


def _read_expiries(key: str, path: Path | None) -> list[float]:
    """Return when each certificate in the file of `tls.KEY` expires, in Unix seconds. Raises OSError."""
    from quorate.common.security.ca import (  # slow to import, and most nodes do not use TLS
        CertificateError,
        read_expiries,
    )

    try:
        return [] if path is None else read_expiries(path)
    except CertificateError as error:
        raise OSError(f"tls.{key}: {error}") from error


def _load_certificate(path: Path) -> Certificate:
    """Load a certificate. Raises OSError if it cannot be parsed, even if OpenSSL accepts it."""
    from quorate.common.security.ca import (  # slow to import, and most nodes do not use TLS
        CertificateError,
        load_certificate,
    )

    try:
        return load_certificate(path)
    except CertificateError as error:
        raise OSError(f"tls.cert: {error}") from error


def check_file_permissions(setting: str, path: Path) -> None:
    """Raise OSError if a file that holds a secret is accessible to all users of this machine."""
    if path.stat().st_mode & 0o007:
        raise OSError(f"{setting}: {path} is accessible to every user of this machine: run chmod 600 {path}")


def _create_trust_check(ca_path: Path | None, cert_path: Path) -> Callable[[bytes], bool]:
    """Return a function that checks whether a DER certificate is directly signed by a trusted CA.

    These are the CAs in `ca_path`, and the intermediate CAs in this node's own chain that lead to one of them. A
    certificate of any other intermediate CA fails this check. Its client is disconnected, reconnects, and is fully
    verified in the new handshake.
    """
    if ca_path is None:
        return lambda _: True
    from cryptography import x509  # slow to import, and most nodes do not use TLS
    from cryptography.exceptions import InvalidSignature

    ca_certificates = x509.load_pem_x509_certificates(ca_path.read_bytes())

    def has_trusted_issuer(certificate: Certificate) -> bool:
        for ca_certificate in ca_certificates:
            try:
                certificate.verify_directly_issued_by(ca_certificate)
            except (ValueError, TypeError, InvalidSignature):
                continue
            return True
        return False

    with contextlib.suppress(ValueError):  # `_read_expiries` reports it, and names the right setting.
        for intermediate in reversed(x509.load_pem_x509_certificates(cert_path.read_bytes())[1:]):
            if has_trusted_issuer(intermediate):
                ca_certificates.append(intermediate)
    return lambda der: has_trusted_issuer(x509.load_der_x509_certificate(der))
