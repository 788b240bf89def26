"""Creates an `InputScheduler` from the running event loop and its clock, for a server that runs without a node."""

from __future__ import annotations

import asyncio
import time

from quorate.net.server.input_scheduler import InputScheduler


def default_input_scheduler() -> InputScheduler:
    """Return a scheduler that uses whichever event loop is running when it is called."""
    return InputScheduler(_loop_clock, lambda callback: asyncio.get_running_loop().call_soon(callback))


def _loop_clock() -> float:
    """Return the time in seconds.

    uvloop's clock is frozen within an iteration, but a simulated loop must never see real time.
    """
    loop = asyncio.get_running_loop()
    return time.perf_counter() if type(loop).__module__ == "uvloop" else loop.time()
