"""JSON takes a bounded part of each turn of the loop, whoever it is for.

What a client sends is read in turns (`quorate.net.server.input_scheduler`), but that says little here: a small request
may mean much work, and answers come when they are ready, many at a time.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

TURN_US: Final = 3_000
PIECE_US: Final = 1_500
"""Of a long answer."""


class Pace:
    def __init__(self) -> None:
        self._room_us = TURN_US
        """Left of this turn."""
        self._waiting: deque[tuple[asyncio.Future[None], int]] = deque()
        self._is_due = False

    async def take(self, cost_us: int) -> None:
        """Wait for the turn to do something that takes about so long."""
        if self._waiting or self._room_us <= 0:
            turn = asyncio.get_running_loop().create_future()
            self._waiting.append((turn, cost_us))
            await turn
        else:
            self._room_us -= cost_us
            self._schedule()

    def _schedule(self) -> None:
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._begin_turn)

    def _begin_turn(self) -> None:
        self._is_due = False
        self._room_us = TURN_US
        while self._waiting and self._room_us > 0:
            turn, cost_us = self._waiting.popleft()
            if not turn.done():  # its client may have gone
                turn.set_result(None)
                self._room_us -= cost_us
        if self._room_us < TURN_US:
            self._schedule()
