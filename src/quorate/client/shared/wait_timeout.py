"""Deadlines for waits on locks and jobs, which distinguish a resource that is still unavailable from an outage.

A timer alone cannot distinguish an empty queue from a cluster that did not respond. So when the caller's timeout
expires, a recipe reads the state once more, and reports `NotAcquired` or `QueueEmpty` only if the cluster confirms it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from math import inf
from typing import Any, Final

from quorate.client.etcd.errors import Unavailable
from quorate.net.failover import Failover

CONFIRM_TIMEOUT_S: Final = 2.0
"""How long the cluster may take to respond after the caller's timeout has expired."""


@asynccontextmanager
async def wait_deadline(
    timeout_s: float | None,
    operation: str,
    failover: Failover[Any],
    last_progress_s: Callable[[], float] = lambda: -inf,
) -> AsyncIterator[float | None]:
    """Yield the deadline for waiting on other clients, and abort the block if the cluster is unresponsive after it.

    Args:
        timeout_s: Seconds from now until the deadline. With `None` there is no deadline, and `None` is yielded.
        operation: Names the operation in the error message, for example "acquire lock 'printer'".
        failover: Knows which servers were tried, and whether any responds.
        last_progress_s: For a block that needs many requests, returns the loop time of the latest response.
            `CONFIRM_TIMEOUT_S` starts again at that time.

    Raises:
        Unavailable: Every server had failed at the deadline, or the block was still running `CONFIRM_TIMEOUT_S` later.
    """
    if timeout_s is None:
        yield None
        return
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + timeout_s
    timeout = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def expire() -> None:
        nonlocal timer
        # A timeout of 0 means "try once", and that attempt may have to reconnect first.
        is_disconnected = timeout_s > 0 and failover.have_all_failed
        if is_disconnected:
            timeout.reschedule(loop.time())
        else:
            timer = loop.call_later(CONFIRM_TIMEOUT_S, abort_if_stalled, loop.time())

    def abort_if_stalled(since_s: float) -> None:
        nonlocal timer
        if (progress_s := last_progress_s()) > since_s:
            timer = loop.call_at(progress_s + CONFIRM_TIMEOUT_S, abort_if_stalled, progress_s)
        else:
            timeout.reschedule(loop.time())

    timer = loop.call_at(deadline_s, expire)
    try:
        async with timeout:
            yield deadline_s
    except TimeoutError:
        if not timeout.expired():
            raise
        raise Unavailable(f"cannot {operation}: the cluster is unavailable; {failover.describe()}") from None
    finally:
        timer.cancel()


def has_passed(deadline_s: float | None) -> bool:
    """Return whether a deadline that `wait_deadline` yielded has been reached."""
    return deadline_s is not None and asyncio.get_running_loop().time() >= deadline_s
