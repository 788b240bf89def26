"""TLS settings for gRPC servers: HTTP/2 negotiated by ALPN, and at least TLS 1.2 (RFC 9113, section 9.2).

HTTP/1.1 is also offered, but with the lowest priority, because some gRPC clients advertise both protocols and fail if
HTTP/1.1 is selected.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

from quorate.net.tls import contexts
from quorate.net.tls.contexts import EncryptedKeyError as EncryptedKeyError

ALPN_PROTOCOLS: Final = ("h2", "http/1.1")


def server_context(certificate: Path, key: Path, client_ca: Path | None = None) -> ssl.SSLContext:
    """Return a TLS context for a gRPC server. If `client_ca` is given, clients need a certificate issued by that CA."""
    return contexts.server_context(certificate, key, client_ca, protocols=ALPN_PROTOCOLS)
