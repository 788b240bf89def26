"""The handle of a callback that is scheduled on a simulated event loop."""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from typing import Any


class Handle:
    """A scheduled callback, with the interface of `asyncio.Handle` and `asyncio.TimerHandle`.

    Like uvloop's handles, it does not inherit from them. Without their debug mode, it is much faster to create.
    """

    __slots__ = ("_when", "args", "callback", "context", "is_cancelled")

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: contextvars.Context, when: float = 0.0
    ) -> None:
        self.callback = callback
        self.args = args
        self.context = context
        self.is_cancelled = False
        self._when = when

    def cancel(self) -> None:
        self.is_cancelled = True
        self.callback, self.args = _do_nothing, ()  # Release the references, as asyncio does.

    def cancelled(self) -> bool:
        return self.is_cancelled

    def when(self) -> float:
        return self._when


def _do_nothing() -> None:
    pass
