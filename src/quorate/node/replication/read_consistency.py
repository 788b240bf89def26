"""Decides when a local read can be served: at strong, bounded, session or eventual consistency.

    strong      waits for a read index that was requested after the read began
    bounded     requires that the last completed read index was requested recently enough, by this node's clock
    session     requires that the index in the client's session token has been applied on this node
    eventual    is served immediately

If the condition of a weaker level is not met, the read falls back to a read index.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.services.api import ConsistencyLevel, ReadInfo, ReadOptions


class ReadConsistencyGate:
    """Delays a read of a replica's local store until it meets the strong, bounded, session or eventual level."""

    def __init__(
        self,
        clock: Callable[[], float],
        read_index: Callable[[Callable[[bool], None]], None],
        session_token: Callable[[], int],
    ) -> None:
        """`clock` must be the precise clock, in seconds.

        The event loop's clock does not advance during an iteration, however long.
        """
        self._clock: Final = clock
        self._read_index: Final = read_index
        self._session_token: Final = session_token
        self._fresh_as_of_s = -math.inf
        """The local store reflects everything that any node had returned to a client before this time."""
        self._is_refreshing = False
        """Whether a background read index, which no client is waiting for, is in flight."""

    def read(self, options: ReadOptions, applied_index: int, callback: Callable[[ReadInfo | None], None]) -> None:
        """Invoke `callback` once the local store satisfies the requested level. See `Group.read`."""
        requested_s = self._clock()
        age_s = requested_s - self._fresh_as_of_s
        level = options.level
        if level is ConsistencyLevel.BOUNDED:
            is_satisfied = age_s * 1000 <= options.max_age_ms
            if is_satisfied and age_s * 2000 > options.max_age_ms and not self._is_refreshing:
                # Refresh in the background at half the maximum age, so that a frequent reader never has to wait.
                self._is_refreshing = True
                self._read_index(partial(self._on_refreshed, requested_s))
        else:
            is_satisfied = level is ConsistencyLevel.EVENTUAL or (
                level is ConsistencyLevel.SESSION and options.token <= applied_index
            )
        if is_satisfied:
            callback(ReadInfo(level, None if age_s == math.inf else math.ceil(age_s * 1000), self._session_token()))
        else:
            self._read_index(partial(self._on_read_index, requested_s, callback))

    def _on_refreshed(self, requested_s: float, confirmed: bool) -> None:
        self._is_refreshing = False
        if confirmed:
            self._fresh_as_of_s = max(self._fresh_as_of_s, requested_s)

    def _on_read_index(self, requested_s: float, callback: Callable[[ReadInfo | None], None], confirmed: bool) -> None:
        if confirmed:
            self._fresh_as_of_s = max(self._fresh_as_of_s, requested_s)
        callback(ReadInfo(ConsistencyLevel.STRONG, 0, self._session_token()) if confirmed else None)
