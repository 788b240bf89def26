"""The `Violation` exception, which names the simulator check that failed and describes what was observed and where."""

from __future__ import annotations

import traceback

from quorate.player.text import Text


class Violation(Exception):
    """A guarantee of the system was violated during a simulated run.

    Attributes:
        check: Short, stable name of the check, such as "election safety".
        text: Description of what was observed.
        report: The check and the description, for the laboratory. The checks that its reader can make fail pass a
            `Text`, which has a translation.
        place: Name of the machine where it was observed, as used in traces. Empty if there is no specific machine.
        at_s: True time of the violation, if it occurred long before it was detected.
    """

    def __init__(self, check: str, text: Text | str, place: str = "", at_s: float | None = None) -> None:
        super().__init__(f"{check}: {text}")
        self.check = check
        self.text = str(text)
        self.report = Text("{check}: {text}", check=Text(check), text=text)
        self.place = place
        self.at_s = at_s

    def caused_by(self, error: BaseException | None) -> Violation:
        """Record the exception behind this violation, so that reports show its traceback. Returns `self`."""
        self.__cause__ = error
        return self

    def details(self) -> str:
        """Return `text`, followed by the traceback of the exception that caused the violation, if there is one."""
        if self.__cause__ is None:
            return self.text
        return f"{self.text}\n{''.join(traceback.format_exception(self.__cause__))}"


def format_error(error: BaseException) -> str:
    """Format an exception from user code as a one-line summary followed by its traceback."""
    return f"{type(error).__name__}: {error}\n{''.join(traceback.format_exception(error))}"
