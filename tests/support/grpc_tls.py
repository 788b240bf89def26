"""Creates a TLS context for a gRPC server in a test, with the ALPN protocols of the etcd listener."""

from __future__ import annotations

import ssl
from pathlib import Path

from quorate.net.tls import contexts
from quorate.services.registry import SERVICES


def server_context(certificate: Path, key: Path, client_ca: Path | None = None) -> ssl.SSLContext:
    """Return a TLS context for a gRPC server. If `client_ca` is given, clients need a certificate issued by that CA."""
    return contexts.server_context(certificate, key, client_ca, protocols=SERVICES["etcd"].alpn)
