"""Draws progress on a terminal with rich. Commands use `quorate.cli.common.progress`, which imports this lazily."""

from __future__ import annotations

from collections.abc import Callable
from typing import TextIO

from rich.console import Group
from rich.constrain import Constrain
from rich.live import Live
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeElapsedColumn, TimeRemainingColumn
from rich.spinner import Spinner
from rich.text import Text

from quorate.cli.common.terminal import create_console, supports_unicode

RIGHT_MARGIN = 3
"""Room for the `^C` that the terminal echoes. If it wrapped, the first line of the display would not be erased."""


class ProgressBar:
    """A spinner with a message and, if the total is known, a bar with the elapsed and the remaining time.

    With `animate`, a thread redraws it until it is erased.
    """

    def __init__(self, stream: TextIO, clock: Callable[[], float], *, animate: bool = False) -> None:
        self._console = create_console(stream)
        self._animate = animate
        self._spinner = Spinner("dots" if supports_unicode(stream) else "line", style="cyan")
        self._progress = Progress(
            BarColumn(30, complete_style="cyan"),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            "elapsed",
            TimeRemainingColumn(),
            "left",
            console=self._console,
            get_time=clock,
        )
        self._live: Live | None = None

    def draw(self, text: str, done: int, total: int | None) -> None:
        """Draw the current state. A different total or a lower count starts a new phase, with its own times."""
        for task in self._progress.tasks:
            if task.total != total or task.completed > done:
                self._progress.remove_task(task.id)
        if total is not None:
            task_ids = self._progress.task_ids or [self._progress.add_task("", total=total)]
            self._progress.update(task_ids[0], completed=done)
        self._spinner.update(text=Text(text))
        if self._live is None:
            self._live = Live(
                console=self._console,
                auto_refresh=self._animate,
                refresh_per_second=10,
                transient=True,
                redirect_stdout=False,
                redirect_stderr=False,
            )
            self._live.start()
            # rich hides the cursor, which would stay hidden after Ctrl-Z or a fatal signal.
            self._console.show_cursor(True)
        width = max(self._console.width - RIGHT_MARGIN, 1)
        self._live.update(Constrain(Group(self._spinner, self._progress), width), refresh=True)

    def erase(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None
