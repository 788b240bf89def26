"""A listener's TLS certificate and trust settings, which can be replaced while it is running."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

TlsContext: TypeAlias = Any
"""An `ssl.SSLContext`. It is typed as `Any` because services are pure code and must not import `ssl`."""


class TlsCredentials:
    """The reloadable TLS context and client trust policy of one listener."""

    def __init__(
        self,
        context: TlsContext,
        *,
        allows_plaintext: bool = False,
        closes_expired: bool = True,
        is_trusted: Callable[[bytes], bool] = lambda _: True,
    ) -> None:
        self.context = context
        """The context for new connections."""
        self.allows_plaintext = allows_plaintext
        """Whether clients that do not use TLS are also served."""
        self.closes_expired = closes_expired
        """Whether an open connection is closed when its client's certificate expires."""
        self.is_trusted = is_trusted
        """Returns whether a previously accepted certificate (DER) is still trusted."""
        self.change_callbacks: dict[Callable[[], None], None] = {}
        """Called after each `update`."""
        self.revocation_reason: Callable[[bytes], str | None] = lambda _: None
        """Returns a message if a certificate (DER) is revoked, and otherwise None."""
        self.revocation_callbacks: dict[Callable[[], None], None] = {}
        """Called after each `update_revocations`."""
        self.on_rejected: Callable[[object, str], None] = lambda address, reason: None
        """Called with the address and the reason when a client is rejected."""

    def update(self, context: TlsContext, is_trusted: Callable[[bytes], bool]) -> None:
        """Replace the context and the trust check.

        Listeners then close connections whose certificate is no longer trusted.
        """
        self.context, self.is_trusted = context, is_trusted
        for callback in list(self.change_callbacks):
            callback()

    def update_revocations(self, revocation_reason: Callable[[bytes], str | None]) -> None:
        """Replace the revocation check. Listeners then close the connections of revoked certificates, and no others."""
        self.revocation_reason = revocation_reason
        for callback in list(self.revocation_callbacks):
            callback()
