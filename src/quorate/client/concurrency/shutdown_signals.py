"""Tells a cancellation that SIGINT or SIGTERM has caused from one that a timeout has caused.

`asyncio.run` reacts to these signals by cancelling tasks, and its `CancelledError` is the same as that of
`asyncio.timeout`. asyncio offers no other way to ask for the cause, so a forwarding handler counts the signals while
the answer is needed. Signals without a Python handler are left alone.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from dataclasses import dataclass
from types import FrameType
from typing import Any, Final

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


@dataclass(frozen=True, slots=True, repr=False)
class _ForwardingHandler:
    """Notifies the open watches of a signal, and then calls the program's handler."""

    handler: Callable[[int, FrameType | None], Any]

    def __call__(self, number: int, frame: FrameType | None) -> None:
        for watch in _WATCHES:
            watch.has_signal = True
        _restore_handlers()  # `asyncio.run` removes its own handler only if it finds that installed.
        self.handler(number, frame)


class ShutdownWatch:
    """Records whether SIGINT or SIGTERM arrives between `start` and `stop`.

    It does nothing outside the main thread, because signals cancel no tasks there.
    """

    def __init__(self) -> None:
        self.has_signal = False

    def start(self) -> None:
        if threading.current_thread() is threading.main_thread():
            _WATCHES.add(self)
            for number in _SIGNALS:
                if callable(handler := signal.getsignal(number)) and not isinstance(handler, _ForwardingHandler):
                    signal.signal(number, _ForwardingHandler(handler))

    def stop(self) -> None:
        """Stop recording. The last watch restores the program's handlers, unless it has installed others since."""
        _WATCHES.discard(self)
        if not _WATCHES and threading.current_thread() is threading.main_thread():
            _restore_handlers()


def _restore_handlers() -> None:
    for number in _SIGNALS:
        if isinstance(handler := signal.getsignal(number), _ForwardingHandler):
            signal.signal(number, handler.handler)


_WATCHES: Final[set[ShutdownWatch]] = set()
