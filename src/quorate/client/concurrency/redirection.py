"""Keeps the clients that have no explicit address away from real clusters while a test's fixtures are active.

The fixtures set environment variables, but an application usually creates its client on import, before any fixture.
Each such client therefore remembers the `Redirection` under which it was created. Under another one, a blocking client
opens a second connection to the test's server, as it does after a fork, and the first connection refuses requests.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Final

DISABLED_SCHEME: Final = "disabled://"
"""Followed by a reason, this is the address of a client that can be created, but refuses every request."""


@dataclass(frozen=True, eq=False)
class Redirection:
    """A period in which the environment variables name one test server, or deliberately none."""

    missing_server: str = ""
    """Explains why there is no server. It is empty if there is one."""
    is_disabled: bool = False
    """Whether this stands for the address of a client that was created with `DISABLED_SCHEME`."""
    cleanup: ExitStack = field(default_factory=ExitStack)
    """Runs when the period ends, while its server is still running."""

    def refusal(self) -> str:
        """Return why a connection that was made under this redirection must not be used now, or an empty string."""
        current = _ACTIVE[-1]
        if self.is_disabled:
            return self.missing_server
        if current is self or current is _OUTSIDE_TESTS:
            return ""
        if self is not _OUTSIDE_TESTS and not self.missing_server and self in _ACTIVE:
            return ""  # The test has started a second server.
        return current.missing_server or (
            "this object was created before the test's server, and would use another cluster: create it in the test"
        )

    def resolve(self) -> Redirection:
        """Return the redirection whose server a blocking client must use now, if it was created under this one."""
        current = _ACTIVE[-1]
        return self if current is _OUTSIDE_TESTS or current.missing_server or not self.refusal() else current


_OUTSIDE_TESTS: Final = Redirection()
_ACTIVE: Final = [_OUTSIDE_TESTS]
"""The nested redirections. They belong to the process, like the environment variables."""


def default_address(variable: str, default: str) -> tuple[str, Redirection]:
    """Return the address for a client that was given none, and the redirection under which it is valid."""
    address = os.environ.get(variable) or default
    if address.startswith(DISABLED_SCHEME):
        return default, Redirection(address.removeprefix(DISABLED_SCHEME), is_disabled=True)
    return address, _ACTIVE[-1]


@contextmanager
def redirect(missing_server: str = "") -> Iterator[None]:
    """Start a redirection. The caller sets the environment variables."""
    redirection = Redirection(missing_server)
    _ACTIVE.append(redirection)
    with redirection.cleanup:
        try:
            yield
        finally:
            _ACTIVE.remove(redirection)
