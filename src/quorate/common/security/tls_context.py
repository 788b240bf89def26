"""Creates TLS contexts that verify certificates as Go programs do."""

from __future__ import annotations

import os
import ssl
from pathlib import Path

from quorate.common.user_files import read_bytes


def default_context(
    purpose: ssl.Purpose = ssl.Purpose.SERVER_AUTH, ca: str | os.PathLike[str] | None = None
) -> ssl.SSLContext:
    """Return `ssl.create_default_context` without the strict checks of certificates.

    The strict RFC 5280 checks reject certificates that etcd and Consul accept, such as a CA from a plain
    `openssl req -x509`.

    Partial chains stay on, so that an intermediate CA can be the trust anchor. Trusting its root instead would also
    admit the certificates of every other CA under that root.
    """
    check_pem_files(ca)
    context = ssl.create_default_context(purpose, cafile=ca)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def check_pem_files(*files: str | os.PathLike[str] | None) -> None:
    """Check files before OpenSSL loads them, because it has no size limit and its errors name no file.

    OpenSSL skips a byte order mark, and comments in any encoding.

    Raises:
        OSError: A file cannot be read or is too large, or it is not in PEM format (`ssl.SSLError`).
    """
    for path in (Path(file) for file in files if file is not None):
        if not path.is_fifo() and b"-----BEGIN " not in read_bytes(path):  # A pipe can be read only once.
            reason = f"{path} is not UTF-8 text in PEM format"
            error = ssl.SSLError(ssl.SSL_ERROR_SSL, reason)
            error.reason = reason
            raise error
