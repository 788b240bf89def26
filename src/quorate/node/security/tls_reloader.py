"""The PEM files of `[tls]`, as listeners use them.  They are read again when they change."""

from __future__ import annotations

import enum
import hashlib
import logging
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from quorate.net.grpc.alpn import PROTOCOLS
from quorate.net.tls.contexts import EncryptedKey, node_context, server_context
from quorate.net.tls.credentials import Credentials
from quorate.node.config.config import NodeConfig
from quorate.node.config.security import TlsConfig, is_loopback
from quorate.security.certificate_identity import Holder

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_log = logging.getLogger(__name__)

LEAST_SECRET_BYTES: Final = 32


class Visitors(enum.Enum):
    """Who comes to a listener."""

    CLIENTS = "clients"
    """They need a certificate where `client_ca` says whose."""
    PEOPLE = "people"
    """Operators and observers, who may have a token instead of a certificate from `ca`."""
    NODES = "nodes"
    """They need a certificate from `ca`."""


def open_tls(config: NodeConfig) -> dict[str, TlsFiles]:
    """Listener -> its files, of those that speak TLS.  Raises OSError that names the setting."""
    visitors = {**dict.fromkeys(config.services, Visitors.CLIENTS), "peer": Visitors.NODES, "admin": Visitors.PEOPLE}
    opened = {}
    for listener, who in visitors.items():
        tls = config.tls_at(listener)
        if tls is not None:
            # On this machine nobody listens in, and whoever asks the admin listener has to say who he is anyway.
            at_home = listener == "admin" and is_loopback(config.listen.admin.host)
            protocols = PROTOCOLS if listener == "etcd" else ()
            takes_clear = at_home or listener in config.insecure
            holder = Holder(config.cluster, "node", str(config.node)) if who is Visitors.NODES else None
            opened[listener] = TlsFiles(listener, tls, who, takes_clear=takes_clear, protocols=protocols, holder=holder)
    return opened


def read_secret(config: NodeConfig) -> bytes | None:
    """What all nodes of the cluster know, if they have such a thing.  Raises OSError that names the setting."""
    path = config.secret_file
    if path is None:
        return None
    try:
        secret = path.read_bytes().strip()
    except OSError as error:
        raise OSError(f"secret_file: {path} cannot be read: {error.strerror}") from error
    refuse_readable("secret_file", path)
    if len(secret) < LEAST_SECRET_BYTES:
        raise OSError(
            f"secret_file: {path} has {len(secret)} characters, and needs at least {LEAST_SECRET_BYTES} that nobody "
            f"can guess: openssl rand -hex 32 > {path}"
        )
    return secret


class TlsFiles:
    """Those of one listener."""

    def __init__(
        self,
        listener: str,
        tls: TlsConfig,
        visitors: Visitors,
        *,
        takes_clear: bool = False,
        protocols: tuple[str, ...] = (),
        holder: Holder | None = None,
    ) -> None:
        """`holder`: whom the certificate must be for, if it matters.  Raises OSError that names the setting."""
        self.listener = listener
        self._tls = tls
        self._visitors = visitors
        self._protocols = protocols
        self._holder = holder
        self._seen = self._look()
        context, trusts, self.dialling = self._read()
        """`dialling`: for a node's own connections to others."""
        self.end_s = _end_of(tls.cert)
        """When the certificate ends, in Unix time."""
        self.credentials = Credentials(context, takes_clear=takes_clear, trusts=trusts)
        self.trusted_cas = _fingerprints(context)
        """SHA-256 fingerprints of the CAs whose certificates the listener accepts."""

    @property
    def _authority(self) -> Path | None:
        return self._tls.client_ca if self._visitors is Visitors.CLIENTS else self._tls.ca

    def refresh(self, *, always: bool = False) -> None:
        """Use what the files say now, if they have changed.  What cannot be used is logged, and changes nothing."""
        seen = self._look()
        if seen == self._seen and not always:
            return
        self._seen = seen
        try:
            context, trusts, dialling = self._read()
            self.end_s = _end_of(self._tls.cert)
        except OSError as error:
            _log.error("the new certificates of listen.%s are not used: %s", self.listener, error)
            return
        self.dialling = dialling
        self.trusted_cas = _fingerprints(context)
        self.credentials.change(context, trusts)
        _log.info("listen.%s uses the certificates of its files as they are now", self.listener)

    def _look(self) -> list[tuple[int, int, int] | None]:
        """What changes when a file does."""
        found: list[tuple[int, int, int] | None] = []
        for path in (self._tls.cert, self._tls.key, self._authority):
            try:
                stat = path.stat() if path is not None else None
            except OSError:
                stat = None
            found.append((stat.st_ino, stat.st_mtime_ns, stat.st_size) if stat is not None else None)
        return found

    def _read(self) -> tuple[ssl.SSLContext, Callable[[bytes], bool], ssl.SSLContext | None]:
        """Raises OSError."""
        tls, authority = self._tls, self._authority
        ca = "client_ca" if self._visitors is Visitors.CLIENTS else "ca"
        for name, path in (("cert", tls.cert), ("key", tls.key), (ca, authority)):
            try:
                if path is not None:
                    path.read_bytes()
            except OSError as error:
                raise OSError(f"tls.{name}: {path} cannot be read: {error.strerror}") from error
        asks = ssl.CERT_OPTIONAL if self._visitors is Visitors.PEOPLE else ssl.CERT_REQUIRED
        try:
            context = server_context(tls.cert, tls.key, authority, asks=asks, protocols=self._protocols)
            is_node = self._visitors is Visitors.NODES and authority is not None
            dialling = node_context(tls.cert, tls.key, authority) if is_node and authority is not None else None
        except EncryptedKey as error:
            raise OSError(
                f"tls.key: {error}, and nobody is asked for a passphrase: keep the key in the clear where only this "
                f"node's user can read it (openssl pkey -in {tls.key} -out FILE)"
            ) from error
        except ssl.SSLError as error:
            raise OSError(
                f"[tls]: {error.reason or error}; expected are PEM files, and a key that fits cert"
            ) from error
        refuse_readable("tls.key", tls.key)
        try:
            if self._holder is not None:
                _check_holder(tls.cert, self._holder)
            return context, _trust_in(authority), dialling
        except ValueError as error:  # OpenSSL takes more for a certificate
            raise OSError(f"tls.{ca}: {authority} holds no certificate that can be read: {error}") from error


def _fingerprints(context: ssl.SSLContext) -> list[str]:
    return sorted(hashlib.sha256(der).hexdigest() for der in context.get_ca_certs(binary_form=True))


def _check_holder(path: Path, holder: Holder) -> None:
    """The other nodes would refuse another one's certificate.  Raises OSError."""
    from quorate.security.ca import holder_of  # takes a node's time, and most have no TLS

    found = holder_of(_load(path))
    if found != holder:
        raise OSError(
            f"tls.cert: {path} is for {'nobody of a cluster' if found is None else found.uri}. The other nodes know "
            f"this one by the URI {holder.uri} among the certificate's names: `quorate certs node {holder.name} HOST` "
            "makes such a certificate"
        )


def _end_of(path: Path) -> float:
    """Raises OSError."""
    return _load(path).not_valid_after_utc.timestamp()


def _load(path: Path) -> Certificate:
    """Raises OSError, also for what OpenSSL takes for a certificate, and others do not."""
    from quorate.security.ca import CertificateError, load  # takes a node's time, and most have no TLS

    try:
        return load(path)
    except CertificateError as error:
        raise OSError(f"tls.cert: {error}") from error


def refuse_readable(setting: str, path: Path) -> None:
    """Raises OSError where every user of this machine can read a secret."""
    if path.stat().st_mode & 0o007:
        raise OSError(f"{setting}: every user of this machine can read {path}: chmod 600 {path}")


def _trust_in(authority: Path | None) -> Callable[[bytes], bool]:
    """Whether a certificate is signed by one of these.

    One that is signed by way of others is not recognised: its holder is closed, comes again, and is looked at in full.
    """
    if authority is None:
        return lambda _: True
    from cryptography import x509  # takes a node's time, and most have no TLS
    from cryptography.exceptions import InvalidSignature

    authorities = x509.load_pem_x509_certificates(authority.read_bytes())

    def trusts(der: bytes) -> bool:
        certificate = x509.load_der_x509_certificate(der)
        for signer in authorities:
            try:
                certificate.verify_directly_issued_by(signer)
            except (ValueError, TypeError, InvalidSignature):
                continue
            return True
        return False

    return trusts
