"""TLS as gRPC wants it: HTTP/2 agreed on by ALPN, and TLS 1.2 at least (RFC 9113, section 9.2).

HTTP/1.1 is offered, too, and last: there are clients of gRPC that name both, and would be lost with it.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final

from quorate.net.tls import contexts
from quorate.net.tls.contexts import EncryptedKey as EncryptedKey

PROTOCOLS: Final = ("h2", "http/1.1")


def server_context(certificate: Path, key: Path, client_ca: Path | None = None) -> ssl.SSLContext:
    """`contexts.server_context` for gRPC.  With `client_ca` only clients with a certificate from it are let in."""
    return contexts.server_context(certificate, key, client_ca, protocols=PROTOCOLS)
