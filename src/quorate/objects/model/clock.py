"""Defines `quorate.now`, through which methods and transactions read the clock that also measures task delays.

It is a function instead of an attribute of `Object`, so that transactions and helper functions can use it too.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Final

from quorate.common.duration import to_milliseconds

WORKER_CLOCK: Final[ContextVar[Callable[[], int] | None]] = ContextVar("quorate_worker_clock", default=None)
"""Returns the Unix time in milliseconds. It is set while a worker runs user code."""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def now() -> datetime:
    """Return the cluster's current time in UTC, for use in a method or transaction.

    This is the clock of the node that runs the code, which also measures the delays of `later`. Unlike `datetime.now`,
    it follows `Server.advance_time`. It can step back after a leader change if the nodes' clocks differ. Outside a
    server, for example in a unit test, it is the system clock.

    Example:
        ```python
        self.expires_at = quorate.now() + timedelta(minutes=15)
        ```
    """
    clock = WORKER_CLOCK.get()
    return datetime.now(UTC) if clock is None else to_datetime(clock())


def to_datetime(unix_ms: int) -> datetime:
    return _EPOCH + timedelta(milliseconds=unix_ms)


def to_unix_ms(time: datetime) -> int:
    """Convert an aware time. It is rounded up, so that a task never runs early."""
    return to_milliseconds(time - _EPOCH)
