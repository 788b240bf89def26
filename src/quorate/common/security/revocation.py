"""Reads certificate revocation lists (CRLs, RFC 5280) and checks certificates against them.

A file holds one list in DER format, or any number in PEM format, so that each of several CAs can have its own. Every
list must be signed by a known CA, and revokes only certificates that this CA issued directly.

OpenSSL's own CRL check is not used. It rejects every certificate once the list is past its next-update time or if the
certificate's CA has no list, and it skips resumed sessions and established connections. Here, an outdated list still
revokes its entries and nothing else.
"""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from quorate.common.user_files import read_bytes

MAX_CRL_BYTES: Final = 4 << 20
"""Enough for about 50,000 entries. The limit bounds the time for which a reload blocks the event loop."""

_PEM_START: Final = b"-----BEGIN X509 CRL-----"


class RevocationListError(OSError):
    """A CRL file is unreadable, malformed or not signed by a known CA."""


class RevocationList:
    """The certificates that the verified lists in one file revoke."""

    def __init__(self, path: Path, authorities: Sequence[x509.Certificate]) -> None:
        """Load the lists, each of which one of `authorities` must have signed. Raises `RevocationListError`."""
        self.content = _read_file(path)
        self.lists = parse_lists(path, self.content)
        self._issuers: dict[int, list[x509.Certificate]] = {}
        """The CAs that have revoked each serial number."""
        self._path, self._authorities = path, authorities
        entries: set[str] = set()
        for crl in self.lists:
            issuer = _find_signer(path, crl, authorities)
            key_hash = x509.SubjectKeyIdentifier.from_public_key(issuer.public_key()).digest.hex()
            for entry in crl:
                self._issuers.setdefault(entry.serial_number, []).append(issuer)
                entries.add(f"{key_hash} {entry.serial_number:x}")
        self.entries = frozenset(entries)
        """Each revoked certificate, as the hash of its CA's key and its serial number."""
        self.count = len(entries)
        self.digest = hashlib.sha256("\n".join(sorted(entries)).encode()).hexdigest()
        """Identifies the set of revoked certificates. It does not change if a CA signs the same entries again."""
        self.next_update_s = min(
            (crl.next_update_utc.timestamp() for crl in self.lists if crl.next_update_utc is not None), default=None
        )
        """The earliest time by which a CA has promised a newer list, in Unix seconds."""

    def is_outdated(self) -> bool:
        """Return whether a CA has promised a newer list by now."""
        return self.next_update_s is not None and self.next_update_s < time.time()

    def check_replaces(self, previous: Sequence[x509.CertificateRevocationList]) -> int:
        """Return how many certificates of known CAs only the `previous` lists revoke.

        Only a newer list of the same CA may drop entries, as CAs do with expired certificates. Raises
        `RevocationListError` otherwise, because the file is then stale, truncated or from a second copy of the CA.
        """
        dropped = 0
        for old in previous:
            signers = (ca for ca in self._authorities if _is_signed_by(old, ca))
            if (signer := next(signers, None)) is None:
                continue  # The CA is no longer trusted.
            lists = [crl for crl in self.lists if _is_signed_by(crl, signer)]
            missing = {entry.serial_number for entry in old} - {entry.serial_number for crl in lists for entry in crl}
            if missing and not any(_version(crl) > _version(old) for crl in lists):
                name = old.issuer.rfc4514_string()
                problem = "is not newer than the list in force" if lists else f"has no list of the trusted CA {name}"
                raise RevocationListError(
                    f"{self._path} {problem}, and would undo the revocation of serial {format_serial(min(missing))}"
                )
            dropped += len(missing)
        return dropped

    def revokes(self, certificate: x509.Certificate) -> bool:
        """Return whether the certificate's own CA lists it. Serial numbers are unique only within one CA."""
        for issuer in self._issuers.get(certificate.serial_number, ()):
            if certificate.issuer != issuer.subject:
                continue
            try:
                certificate.verify_directly_issued_by(issuer)
            except InvalidSignature:
                continue  # Another CA has the same name, as during a rotation.
            except ValueError, TypeError, UnsupportedAlgorithm:
                pass  # The signature cannot be checked, so the matching name and serial number decide.
            return True
        return False

    def rejection_reason(self, der: bytes) -> str | None:
        """Return why the holder of a DER certificate must be rejected, or None if it is not revoked."""
        if not self._issuers:
            return None
        try:
            certificate = x509.load_der_x509_certificate(der)
            if not self.revokes(certificate):
                return None
            holder = certificate.subject.rfc4514_string()
        except (ValueError, x509.InvalidVersion) as error:  # OpenSSL accepts some that `cryptography` rejects.
            return f"its certificate cannot be checked against tls.crl: {error}"
        return f"its certificate is revoked ({holder}, serial {format_serial(certificate.serial_number)})"


def crl_number(crl: x509.CertificateRevocationList) -> int:
    """Return the sequence number that the CA gave a list, or 0 if it has none."""
    return next((each.value.crl_number for each in crl.extensions if isinstance(each.value, x509.CRLNumber)), 0)


def format_serial(serial: int) -> str:
    """Return a serial number as `openssl x509 -serial` prints it."""
    digits = f"{serial:X}"
    return digits.zfill(len(digits) + len(digits) % 2)


def parse_serial(text: str) -> int | None:
    """Parse a hexadecimal serial number as OpenSSL prints it, with or without colons. Return None if it is invalid."""
    match = re.fullmatch(r"(?:serial=|0x)?([0-9a-f]{1,42})", text.strip().lower().replace(":", ""))
    serial = int(match[1], 16) if match else 0
    return serial if 0 < serial < 1 << 159 else None


def _read_file(path: Path) -> bytes:
    try:
        return read_bytes(path, MAX_CRL_BYTES)
    except OSError as error:
        raise RevocationListError(f"{path} cannot be read: {error.strerror}") from error


def parse_lists(path: Path, content: bytes) -> list[x509.CertificateRevocationList]:
    """Parse the content of the file at `path`, without checking signatures. Raises `RevocationListError`."""
    try:
        blocks = content.split(_PEM_START)[1:]
        lists = [x509.load_pem_x509_crl(_PEM_START + block) for block in blocks] or [x509.load_der_x509_crl(content)]
        extensions = [extension.value for crl in lists for extension in crl.extensions]
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise RevocationListError(f"{path} is not a revocation list in PEM or DER format: {error}") from error
    for extension in extensions:
        # Treating either kind as a CA's complete list would miss revoked certificates.
        is_indirect = isinstance(extension, x509.IssuingDistributionPoint) and extension.indirect_crl
        if is_indirect or isinstance(extension, x509.DeltaCRLIndicator):
            raise RevocationListError(f"{path} contains a delta or indirect CRL: use the CA's complete list")
    return lists


def _version(crl: x509.CertificateRevocationList) -> tuple[int, float]:
    """Order the lists of one CA by their numbers, or by their times if they have none."""
    return (number, 0) if (number := crl_number(crl)) else (0, crl.last_update_utc.timestamp())


def _is_signed_by(crl: x509.CertificateRevocationList, authority: x509.Certificate) -> bool:
    try:
        return authority.subject == crl.issuer and crl.is_signature_valid(cast(Any, authority.public_key()))
    except ValueError, TypeError, UnsupportedAlgorithm:
        return False


def _find_signer(
    path: Path, crl: x509.CertificateRevocationList, authorities: Sequence[x509.Certificate]
) -> x509.Certificate:
    try:
        name = crl.issuer.rfc4514_string()
        candidates = [authority for authority in authorities if authority.subject == crl.issuer]
        for authority in candidates:
            if _is_signed_by(crl, authority):
                return authority
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise RevocationListError(f"the signature of {path} cannot be checked: {error}") from error
    if candidates:
        raise RevocationListError(f"{path} has a bad signature: it is damaged, or from another CA named {name}")
    raise RevocationListError(f"{path} is signed by {name}, which is not a trusted CA")
