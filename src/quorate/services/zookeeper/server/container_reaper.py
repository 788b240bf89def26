"""Finds container znodes that have been empty for a while, so that the leader can delete them.

ZooKeeper checks all containers once a minute. It may delete a container that lost its last child a moment earlier, so a
program that restarts can find the parent of its znode missing. Here, a container must have been empty for a whole scan
interval, and each scan is spread over many ticks.

Source: `ContainerManager` of ZooKeeper 3.8.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from quorate.services.zookeeper.store.store import Store

SCAN_INTERVAL_MS: Final = 30_000
"""Minimum time between the starts of two scans. A scan of very many containers takes longer."""
SCAN_BATCH_SIZE: Final = 200
"""Maximum number of containers that are checked, and therefore deleted, in one tick."""


class ContainerReaper:
    """Periodically scans the container znodes in batches for those that have stayed empty and can be deleted."""

    __slots__ = ("_next_scan_ms", "_previous_scan_zxid", "_remaining", "_scan_zxid", "scan_interval_ms")

    def __init__(self) -> None:
        self.scan_interval_ms = SCAN_INTERVAL_MS
        """The simulator shortens this, because its clusters are short-lived."""
        self._next_scan_ms = 0
        self._remaining: Iterator[bytes] = iter(())
        """The paths that the current scan has not reached yet."""
        self._scan_zxid = 0
        self._previous_scan_zxid = 0
        """The zxid at which the previous scan started. Only containers that were empty by then are deleted."""

    def find_deletable(self, store: Store, now_ms: int) -> list[bytes]:
        """Check the next batch of containers, and return the paths of those that can be deleted."""
        paths = [*islice(self._remaining, SCAN_BATCH_SIZE)]
        if not paths and now_ms >= self._next_scan_ms:
            self._next_scan_ms = now_ms + self.scan_interval_ms
            self._previous_scan_zxid, self._scan_zxid = self._scan_zxid, store.zxid
            self._remaining = iter([*store.tree.containers])
        emptied_at = store.tree.emptied_at
        return [path for path in paths if (zxid := emptied_at(path)) is not None and zxid <= self._previous_scan_zxid]
