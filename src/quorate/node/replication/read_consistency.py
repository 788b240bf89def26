"""Reads on four levels, the same under every service (docs/consistency.md).

    strong      a read barrier that began after the call: all that was answered anywhere before is in the store
    bounded     the newest barrier that passed here began recently enough, by this node's clock
    session     what the client's token stands for is applied here
    eventual    at once

Where a weaker level does not hold yet, a barrier makes it hold.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.services.api import Freshness, Level, Reading


class FreshReads:
    """Of one group on one node."""

    def __init__(
        self, clock: Callable[[], float], barrier: Callable[[Callable[[bool], None]], None], token: Callable[[], int]
    ) -> None:
        """`clock` in seconds: the precise one.  The loop's stands still while a turn goes on, however long."""
        self._clock: Final = clock
        self._barrier: Final = barrier
        self._token: Final = token
        self._as_of_s = -math.inf
        """All that was answered anywhere before this moment is applied here."""
        self._renewing = False
        """A barrier is under way for which nobody waits."""

    def read(self, freshness: Freshness, applied_position: int, done: Callable[[Reading | None], None]) -> None:
        asked_s = self._clock()
        age_s = asked_s - self._as_of_s
        level = freshness.level
        if level is Level.BOUNDED:
            holds = age_s * 1000 <= freshness.max_age_ms
            if holds and age_s * 2000 > freshness.max_age_ms and not self._renewing:
                # Whoever reads often need never wait.
                self._renewing = True
                self._barrier(partial(self._renewed, asked_s))
        else:
            holds = level is Level.EVENTUAL or (level is Level.SESSION and freshness.token <= applied_position)
        if holds:
            done(Reading(level, None if age_s == math.inf else math.ceil(age_s * 1000), self._token()))
        else:
            self._barrier(partial(self._passed, asked_s, done))

    def _renewed(self, asked_s: float, passed: bool) -> None:
        self._renewing = False
        if passed:
            self._as_of_s = max(self._as_of_s, asked_s)

    def _passed(self, asked_s: float, done: Callable[[Reading | None], None], passed: bool) -> None:
        if passed:
            self._as_of_s = max(self._as_of_s, asked_s)
        done(Reading(Level.STRONG, 0, self._token()) if passed else None)
