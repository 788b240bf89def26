"""Turns for a listener that gets none from a node."""

from __future__ import annotations

import asyncio
import time

from quorate.net.server.input_scheduler import Turns


def own_turns() -> Turns:
    """They follow the loop that is running when they are used."""
    return Turns(_loop_clock, lambda then: asyncio.get_running_loop().call_soon(then))


def _loop_clock() -> float:
    """uvloop's clock stands still within a turn.  A simulated loop must never see real time."""
    loop = asyncio.get_running_loop()
    return time.perf_counter() if type(loop).__module__ == "uvloop" else loop.time()
