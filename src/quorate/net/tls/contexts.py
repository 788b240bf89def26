"""TLS contexts out of PEM files: TLS 1.2 at least, and nobody is asked for a passphrase."""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn


class EncryptedKey(OSError):
    """A private key that would take a passphrase."""


def server_context(
    certificate: Path,
    key: Path,
    ca: Path | None = None,
    *,
    asks: ssl.VerifyMode = ssl.CERT_REQUIRED,
    protocols: Sequence[str] = (),
) -> ssl.SSLContext:
    """For a server with this certificate (PEM, with its chain).

    With `ca`, clients are asked for a certificate from it; `asks` says whether they need one.  `protocols` are agreed
    on by ALPN.  Raises OSError where a file cannot be read, ssl.SSLError (an OSError) where it is not what it should
    be, EncryptedKey where the key is encrypted.
    """
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # Or a client of OpenSSL 1.1 has one handshake after the other on its connection, and each costs the server most.
    context.options |= ssl.OP_NO_RENEGOTIATION
    _load_own(context, certificate, key)
    if protocols:
        context.set_alpn_protocols(list(protocols))
    if ca is not None:
        context.load_verify_locations(ca)
        context.verify_mode = asks
    return context


def node_context(certificate: Path, key: Path, ca: Path) -> ssl.SSLContext:
    """For a node that dials another.  Whom it reached, the certificate's URI says, not the host.  Raises as above."""
    context = ssl.create_default_context(ssl.Purpose.SERVER_AUTH, cafile=str(ca))
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.check_hostname = False
    _load_own(context, certificate, key)
    return context


def _load_own(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    def refuse() -> NoReturn:
        # Without this, OpenSSL asks at the terminal, and a server that has none gets "Invalid argument".
        raise EncryptedKey(f"{key} is encrypted")

    context.load_cert_chain(certificate, key, refuse)
