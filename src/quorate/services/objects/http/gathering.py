"""Lets the requests of many separate callers start together, so that they share log entries and read index rounds.

A round of consensus costs every node more than a call does. Callers with a connection each, such as the threads and
processes of a web server, send their requests one by one, and would start a new round every few calls. Like
PostgreSQL's `commit_delay` with `commit_siblings`, the delay applies only while many callers are active.
"""

from __future__ import annotations

import asyncio
from typing import Final

WINDOW_S: Final = 0.025
MIN_CALLERS: Final = 32
"""Requests wait only if this many connections have sent one in the previous window: over 1,200 requests a second."""
GROUP_COUNT: Final = 3
"""The callers form this many groups, so that the clients, the node and the disks still work at the same time."""
MAX_DELAY_S: Final = 0.004


class RequestGatherer:
    """Delays requests that need a round of consensus until a share of the active callers has sent one."""

    def __init__(self) -> None:
        self._callers: set[object] = set()
        self._window_end_s = 0.0
        self._caller_count = 0
        """The number of callers in the previous window."""
        self._held: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def add(self, caller: object) -> asyncio.Future[None] | None:
        """Return a future that completes when a request of this caller may start, or None if it may start at once."""
        loop = asyncio.get_running_loop()
        if (now_s := loop.time()) >= self._window_end_s:
            self._caller_count = len(self._callers) if now_s < self._window_end_s + WINDOW_S else 0
            self._callers, self._window_end_s = set(), now_s + WINDOW_S
        self._callers.add(caller)
        if self._caller_count < MIN_CALLERS and not self._held:
            return None
        self._held.append(turn := loop.create_future())
        if len(self._held) >= self._caller_count // GROUP_COUNT:
            self._release()
        elif self._timer is None:
            self._timer = loop.call_later(MAX_DELAY_S, self._on_timer)
        return turn

    def stop(self) -> None:
        """Drop the waiting requests, whose connections the server has closed."""
        self._held = []
        self._release()

    def _on_timer(self) -> None:
        if len(self._held) == 1:
            self._caller_count = 0  # The connections may all belong to one sequential caller.
        self._release()

    def _release(self) -> None:
        """Let the waiting requests start in the next event loop iteration, in the order of their arrival."""
        if self._timer is not None:
            self._timer.cancel()
        held, self._held, self._timer = self._held, [], None
        for turn in held:
            if not turn.done():
                turn.set_result(None)
