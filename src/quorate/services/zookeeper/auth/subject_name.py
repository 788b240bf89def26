"""Formats the subject of a certificate as Java's `X500Principal.getName()` does, which is the id in an `x509` ACL.

ACLs compare these names as strings. `cryptography`'s `rfc4514_string` differs from Java's RFC 2253 form in the
characters that it escapes, and in attributes without a keyword, such as e-mail addresses.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

_KEYWORDS: Final[Mapping[str, str]] = MappingProxyType(
    {
        "2.5.4.3": "CN",
        "2.5.4.6": "C",
        "2.5.4.7": "L",
        "2.5.4.8": "ST",
        "2.5.4.9": "STREET",
        "2.5.4.10": "O",
        "2.5.4.11": "OU",
        "0.9.2342.19200300.100.1.1": "UID",
        "0.9.2342.19200300.100.1.25": "DC",
    }
)
"""The attribute types that RFC 2253 names. Any other is written as its OID, with its DER value in hexadecimal."""
_SPECIAL_CHARACTER: Final = re.compile(r'[,=+<>#;"\\]')
_OUTER_SPACES: Final = re.compile(r"\A[ \r]+|[ \r]+\Z")


def format_subject(certificate_der: bytes) -> str:
    """Return the subject's name, such as `CN=shop,O=Example`. Raise ValueError if the certificate cannot be parsed."""
    from cryptography import x509  # slow to import, and most nodes do not use TLS

    def format_attribute(attribute: x509.NameAttribute[str | bytes]) -> str:
        oid = attribute.oid.dotted_string
        if oid in _KEYWORDS and isinstance(attribute.value, str):
            return f"{_KEYWORDS[oid]}={_escape(attribute.value)}"
        return f"{_KEYWORDS.get(oid, oid)}=#{_encoded_value(x509.Name([attribute]).public_bytes()).hex()}"

    try:
        subject = x509.load_der_x509_certificate(certificate_der).subject
    except (x509.InvalidVersion, TypeError, KeyError) as error:
        raise ValueError(f"unsupported certificate: {error}") from error
    return ",".join(["+".join(map(format_attribute, rdn)) for rdn in reversed(subject.rdns)])


def _escape(value: str) -> str:
    escaped = _SPECIAL_CHARACTER.sub(r"\\\g<0>", value).replace("\0", r"\00")
    return _OUTER_SPACES.sub(lambda spaces: "".join([f"\\{space}" for space in spaces[0]]), escaped)


def _encoded_value(name_der: bytes) -> bytes:
    """Return the DER value of a name's only attribute. The name is SEQUENCE { SET { SEQUENCE { OID, value } } }."""
    offset = 0
    for _ in range(3):
        length = name_der[offset + 1]
        offset += 2 + (length & 0x7F if length & 0x80 else 0)
    return name_der[offset + 2 + name_der[offset + 1] :]
