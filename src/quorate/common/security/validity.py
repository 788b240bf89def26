"""Checks that a server's certificates are valid now, and finds those whose expiry would break its connections."""

from __future__ import annotations

import datetime
from collections.abc import Sequence

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.x509.oid import ExtendedKeyUsageOID


def is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return whether `issuer` has signed the certificate directly."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def date_problem(certificate: x509.Certificate) -> str:
    """Return why a certificate is outside its validity period, as the end of a sentence, or an empty string."""
    now = datetime.datetime.now(datetime.UTC)
    if now > certificate.not_valid_after_utc:
        return f"expired on {certificate.not_valid_after_utc:%Y-%m-%d at %H:%M:%S} UTC"
    if now < certificate.not_valid_before_utc:
        return f"is not valid before {certificate.not_valid_before_utc:%Y-%m-%d at %H:%M:%S} UTC"
    return ""


def allows_server_use(certificate: x509.Certificate) -> bool:
    """Return whether the certificate's extended key usage, if it has one, includes TLS servers."""
    allowed = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE)
    usages = [each.value for each in certificate.extensions if isinstance(each.value, x509.ExtendedKeyUsage)]
    return all(any(usage in allowed for usage in listed) for listed in usages)


def find_issuers(chain: Sequence[x509.Certificate], trusted: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return the CAs on which the first certificate of `chain` depends, from its issuer up to the last known one.

    Like a client, this prefers a valid CA to an expired copy of it, and stops at the last trusted CA. A superfluous
    certificate in either file, such as an expired cross-signature, is therefore not part of the result.
    """
    path = [chain[0]]
    while not is_issued_by(path[-1], path[-1]):
        known = trusted if path[-1] in trusted else (*trusted, *chain)
        candidates = [ca for ca in known if ca not in path and is_issued_by(path[-1], ca)]
        if not candidates:
            break
        path.append(max(candidates, key=lambda ca: (not date_problem(ca), ca in trusted, ca.not_valid_after_utc)))
    return path[1:]
