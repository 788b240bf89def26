"""Commands that may take long are done in steps (`runtime.steps`), in which 1 is about the creation of a znode."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from quorate.runtime.steps import Steps, sort_keys

STEP: Final = 50
"""After so many operations a command should yield."""
WORK_AT_ONCE: Final = 250
"""The store returns from one call after about so much: two milliseconds."""
SORTING_COST: Final = 100
"""Of `services.steps.SORTED_AT_ONCE` paths."""
EVENTS_AT_ONCE: Final = 500
"""Of one command.  Hundreds of clients may have to be told of each."""


def sort_in_steps(paths: Iterable[bytes]) -> Steps[list[bytes]]:
    """Of this moment."""
    return sort_keys([*paths], SORTING_COST)
