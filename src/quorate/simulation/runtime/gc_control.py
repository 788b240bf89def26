"""Disables garbage collection and logging during a run, so that finalizers cannot make it nondeterministic."""

from __future__ import annotations

import gc
import logging
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def isolated_run() -> Iterator[None]:
    """Disable garbage collection, logging and reports of unraisable exceptions during a run.

    The collector would run the `finally` blocks of abandoned coroutines at times that depend on what else the process
    has done. Instead, they run at the end, on dead machines, and any exceptions that they raise are ignored.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    previous_hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
    previous_level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with warnings.catch_warnings():
            # A machine can be killed after a coroutine is created and before its first step.
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            yield
    finally:
        logging.disable(previous_level)
        sys.unraisablehook = previous_hook
        if was_enabled:
            gc.enable()
