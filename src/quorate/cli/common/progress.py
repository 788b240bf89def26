"""A progress line for long-running commands, redrawn in place on a terminal and printed periodically otherwise."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from typing import TextIO

LOG_INTERVAL_S = 10.0
"""The interval between progress lines when the output is not a terminal."""
REDRAW_INTERVAL_S = 0.1
"""The interval between redraws of the progress line on a terminal."""


class ProgressLine:
    """A progress message that is redrawn in place on a terminal, and printed periodically otherwise."""

    def __init__(self, stream: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        self._stream = stream
        self._clock = clock
        self._is_terminal = stream.isatty()
        self._next_update_at = clock() + (0.0 if self._is_terminal else LOG_INTERVAL_S)

    def update(self, get_text: Callable[[], str]) -> None:
        """Show the result of `get_text`, unless the last update was too recent."""
        now = self._clock()
        if now < self._next_update_at:
            return
        if self._is_terminal:
            self._next_update_at = now + REDRAW_INTERVAL_S
            width = shutil.get_terminal_size().columns
            self._stream.write(f"\r{get_text()[: width - 1]}\x1b[K")
        else:
            self._next_update_at = now + LOG_INTERVAL_S
            self._stream.write(f"{get_text()}\n")
        self._stream.flush()

    def clear(self) -> None:
        """Erase the progress line before other output is printed."""
        if self._is_terminal:
            self._stream.write("\r\x1b[K")
            self._stream.flush()
