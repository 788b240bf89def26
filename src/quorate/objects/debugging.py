"""Lets a test debug the user code that a `quorate.Server` runs in the test's own process.

The server and its clients share two things through this module, none of which exists in a production node:

- `LOCAL_SERVERS` gives a client the options that a server's clock and its `timeouts` require.
- The original exceptions of failed calls. A response carries only a random id, so that a client in another process
  learns nothing from it.
"""

from __future__ import annotations

import secrets
from collections import deque
from contextvars import ContextVar
from typing import Any, Final

KEEPS_EXCEPTIONS: Final = ContextVar("quorate_keeps_exceptions", default=False)
"""Set while a test server runs a method or a transaction."""
LOCAL_SERVERS: Final[dict[str, dict[str, Any]]] = {}
"""The client options that each running server overrides, by its etcd address and by the URL of its objects."""
_EXCEPTIONS: Final[deque[tuple[str, BaseException]]] = deque(maxlen=256)
"""This and `LOCAL_SERVERS` are process-wide, because a client knows only the URL of its server."""


def keep_exception(error: BaseException) -> str:
    """Remember an exception, and return its id for `find_exception`."""
    _EXCEPTIONS.append((exception_id := secrets.token_hex(8), error))
    return exception_id


def find_exception(exception_id: str) -> BaseException | None:
    """Return a recent exception of a server in this process, or None."""
    return dict(_EXCEPTIONS.copy()).get(exception_id) if exception_id else None


def forget_exceptions() -> None:
    _EXCEPTIONS.clear()
