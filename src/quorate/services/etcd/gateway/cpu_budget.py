"""Limits the CPU time that JSON conversion takes in one event loop iteration, across all clients.

`quorate.net.server.input_scheduler` already limits how much input is read per iteration, but that is not enough here. A
small request can cause a lot of work, and many responses can become ready at the same moment.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

ITERATION_BUDGET_US: Final = 3_000
CHUNK_COST_US: Final = 1_500
"""Estimated time to encode one chunk of a large response."""


class CpuBudget:
    """Limits the CPU time of the etcd gateway's JSON conversions per event loop iteration, in FIFO order."""

    def __init__(self) -> None:
        self._remaining_us = ITERATION_BUDGET_US
        """Budget left in the current iteration."""
        self._waiters: deque[tuple[asyncio.Future[None], int]] = deque()
        self._refill_scheduled = False

    async def acquire(self, cost_us: int) -> None:
        """Wait until there is budget left, then charge `cost_us` microseconds of estimated work to it."""
        if self._waiters or self._remaining_us <= 0:
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append((waiter, cost_us))
            await waiter
        else:
            self._remaining_us -= cost_us
            self._schedule_refill()

    def _schedule_refill(self) -> None:
        if not self._refill_scheduled:
            self._refill_scheduled = True
            asyncio.get_running_loop().call_soon(self._refill)

    def _refill(self) -> None:
        self._refill_scheduled = False
        self._remaining_us = ITERATION_BUDGET_US
        while self._waiters and self._remaining_us > 0:
            waiter, cost_us = self._waiters.popleft()
            if not waiter.done():  # cancelled if the client has disconnected
                waiter.set_result(None)
                self._remaining_us -= cost_us
        if self._remaining_us < ITERATION_BUDGET_US:
            self._schedule_refill()
