"""Detects whether SIGINT or SIGTERM has caused a cancellation, as opposed to a timeout.

`asyncio.run` reacts to these signals by cancelling tasks, and its `CancelledError` is the same as that of
`asyncio.timeout`. asyncio offers no other way to ask for the cause, so a forwarding handler counts the signals while
the answer is needed. Signals without a Python handler are left alone.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


class _ForwardingHandler:
    """Notifies its watches of a signal, and then calls the program's handler."""

    def __init__(self, number: int, handler: Callable[[int, FrameType | None], Any]) -> None:
        self._number = number
        self._handler = handler
        self.watches: set[ShutdownWatch] = set()

    def __call__(self, number: int, frame: FrameType | None) -> None:
        for watch in self.watches:
            watch.has_signal = True
        for each in _SIGNALS:  # `asyncio.run` removes its own handler only if it finds that installed.
            if isinstance(installed := signal.getsignal(each), _ForwardingHandler):
                installed.uninstall()
        self._handler(number, frame)

    def uninstall(self) -> None:
        """Restore the program's handler, unless the program has installed another one since."""
        installed: object = signal.getsignal(self._number)
        if installed is self:
            # If a job outlasts the main task, this restores the handler of a finished `asyncio.run`. That handler
            # raises `KeyboardInterrupt`, like the default one.
            signal.signal(self._number, self._handler)


class ShutdownWatch:
    """Records whether SIGINT or SIGTERM arrives between `start` and `stop`.

    It does nothing outside the main thread, because signals cancel no tasks there.
    """

    def __init__(self) -> None:
        self.has_signal = False
        self._handlers: list[_ForwardingHandler] = []

    def start(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        for number in _SIGNALS:
            if callable(handler := signal.getsignal(number)):
                if not isinstance(handler, _ForwardingHandler):
                    signal.signal(number, handler := _ForwardingHandler(number, handler))
                handler.watches.add(self)
                self._handlers.append(handler)

    def stop(self) -> None:
        """Stop recording. The last watch restores the program's handlers."""
        while self._handlers:
            handler = self._handlers.pop()
            handler.watches.discard(self)
            # The garbage collector can close an abandoned coroutine in any thread.
            if not handler.watches and threading.current_thread() is threading.main_thread():
                handler.uninstall()
