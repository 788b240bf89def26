"""What every check of a simulation raises or reports."""

from __future__ import annotations

import traceback


class Violation(Exception):
    """A promise was broken.  `check` is a short stable name, such as "election safety"; `text` says what was seen.

    `place` is where it showed, as places are called in traces; empty where it showed nowhere in particular.
    `at_s` is when, in true time, where that was long before it was found out.
    """

    def __init__(self, check: str, text: str, place: str = "", at_s: float | None = None) -> None:
        super().__init__(f"{check}: {text}")
        self.check = check
        self.text = text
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


def tell(error: BaseException) -> str:
    """An error of the user's code: what it is in the first line, then where it comes from."""
    return f"{type(error).__name__}: {error}\n{''.join(traceback.format_exception(error))}"
