"""Builds TLS contexts from PEM files, requiring TLS 1.2 or later and never prompting for a passphrase."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

from quorate.common.security.tls_context import check_pem_files, default_context


class EncryptedKeyError(OSError):
    """A private key cannot be loaded because it is protected by a passphrase."""


def server_context(
    certificate: Path,
    key: Path,
    ca: Path | None = None,
    *,
    verify_mode: ssl.VerifyMode = ssl.CERT_REQUIRED,
    protocols: Sequence[str] = (),
) -> ssl.SSLContext:
    """Return a TLS context for a server.

    Args:
        certificate: PEM file with the server's certificate and its chain.
        key: PEM file with the private key.
        ca: If given, clients are asked for a certificate issued by this CA.
        verify_mode: Whether the client certificate is required or optional.
        protocols: The protocols to offer through ALPN.

    Raises:
        OSError: A file cannot be read, or its content is invalid (`ssl.SSLError`).
        EncryptedKeyError: The key requires a passphrase.
    """
    context = default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Otherwise an OpenSSL 1.1 client could renegotiate endlessly, and each handshake costs the server more than the
    # client.
    context.options |= ssl.OP_NO_RENEGOTIATION
    load_certificate(context, certificate, key)
    if protocols:
        context.set_alpn_protocols(list(protocols))
    if ca is not None:
        check_pem_files(ca)
        context.load_verify_locations(ca)
        context.verify_mode = verify_mode
    return context


def peer_client_context(certificate: Path, key: Path, ca: Path) -> ssl.SSLContext:
    """Return a TLS context for dialing another node. It raises the same errors as `server_context`.

    Host names are not checked, because the URI in the certificate identifies the node.
    """
    context = default_context(ca=ca)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False
    load_certificate(context, certificate, key)
    return context


def check_handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> None:
    """Perform a handshake in memory, and raise `ssl.SSLError` if either side rejects the other's certificate."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    pending = [client.wrap_bio(to_client, to_server), server.wrap_bio(to_server, to_client, server_side=True)]
    while pending:
        side = pending.pop(0)
        try:
            side.do_handshake()
        except ssl.SSLWantReadError:
            assert to_server.pending or to_client.pending, "the handshake makes no progress"
            pending.append(side)


def load_certificate(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    """Give a context its certificate. It raises the same errors as `server_context`."""

    def reject_passphrase() -> NoReturn:
        # Without this callback, OpenSSL prompts on the terminal, or fails with "Invalid argument" if there is none.
        raise EncryptedKeyError(f"{key} is encrypted")

    check_pem_files(certificate, key)
    context.load_cert_chain(certificate, key, reject_passphrase)
