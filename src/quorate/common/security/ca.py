"""A certificate authority (CA) that issues a cluster's TLS certificates for nodes, clients and operators.

Each certificate identifies its holder with a URI among its subject alternative names (see
`quorate.common.security.certificate_identity`). A node's certificate also lists its hosts, and is valid as a server
certificate for them. The common name of a client's certificate is the client's name, which etcd uses as the user name.

The CA also signs the revocation list `crl.pem`. A renewal keeps the previous certificate in `replaced/`, because it
stays valid until it expires and may have to be revoked.

Keys use the P-256 curve, which every client supports and with which a handshake takes a tenth of a millisecond.
"""

from __future__ import annotations

import datetime
import ipaddress
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorate.common.docs_links import docs_link
from quorate.common.platforms import IS_POSIX
from quorate.common.security.certificate_identity import CertificateIdentity, IdentityKind
from quorate.common.security.revocation import RevocationList, crl_number, format_serial
from quorate.common.security.validity import is_issued_by
from quorate.common.user_files import read_bytes

if IS_POSIX:
    import fcntl

CA_FILE_STEM: Final = "ca"
"""The CA's files are `ca.pem` and `ca.key`."""
CRL_FILE: Final = "crl.pem"
REPLACED_DIRECTORY: Final = "replaced"
MAX_CLOCK_SKEW: Final = datetime.timedelta(hours=1)
"""Certificates are backdated by this much, because the clocks of other machines may be behind."""

_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}", re.ASCII)
_NODE_KEY_USAGES: Final = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH)


class CertificateError(Exception):
    """A certificate cannot be issued, or a certificate or key file is invalid."""


@dataclass(frozen=True, slots=True)
class CertificateInfo:
    """The path, holder, host names and expiry of one TLS certificate file, for a listing of the CA's directory."""

    path: Path
    identity: CertificateIdentity | None
    """`None` for the CA's own certificate and for certificates that Quorate did not issue."""
    hosts: tuple[str, ...]
    not_after: datetime.datetime
    serial: int


class CertificateAuthority:
    """Issues a cluster's certificates, using the public `ca.pem` and the secret `ca.key` in a directory."""

    def __init__(self, directory: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self.directory = directory
        self.cluster = _common_name(certificate)
        self._certificate = certificate
        self._key = key

    @classmethod
    def create(cls, directory: Path, cluster: str, days: int) -> CertificateAuthority:
        """Create a new CA in `directory` that is valid for `days` days.

        Raises:
            CertificateError: The directory already contains a CA, or the cluster name is invalid.
            OSError: The files could not be written.
        """
        check_name("the cluster name", cluster)
        if _pem_path(directory, CA_FILE_STEM).exists():
            raise CertificateError(
                f"{_pem_path(directory, CA_FILE_STEM)} already exists: a cluster needs only one certificate authority"
            )
        directory.mkdir(
            0o755, parents=True, exist_ok=True
        )  # other users may read the certificates, but must not change them, regardless of the umask
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, cluster)])
        certificate = (
            _new_builder(name, name, key.public_key(), days)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .sign(key, hashes.SHA256())
        )
        _write_key_pair(directory, CA_FILE_STEM, certificate, key)
        authority = cls(directory, certificate, key)
        authority._write_crl([], 1)
        return authority

    @classmethod
    def open(cls, directory: Path) -> CertificateAuthority:
        """Load the CA from `directory`. Raises `CertificateError` or `OSError`."""
        certificate = load_certificate(_pem_path(directory, CA_FILE_STEM))
        path = directory / f"{CA_FILE_STEM}.key"
        try:
            key = serialization.load_pem_private_key(read_bytes(path), None)
        except (ValueError, TypeError) as error:
            raise CertificateError(f"{path} does not contain a readable private key: {error}") from error
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise CertificateError(f"{path} does not match the certificate {_pem_path(directory, CA_FILE_STEM)}")
        return cls(directory, certificate, key)

    def issue(self, kind: IdentityKind, name: str, hosts: Sequence[str], days: int) -> Path:
        """Generate a key and a certificate, replacing any with the same name, and return the certificate's path.

        Args:
            kind: The role of the holder.
            name: The holder's name. For a node, this is its ID.
            hosts: The host names and IP addresses at which a node is reached.
            days: The validity period. The certificate expires no later than the CA's own certificate.

        Raises:
            CertificateError: The name or one of the hosts is invalid.
            OSError: The files could not be written.
        """
        check_name(f"the {kind} name", name)
        identity = CertificateIdentity(self.cluster, kind, name)
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.file_stem if identity.is_node else name)])
        alternative_names = [x509.UniformResourceIdentifier(identity.uri), *map(_parse_host, hosts)]
        issuer = self._certificate
        certificate = (
            _new_builder(subject, issuer.subject, key.public_key(), days, issuer.not_valid_after_utc)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(
                x509.ExtendedKeyUsage(_NODE_KEY_USAGES if identity.is_node else _NODE_KEY_USAGES[:1]), critical=False
            )
            .add_extension(x509.SubjectAlternativeName(alternative_names), critical=False)
            .add_extension(_authority_key_identifier(issuer), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        path = _pem_path(self.directory, identity.file_stem)
        _keep_replaced(path)
        _write_key_pair(self.directory, identity.file_stem, certificate, key)
        return path

    def has_issued(self, certificate: x509.Certificate) -> bool:
        """Return whether this CA signed the certificate."""
        return is_issued_by(certificate, self._certificate)

    def revoke(self, serials: Iterable[int]) -> int:
        """Add serial numbers to `crl.pem`, creating it if necessary, and return its number of entries.

        Raises:
            CertificateError: A serial number is that of the CA itself.
            OSError: The existing list is not this CA's, or the new one could not be written.
        """
        new_serials = set(serials)
        if self._certificate.serial_number in new_serials:
            raise CertificateError(f"the CA cannot revoke itself: rotate it instead ({docs_link('operations/tls.md')})")
        path, now = self.directory / CRL_FILE, datetime.datetime.now(datetime.UTC)
        with (self.directory / f"{CA_FILE_STEM}.key").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # Otherwise one of two concurrent revocations could be lost.
            lists = RevocationList(path, [self._certificate]).lists if path.exists() else []
            entries = {entry.serial_number: entry for crl in lists for entry in crl}
            for serial in sorted(new_serials - entries.keys()):
                entries[serial] = x509.RevokedCertificateBuilder(serial, now).build()
            self._write_crl([*entries.values()], max(map(crl_number, lists), default=0) + 1)
        return len(entries)

    def _write_crl(self, entries: list[x509.RevokedCertificate], number: int) -> None:
        """Sign and write the list. It needs no update while the CA is valid, so the CA's key can stay offline."""
        issuer, issued = self._certificate, datetime.datetime.now(datetime.UTC) - MAX_CLOCK_SKEW
        crl = (
            x509.CertificateRevocationListBuilder(issuer.subject, issued, issuer.not_valid_after_utc, [], entries)
            .add_extension(_authority_key_identifier(issuer), critical=False)
            .add_extension(x509.CRLNumber(number), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        write_file(self.directory / CRL_FILE, 0o644, crl.public_bytes(serialization.Encoding.PEM))


def check_name(description: str, name: str) -> None:
    """Raise `CertificateError` unless `name` is safe to use in a URI, a file name and a common name."""
    if not _NAME_PATTERN.fullmatch(name):
        raise CertificateError(f"{description} {name!r} is not valid in a certificate: use letters, digits and . _ @ -")


def check_application_name(name: str, operator: str = "") -> None:
    """Raise `CertificateError` unless a client with this name can be limited to the keys under `NAME/`."""
    check_name("the application name", name)
    # The recipes of all applications are under `quorate/`, and the user name of a node's certificate is its ID.
    if name in ("root", "quorate", operator) or name.isdecimal():
        raise CertificateError(
            f"the application name {name!r} must not be root, quorate, a number or an operator's name"
        )


def load_certificate(path: Path) -> x509.Certificate:
    """Return the first certificate in a PEM file. Raises `CertificateError` or `OSError`."""
    try:
        return x509.load_pem_x509_certificate(read_bytes(path))
    except ValueError as error:
        raise CertificateError(f"{path} does not contain a certificate: {error}") from error


def read_expiries(path: Path) -> list[float]:
    """Return when each certificate in a PEM file expires, in Unix seconds. Raises `CertificateError` or `OSError`."""
    try:
        return [cert.not_valid_after_utc.timestamp() for cert in x509.load_pem_x509_certificates(read_bytes(path))]
    except ValueError as error:
        raise CertificateError(f"{path} does not contain a certificate: {error}") from error


def identity_of(certificate: x509.Certificate) -> CertificateIdentity | None:
    """Return the identity in a certificate, or `None` if it has no Quorate identity URI."""
    return CertificateIdentity.from_uris(
        name.value for name in _alternative_names(certificate) if isinstance(name, x509.UniformResourceIdentifier)
    )


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the host names and IP addresses for which a server certificate is valid."""
    names = (name for name in _alternative_names(certificate) if isinstance(name, x509.DNSName | x509.IPAddress))
    return tuple(str(name.value) for name in names)


def list_certificates(directory: Path) -> list[CertificateInfo]:
    """Describe the certificates in `directory`, and then the replaced ones that have not expired, by file name.

    Raises `CertificateError` or `OSError`.
    """
    now = datetime.datetime.now(datetime.UTC)
    current = [describe_certificate(path) for path in sorted(directory.glob("*.pem")) if path.name != CRL_FILE]
    replaced = map(describe_certificate, sorted((directory / REPLACED_DIRECTORY).glob("*.pem")))
    return current + [certificate for certificate in replaced if certificate.not_after > now]


def describe_certificate(path: Path) -> CertificateInfo:
    """Describe the first certificate in a PEM file. Raises `CertificateError` or `OSError`."""
    cert = load_certificate(path)
    return CertificateInfo(path, identity_of(cert), hosts_of(cert), cert.not_valid_after_utc, cert.serial_number)


# --- internals -----------------------------------------------------------------------------------------


def _pem_path(directory: Path, name: str) -> Path:
    return directory / f"{name}.pem"


def _keep_replaced(path: Path) -> None:
    """Copy a certificate that is about to be overwritten to `replaced/`, if there is one."""
    try:
        serial = load_certificate(path).serial_number
    except FileNotFoundError, CertificateError:
        return
    directory = path.parent / REPLACED_DIRECTORY
    directory.mkdir(0o755, exist_ok=True)
    write_file(_pem_path(directory, f"{path.stem}-{format_serial(serial)[:12]}"), 0o644, path.read_bytes())


def _common_name(certificate: x509.Certificate) -> str:
    attributes = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else ""


def _alternative_names(certificate: x509.Certificate) -> Sequence[x509.GeneralName]:
    try:
        return list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return ()


def _parse_host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host.encode("idna").decode("ascii"))
    except UnicodeError as error:
        raise CertificateError(f"invalid host name {host!r} ({error})") from error


def _new_builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    days: int,
    max_expiry: datetime.datetime | None = None,
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
    expiry = now + datetime.timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - MAX_CLOCK_SKEW)
        .not_valid_after(expiry if max_expiry is None else min(expiry, max_expiry))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _authority_key_identifier(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    identifier = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _write_key_pair(directory: Path, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
    """Write the key and the certificate, replacing each file atomically. Only the owner can read the key."""
    pem, pkcs8, no_encryption = (
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    for suffix, mode, content in (
        ("key", 0o600, key.private_bytes(pem, pkcs8, no_encryption)),
        ("pem", 0o644, certificate.public_bytes(pem)),
    ):
        write_file(directory / f"{name}.{suffix}", mode, content)


def write_file(path: Path, mode: int, content: bytes) -> None:
    """Replace a file atomically. It never has more permissions than `mode`."""
    temp_path = path.with_name(f".{path.name}.new")
    temp_path.unlink(missing_ok=True)
    with open(os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, mode), "wb") as file:
        file.write(content)
    temp_path.replace(path)
