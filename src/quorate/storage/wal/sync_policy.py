"""Decides whether to sync the WAL on the event loop or in a worker thread, based on measured latency.

An inline sync is faster on a fast disk, but it blocks the event loop until the disk responds. A threaded sync adds a
thread switch, and its completion may wait behind other work on a busy loop, but heartbeats continue while the disk is
slow. See "How to sync" in docs/internals/storage.md.
"""

from __future__ import annotations

from typing import Final

SLOW_SYNC_MS: Final = 5.0
"""Inline syncs that take longer than this on average block the event loop too much."""
FAST_SYNC_MS: Final = 2.0
_EWMA_WEIGHT: Final = 0.125
_INITIAL_PROBE_INTERVAL: Final = 32
_MAX_PROBE_INTERVAL: Final = 4096


class SyncPolicy:
    """Chooses between inline and threaded WAL syncs from a moving average of their durations.

    Check `use_thread` before every sync, and pass the sync's duration to `observe` afterwards.

    The duration of a threaded sync includes the thread switch and event loop lag. A low value proves that the disk is
    fast, but a high value says little about it. The policy therefore occasionally runs one sync inline as a probe. It
    never does so right after a slow threaded sync, because probing a hung disk would delay heartbeats.
    """

    def __init__(self) -> None:
        self._estimate_ms = 0.0
        self._is_threaded = False
        self._is_probing = False
        self._probe_interval = _INITIAL_PROBE_INTERVAL
        self._syncs_until_probe = 0

    @property
    def use_thread(self) -> bool:
        """Whether the next sync should run in a worker thread."""
        return self._is_threaded and not self._is_probing

    @property
    def estimate_ms(self) -> float:
        """The exponentially weighted moving average of the sync durations."""
        return self._estimate_ms

    def observe(self, duration_ms: float) -> None:
        """Record the duration of a sync that was run in the mode that `use_thread` indicated."""
        self._estimate_ms += _EWMA_WEIGHT * (duration_ms - self._estimate_ms)
        if self._is_probing:
            self._end_probe(duration_ms)
        elif not self._is_threaded:
            if self._estimate_ms > SLOW_SYNC_MS:
                self._is_threaded = True
                self._syncs_until_probe = self._probe_interval
        else:
            if self._estimate_ms < FAST_SYNC_MS:
                # The probes may have backed off during a burst of large writes that has now ended.
                self._syncs_until_probe = min(self._syncs_until_probe, _INITIAL_PROBE_INTERVAL)
            self._syncs_until_probe -= 1
            self._is_probing = self._syncs_until_probe <= 0 and duration_ms < 4 * SLOW_SYNC_MS

    def _end_probe(self, duration_ms: float) -> None:
        """Return to inline syncs if the probe was fast. Otherwise, double the number of syncs until the next probe."""
        self._is_probing = False
        if duration_ms < FAST_SYNC_MS:
            self._is_threaded = False
            self._estimate_ms = duration_ms
            self._probe_interval = _INITIAL_PROBE_INTERVAL
        else:
            self._probe_interval = min(2 * self._probe_interval, _MAX_PROBE_INTERVAL)
            self._syncs_until_probe = self._probe_interval
