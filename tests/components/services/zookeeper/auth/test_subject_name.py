"""Tests that certificate subjects are formatted as Java's `X500Principal.getName()` formats them."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from quorate.services.zookeeper.auth.subject_name import format_subject

CASES = [
    ("CN=shop,OU=a+OU=b,O=Example,L=x,ST=y,STREET=z,C=DE,DC=org,UID=1", None),
    (r"CN=a\,O\=b\+\<\>\#\;\"\\", None),
    (r"CN=\ \ é  x\ ", None),
    ("1.2.840.113549.1.9.1=a@b,2.5.4.5=7", "1.2.840.113549.1.9.1=#1603614062,2.5.4.5=#130137"),
    ("2.5.4.12=" + "t" * 200, "2.5.4.12=#0c81c8" + "74" * 200),
]
"""Each subject, and its name according to OpenJDK if that is different."""


def make_certificate(subject: str) -> bytes:
    name, key, now = x509.Name.from_rfc4514_string(subject), Ed25519PrivateKey.generate(), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now)
    return builder.sign(key, None).public_bytes(Encoding.DER)


@pytest.mark.parametrize(("subject", "expected"), CASES)
def test_subject_is_formatted_as_in_java(subject: str, expected: str | None) -> None:
    assert format_subject(make_certificate(subject)) == (expected or subject)
