"""Simulates a signal handler that raises an exception at a chosen point."""

from __future__ import annotations

import gc
import itertools
import sys
from collections.abc import Callable
from types import FrameType


class SignalTimeoutError(Exception):
    """Raised by the simulated signal handler."""


def is_interrupted(work: Callable[[], object], step: int) -> bool:
    """Run `work`, raise `SignalTimeoutError` at interruption point number `step`, and return whether it was reached.

    Signal handlers can run when a function starts and when a C call returns.
    """
    steps = itertools.count()

    def handler(frame: FrameType, event: str, argument: object) -> None:
        is_weakref_callback = frame.f_code.co_name == "_remove"
        if event in ("call", "c_return") and not is_weakref_callback and next(steps) == step:
            raise SignalTimeoutError

    try:
        gc.disable()  # finalizers would swallow the exception
        sys.setprofile(handler)
        work()
        sys.setprofile(None)
    except SignalTimeoutError:
        return True
    finally:
        sys.setprofile(None)
        gc.enable()
    return False
