"""Shows the progress of long-running commands: with rich on a terminal, and as periodic lines otherwise."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Self, TextIO

from quorate.cli.common.terminal import is_styled_terminal
from quorate.common.text import escape_controls

if TYPE_CHECKING:
    from quorate.cli.common.progress_bar import ProgressBar

LOG_INTERVAL_S = 10.0
"""The interval between progress lines when the output is not a terminal."""
REDRAW_INTERVAL_S = 0.1
"""The interval between redraws on a terminal."""


class ProgressDisplay:
    """A progress message with a bar or a spinner on a terminal, which is printed periodically otherwise.

    It draws only during `update` and starts no thread, so it cannot disturb a simulation or a measurement in the same
    process. Use it as a context manager, or call `clear` at the end.
    """

    def __init__(self, stream: TextIO, clock: Callable[[], float] = time.monotonic) -> None:
        self._stream = stream
        self._clock = clock
        self._bar: ProgressBar | None = None
        if is_styled_terminal(stream):
            from quorate.cli.common.progress_bar import ProgressBar

            self._bar = ProgressBar(stream, clock)
        self._next_update_at = clock() + (0.0 if self._bar else LOG_INTERVAL_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.clear()

    def update(self, get_text: Callable[[], str], done: int = 0, total: int | None = None) -> None:
        """Show the result of `get_text`, unless the last update was too recent.

        On a terminal, a bar shows `done` of `total` steps if the total is known.
        """
        now = self._clock()
        if now < self._next_update_at:
            return
        if self._bar:
            self._next_update_at = now + REDRAW_INTERVAL_S
            self._bar.draw(escape_controls(get_text()), done, total)
        else:
            self._next_update_at = now + LOG_INTERVAL_S
            self._stream.write(f"{escape_controls(get_text())}\n")
            self._stream.flush()

    def clear(self) -> None:
        """Erase the display before other output is printed. The next update shows it again."""
        if self._bar:
            self._bar.erase()


@contextmanager
def spinner(stream: TextIO, text: str) -> Iterator[None]:
    """Show a spinner on a terminal during a blocking call that cannot report its progress.

    A thread animates the spinner, so the block must not fork or run a simulation.
    """
    if not is_styled_terminal(stream):
        yield
        return
    from quorate.cli.common.progress_bar import ProgressBar

    bar = ProgressBar(stream, time.monotonic, animate=True)
    try:
        bar.draw(escape_controls(text), 0, None)
        yield
    finally:
        bar.erase()
