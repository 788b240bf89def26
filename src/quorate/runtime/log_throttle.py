"""Rate-limits log messages so that a misbehaving client cannot fill the disk with them."""

from __future__ import annotations


class LogLimiter:
    """Limits how many diagnostic log lines of each category are written per time interval.

    Categories are never evicted, so they must be constants in the code and never text supplied by a client.
    """

    __slots__ = ("_interval_ms", "_max_lines", "_windows")

    def __init__(self, interval_ms: int = 1_000, max_lines: int = 10) -> None:
        self._interval_ms = interval_ms
        self._max_lines = max_lines
        self._windows: dict[str, tuple[int, int]] = {}
        """Maps each category to the start of its current interval and the number of attempts since then."""

    def allow(self, category: str, now_ms: int) -> int | None:
        """Count an attempt to log a line of `category`, and decide whether it may be written.

        Returns:
            `None` if the line must be dropped. Otherwise, the number of lines of this category that were dropped since
            the last one was written.
        """
        start_ms, attempts = self._windows.get(category, (now_ms, 0))
        if now_ms - start_ms >= self._interval_ms:
            self._windows[category] = (now_ms, 1)
            return max(0, attempts - self._max_lines)
        self._windows[category] = (start_ms, attempts + 1)
        return 0 if attempts < self._max_lines else None
