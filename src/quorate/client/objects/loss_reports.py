"""Reports a lost session to every task or thread that shares the client, and not only to the one that met the loss."""

from __future__ import annotations

import asyncio
import threading
from weakref import WeakSet

from quorate.client.concurrency.portal import CALLING_THREAD
from quorate.errors import SessionLost


class LossReports:
    """The callers that have yet to learn that one session has ended.

    Any task or thread that exists at that moment may have made one of the lost writes. Listing them then costs nothing
    for other requests, and includes a task whose writes ran in child tasks.
    """

    def __init__(self, *, is_blocking: bool) -> None:
        self._is_blocking = is_blocking
        self._uninformed: WeakSet[object] = WeakSet()

    def on_session_ended(self) -> None:
        self._uninformed = WeakSet(threading.enumerate() if self._is_blocking else asyncio.all_tasks())

    def on_reported(self) -> None:
        """Record that the current caller receives `SessionLost`."""
        self._uninformed.discard(self._caller())

    def check(self) -> None:
        """Raise `SessionLost`, once, if the current caller has not received it for the latest loss."""
        if self._uninformed and self._caller() in self._uninformed:
            self.on_reported()
            raise SessionLost(
                "not executed: another request of this client has found that earlier writes were lost; check or repeat "
                "your recent writes, and continue in the new session"
            )

    def _caller(self) -> object:
        return CALLING_THREAD.get(threading.current_thread()) if self._is_blocking else asyncio.current_task()
