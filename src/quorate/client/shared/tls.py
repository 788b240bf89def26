"""A TLS client context that picks up rotated certificate files."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Any, Final, Self, TypeAlias

from quorate.common.security.tls_context import check_pem_files, default_context
from quorate.common.text import get_logger
from quorate.common.user_files import absolute_path

LOG: Final = get_logger("quorate.client.tls")

File: TypeAlias = str | os.PathLike[str] | None


class ReloadingTlsContext(ssl.SSLContext):
    """A TLS context that uses the current contents of the CA, certificate and key files for each connection.

    OpenSSL cannot remove a CA from a context, and a failed load can leave a context without a usable key. This class
    therefore delegates to an inner context, which it replaces as a whole. It is a subclass because event loops accept
    only an `ssl.SSLContext`. The only setting that is passed on is `set_alpn_protocols`.
    """

    def __new__(cls, ca: File, cert: File, key: File, checks_host: bool = True) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, ca: File, cert: File, key: File, checks_host: bool = True) -> None:
        """Load the files.  Raises OSError or ssl.SSLError if they cannot be used."""
        # Absolute paths, because the program may change its working directory.
        self._files = [None if file is None else str(absolute_path(file)) for file in (ca, cert, key)]
        self._checks_host = checks_host
        self._protocols: list[str] = []
        self._version = self._file_versions()
        self._context = self._load(password=None)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the paths of the files, so that the private key is never copied."""
        return type(self), (*self._files, self._checks_host)

    @cached_property
    def without_host_check(self) -> ReloadingTlsContext:
        """A context for the same files that verifies the server's certificate chain, but not its host name."""
        ca, cert, key = self._files
        return ReloadingTlsContext(ca, cert, key, checks_host=False)

    def set_alpn_protocols(self, alpn_protocols: Iterable[str]) -> None:
        self._protocols = [*alpn_protocols]
        self._context.set_alpn_protocols(self._protocols)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self._current().wrap_bio(*args, **kwargs)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        return self._current().wrap_socket(*args, **kwargs)

    def _current(self) -> ssl.SSLContext:
        """Reload the files if they have changed.  Keep the previous context if a rotation is only half done."""
        try:
            version = self._file_versions()
            if version != self._version:
                self._version = version
                self._context = self._load(password=bytes)  # never prompt for a passphrase on the event loop
                LOG.info("reloaded the TLS certificates")
        except OSError as error:
            LOG.warning("cannot reload the TLS certificates, so the previous ones stay in use: %s", error)
        return self._context

    def _file_versions(self) -> list[tuple[int, ...]]:
        """Return a fingerprint of each file.

        For a missing file, the `OSError` names it, unlike the error from `ssl`.
        """
        stats = [os.stat(file) for file in self._files if file is not None]
        return [(stat.st_ino, stat.st_mtime_ns, stat.st_ctime_ns, stat.st_size) for stat in stats]

    def _load(self, password: Callable[[], bytes] | None) -> ssl.SSLContext:
        ca, cert, key = self._files
        context = default_context(ca=ca)
        context.check_hostname = self._checks_host
        if cert is not None:
            check_pem_files(cert, key)
            context.load_cert_chain(cert, key, password)
        if self._protocols:
            context.set_alpn_protocols(self._protocols)
        return context


def require_picklable(context: ssl.SSLContext | None) -> None:
    """Raise `TypeError` if a client's TLS context cannot be recreated in another process."""
    if context is not None and not isinstance(context, ReloadingTlsContext):
        raise TypeError("cannot pickle a client with tls=SSLContext: pass the files as ca, cert and key instead")
