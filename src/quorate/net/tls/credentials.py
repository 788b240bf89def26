"""What a listener shows of itself, and whom it trusts.  Both may change while it listens."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

Context: TypeAlias = Any
"""An ssl.SSLContext; services are pure, and import none."""


class Credentials:
    """Of one listener that speaks TLS."""

    def __init__(
        self,
        context: Context,
        *,
        takes_clear: bool = False,
        trusts: Callable[[bytes], bool] = lambda _: True,
    ) -> None:
        self.context = context
        """For connections from now on."""
        self.takes_clear = takes_clear
        """Who does not speak TLS is served, too."""
        self.trusts = trusts
        """Whether a certificate (DER) that was accepted once would still be."""
        self.heard_by: dict[Callable[[], None], None] = {}
        """Called after a change."""
        self.turned_away: Callable[[object, str], None] = lambda address, why: None
        """Told of clients that are not let in."""

    def change(self, context: Context, trusts: Callable[[bytes], bool]) -> None:
        """Connections whose certificate is trusted no more are closed."""
        self.context, self.trusts = context, trusts
        for hear in list(self.heard_by):
            hear()
