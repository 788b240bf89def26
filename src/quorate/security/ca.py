"""A cluster's own certificates: an authority, and what it signs for nodes, clients and operators.

A certificate says whom it is for in a URI among its names (`quorate.security.certificate_identity`).  A node's also has
its hosts, and serves there.  The common name of a client's is the client's, which etcd takes for the user.

Keys are on the curve P-256: a handshake takes a tenth of a millisecond, and every client knows it.
"""

from __future__ import annotations

import datetime
import ipaddress
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from quorate.security.certificate_identity import Holder, Kind

AUTHORITY: Final = "ca"
"""Its files are ca.pem and ca.key."""
CLOCKS_APART: Final = datetime.timedelta(hours=1)
"""Certificates hold from so long before they are made: other machines' clocks may be behind."""

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._@-]{0,62}", re.ASCII)
_USAGES: Final = (ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH)


class CertificateError(Exception):
    """What was asked for cannot be made, or a file is not what it should be.  The message says what to do."""


@dataclass(frozen=True, slots=True)
class Issued:
    """A certificate in a folder, as it is listed."""

    path: Path
    holder: Holder | None
    """None of the authority itself, and of certificates from elsewhere."""
    hosts: tuple[str, ...]
    not_after: datetime.datetime


class Authority:
    """The certificate authority in a folder: `ca.pem`, which everybody may have, and `ca.key`, which nobody may."""

    def __init__(self, folder: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self.folder = folder
        self.cluster = _common_name(certificate)
        self._certificate = certificate
        self._key = key

    @classmethod
    def create(cls, folder: Path, cluster: str, days: int) -> Authority:
        """Raises CertificateError where there is one already, or the name is none; OSError."""
        check_name("the cluster's name", cluster)
        if _pem(folder, AUTHORITY).exists():
            raise CertificateError(f"{_pem(folder, AUTHORITY)} is there already: each cluster needs one authority only")
        folder.mkdir(
            0o755, parents=True, exist_ok=True
        )  # others may read certificates, whatever the umask, not change them
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, cluster)])
        certificate = (
            _begin(name, name, key.public_key(), days)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .sign(key, hashes.SHA256())
        )
        _write(folder, AUTHORITY, certificate, key)
        return cls(folder, certificate, key)

    @classmethod
    def open(cls, folder: Path) -> Authority:
        """Raises CertificateError, OSError."""
        certificate = load(_pem(folder, AUTHORITY))
        path = folder / f"{AUTHORITY}.key"
        try:
            key = serialization.load_pem_private_key(path.read_bytes(), None)
        except (ValueError, TypeError) as error:
            raise CertificateError(f"{path} holds no private key that can be read: {error}") from error
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise CertificateError(f"{path} is not the key of {_pem(folder, AUTHORITY)}")
        return cls(folder, certificate, key)

    def issue(self, kind: Kind, name: str, hosts: Sequence[str], days: int) -> Path:
        """Make key and certificate, in the place of older ones of the same name; returns the certificate's path.

        `hosts`: names and addresses at which a node is reached.  It ends with the authority's own at the latest.
        Raises CertificateError, OSError.
        """
        check_name(f"the {kind}'s name", name)
        holder = Holder(self.cluster, kind, name)
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"node-{name}" if kind == "node" else name)])
        names = [x509.UniformResourceIdentifier(holder.uri), *map(_host, hosts)]
        issuer = self._certificate
        certificate = (
            _begin(subject, issuer.subject, key.public_key(), days, issuer.not_valid_after_utc)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(_USAGES if kind == "node" else _USAGES[:1]), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(_issued_by(issuer), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        _write(self.folder, holder.file, certificate, key)
        return _pem(self.folder, holder.file)


def check_name(what: str, name: str) -> None:
    """Raises CertificateError unless the name can stand in a URI, a file's name and a common name."""
    if not _NAME.fullmatch(name):
        raise CertificateError(f"{what} {name!r} cannot stand in a certificate: use letters, digits and . _ @ -")


def load(path: Path) -> x509.Certificate:
    """The first certificate of a PEM file.  Raises CertificateError, OSError."""
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except ValueError as error:
        raise CertificateError(f"{path} holds no certificate: {error}") from error


def holder_of(certificate: x509.Certificate) -> Holder | None:
    """None of a certificate that no authority of ours made."""
    return Holder.among(name.value for name in _names(certificate) if isinstance(name, x509.UniformResourceIdentifier))


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Names and addresses of the server that it is for."""
    names = (name for name in _names(certificate) if isinstance(name, x509.DNSName | x509.IPAddress))
    return tuple(str(name.value) for name in names)


def listed(folder: Path) -> list[Issued]:
    """All certificates of a folder, by name.  Raises CertificateError, OSError."""
    found = []
    for path in sorted(folder.glob("*.pem")):
        certificate = load(path)
        found.append(Issued(path, holder_of(certificate), hosts_of(certificate), certificate.not_valid_after_utc))
    return found


# --- inside ----------------------------------------------------------------------------------


def _pem(folder: Path, name: str) -> Path:
    return folder / f"{name}.pem"


def _common_name(certificate: x509.Certificate) -> str:
    attributes = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return str(attributes[0].value) if attributes else ""


def _names(certificate: x509.Certificate) -> Sequence[x509.GeneralName]:
    try:
        return list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return ()


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host.encode("idna").decode("ascii"))
    except UnicodeError as error:
        raise CertificateError(f"there can be no host of the name {host!r} ({error})") from error


def _begin(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    days: int,
    latest: datetime.datetime | None = None,
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
    end = now + datetime.timedelta(days=days)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCKS_APART)
        .not_valid_after(end if latest is None else min(end, latest))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _issued_by(issuer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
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


def _write(folder: Path, name: str, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
    """Both files in one step each, the key for its owner only."""
    pem, pkcs8, open_ = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    for suffix, mode, content in (
        ("key", 0o600, key.private_bytes(pem, pkcs8, open_)),
        ("pem", 0o644, certificate.public_bytes(pem)),
    ):
        path = folder / f"{name}.{suffix}"
        new = path.with_name(f".{path.name}.new")
        new.unlink(missing_ok=True)
        with open(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, mode), "wb") as file:
            file.write(content)
        new.replace(path)
