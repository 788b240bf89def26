"""Finds empty containers and expired TTL nodes, so that the leader can delete them.

ZooKeeper checks all containers once a minute. It may delete a container that lost its last child a moment earlier, so a
program that restarts can find the parent of its znode missing. Here, a container must have been empty for a whole scan
interval, and each scan is spread over many ticks.

A TTL node expires when it has no children and its data has not been set for its TTL. ZooKeeper compares the mtime with
the leader's wall clock, so a new leader with a fast clock deletes TTL nodes early. Here, the TTL passes on the
leader's monotonic clock. The log's timestamps are unsuitable, because they stop advancing after a fast clock has been
corrected. Every node records when it applied each zxid, so a leader change does not restart a TTL. A node relies on the
log's timestamps only for the time before it started.

Source: `ContainerManager` of ZooKeeper 3.8.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.store import ZooKeeperStore

SCAN_INTERVAL_MS: Final = 30_000
"""Minimum time between the starts of two scans of the containers. A scan of very many znodes takes longer."""
TTL_SCAN_INTERVAL_MS: Final = 500
"""The same for TTL nodes, which need no grace period."""
SCAN_BATCH_SIZE: Final = 200
"""Maximum number of containers, and of TTL nodes, that are checked, and therefore deleted, in one tick."""
_THINNING_INTERVAL: Final = 256
"""`WriteAges` drops unneeded samples whenever it has added this many."""
_AGE_RESOLUTION: Final = 50
"""Dropping samples makes a write appear younger by at most its age divided by this."""


class WriteAges:
    """Tells how long ago this node applied a write, on its monotonic clock. It never overestimates.

    The samples get sparser with age, so about 2,000 of them cover a year.
    """

    __slots__ = ("_samples", "_start_log_time_ms", "_thin_at")

    def __init__(self, store: ZooKeeperStore, now_ms: int) -> None:
        self._samples = [(store.zxid, now_ms)]
        """(zxid, a time at which it had been applied), in ascending order."""
        self._start_log_time_ms = store.time_ms
        self._thin_at = _THINNING_INTERVAL

    def record(self, zxid: int, now_ms: int) -> None:
        """Note that all writes up to `zxid` have been applied."""
        samples = self._samples
        last_zxid, _ = samples[-1]
        if zxid > last_zxid:
            samples.append((zxid, now_ms))
        if len(samples) >= self._thin_at:
            kept = samples[:2]
            for index in range(2, len(samples) - 1):
                _, kept_ms = kept[-1]
                _, next_ms = samples[index + 1]
                if (next_ms - kept_ms) * _AGE_RESOLUTION > now_ms - next_ms:
                    kept.append(samples[index])
            self._samples = [*kept, samples[-1]]
            self._thin_at = len(kept) + _THINNING_INTERVAL

    def age_ms(self, zxid: int, log_time_ms: int, now_ms: int) -> int:
        """Return the minimum age of the write with this zxid and timestamp."""
        index = bisect_left(self._samples, (zxid,))
        if index == len(self._samples):
            return 0
        age_at_start_ms = 0 if index else self._start_log_time_ms - log_time_ms
        return age_at_start_ms + now_ms - self._samples[index][1]


class _Scan:
    """A periodic pass over a set of paths, in batches."""

    __slots__ = ("_next_start_ms", "_remaining")

    def __init__(self) -> None:
        self._next_start_ms = 0
        self._remaining: Iterator[bytes] | None = None
        """The paths that the current pass has not reached yet, or `None` between passes."""

    def start_if_due(self, paths: Iterable[bytes], now_ms: int, interval_ms: int) -> bool:
        """Start a new pass and return True, if the last one has ended and started at least `interval_ms` ago."""
        if self._remaining is not None or now_ms < self._next_start_ms:
            return False
        self._next_start_ms, self._remaining = now_ms + interval_ms, iter([*paths])
        return True

    def next_batch(self) -> list[bytes]:
        batch = [*islice(self._remaining or (), SCAN_BATCH_SIZE)]
        if len(batch) < SCAN_BATCH_SIZE:
            self._remaining = None
        return batch


class ContainerReaper:
    """Periodically scans the containers and TTL nodes in batches for those that can be deleted."""

    __slots__ = ("_ages", "_container_scan", "_previous_scan_zxid", "_scan_zxid", "_ttl_scan", "scan_interval_ms")

    def __init__(self) -> None:
        self.scan_interval_ms = SCAN_INTERVAL_MS
        """The simulator shortens this, because its clusters are short-lived."""
        self._ages: WriteAges | None = None
        self._container_scan = _Scan()
        self._ttl_scan = _Scan()
        self._scan_zxid = 0
        self._previous_scan_zxid = 0
        """The zxid at which the previous scan started. Only containers that were empty by then are deleted."""

    def start(self, store: ZooKeeperStore, now_ms: int) -> None:
        """Start measuring the age of TTL nodes. Call this once the node has caught up."""
        self._ages = WriteAges(store, now_ms)

    def tick(self, store: ZooKeeperStore, now_ms: int) -> None:
        """Note the store's progress. Followers do this too, because they may become the leader."""
        if self._ages is not None and store.tree.ttls:
            self._ages.record(store.zxid, now_ms)

    def find_deletions(self, store: ZooKeeperStore, now_ms: int) -> list[bytes]:
        """Check the next batch of znodes, and return a command for each one that can be deleted."""
        tree = store.tree
        if self._container_scan.start_if_due(tree.containers, now_ms, self.scan_interval_ms):
            self._previous_scan_zxid, self._scan_zxid = self._scan_zxid, store.zxid
        self._ttl_scan.start_if_due(tree.ttls, now_ms, TTL_SCAN_INTERVAL_MS)
        deletions = [
            commands.delete_container(path)
            for path in self._container_scan.next_batch()
            if (zxid := tree.emptied_at(path)) is not None and zxid <= self._previous_scan_zxid
        ]
        for path in self._ttl_scan.next_batch():
            if (write := tree.last_ttl_write(path)) is not None:
                mzxid, mtime_ms = write
                if self._ages is not None and self._ages.age_ms(mzxid, mtime_ms, now_ms) > tree.ttls[path]:
                    deletions.append(commands.delete_ttl_node(path, mzxid))
        return deletions
