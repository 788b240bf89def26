"""Measures the job queues in the local etcd store, so that their metrics are true while no worker runs.

A scrape starts a scan of all queues. A scan that does not finish within a few milliseconds continues in the background,
and the scrape gets the result of the previous one.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from math import inf
from typing import Final, TypeAlias

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import Steps
from quorate.net.wire.etcd.etcd_pb2 import RangeResponse
from quorate.net.wire.queue_stats import QueueStats, Reads, queue_name, read_queue_roots, read_queue_stats
from quorate.services.api import Group
from quorate.services.etcd.common.monitoring import QUEUE_AGE, QUEUE_JOBS, QUEUE_SCAN_AGE, QUEUE_UNATTENDED
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.monitoring import GaugeSamples

_Row: TypeAlias = tuple[bytes, QueueStats, float]
MAX_NAMED_QUEUES: Final = 100
MAX_LABEL_LENGTH: Final = 100
OTHER_QUEUES: Final = "(other)"
OLD_BACKLOG_S: Final = 60
"""A queue whose oldest job has waited this long is preferred for a series of its own."""
MAX_KEYS_PER_READ: Final = 10_000
"""Bounds the time of one step. Taken jobs beyond this number count as in flight, even if their worker has died."""
READ_WORK: Final = 8
REST_PER_WORK_MS: Final = 0.025
"""The pause after a scan, which keeps the scans below about 5% of a core however often the node is scraped."""


def serve_reads[T](store: EtcdStore, reads: Reads[T]) -> Steps[T]:
    """Run a computation of `queue_stats` on the local store, with one step for each batch of reads."""
    try:
        batch = next(reads)
        while True:
            responses = [RangeResponse(count=store.count(read.key, read.range_end)) for read in batch]
            for read, response in zip(batch, responses, strict=True):
                if response.count and not read.count_only:
                    for key in store.keys(read.key, read.range_end, read.limit or MAX_KEYS_PER_READ):
                        version = None if read.keys_only else store.get_at(key, store.revision)
                        response.kvs.add(key=key, value=version.value if version else b"")
            yield READ_WORK * (1 + len(batch)) + sum(len(response.kvs) for response in responses)
            batch = reads.send(responses)
    except StopIteration as stop:
        result: T = stop.value
        return result


class QueueMetrics:
    """Scans the job queues, and keeps the gauges of the latest scan."""

    def __init__(self, store: EtcdStore, group: Group, scheduler: Scheduler) -> None:
        self._store = store
        self._group = group
        self._scheduler = scheduler
        self._named: GaugeSamples = {}
        self._total: GaugeSamples = {}
        self._scanned_ms = 0
        self._next_scan_ms = -inf
        self._unattended: dict[bytes, tuple[int, KeyVersion | None]] = {}
        """By key prefix: since when jobs have waited without a worker, and the next plain job at the latest scan."""

    def samples(self, with_names: bool) -> GaugeSamples:
        """Start a scan if one is due, and return the latest result, which is empty until the first has finished."""
        now_ms = self._group.now_ms()
        if now_ms >= self._next_scan_ms:
            self._next_scan_ms = inf
            self._scheduler.start(self._scan_and_rest(now_ms), Priority.BACKGROUND)
        samples = self._named if with_names else self._total
        return samples and samples | {(QUEUE_SCAN_AGE, ()): (now_ms - self._scanned_ms) / 1000}

    def _scan_and_rest(self, now_ms: int) -> Steps[None]:
        total_work = 0
        try:
            for work in self._scan(now_ms):
                total_work += work
                yield work
        finally:
            self._next_scan_ms = self._group.now_ms() + int(total_work * REST_PER_WORK_MS)

    def _scan(self, now_ms: int) -> Iterator[int]:
        previous, self._unattended = self._unattended, {}
        troubled, healthy = list[_Row](), list[_Row]()
        for root in (yield from serve_reads(self._store, read_queue_roots())):
            stats = yield from serve_reads(self._store, read_queue_stats(root, self._group.wall_ms()))
            since_ms = now_ms
            for kind in stats.unserved:
                # A plain consumer has no key between two jobs, but the job that was next in line shows that it works.
                first_ms, job = previous.get(kind, (now_ms, None))
                if job is not None and self._store.get_at(job.key, self._store.revision) != job:
                    first_ms = now_ms
                self._unattended[kind] = first_ms, self._next_job(root) if kind == root else None
                since_ms = min(since_ms, first_ms)
            if any(stats):
                is_troubled = stats.dead or since_ms < now_ms or (stats.oldest_age_s or 0) > OLD_BACKLOG_S
                (troubled if is_troubled else healthy).append((root, stats, (now_ms - since_ms) / 1000))
        named, total = GaugeSamples(), GaugeSamples()
        for samples in named, total:
            _add(samples, OTHER_QUEUES, QueueStats(0, 0, 0, 0, 0, None), 0)
        for position, (root, stats, unattended_s) in enumerate(chain(troubled, healthy)):
            label = queue_name(root)[:MAX_LABEL_LENGTH] if position < MAX_NAMED_QUEUES else OTHER_QUEUES
            _add(named, label, stats, unattended_s)
            _add(total, OTHER_QUEUES, stats, unattended_s)
            yield READ_WORK
        self._named, self._total, self._scanned_ms = named, total, now_ms

    def _next_job(self, root: bytes) -> KeyVersion | None:
        """Return a plain job that any consumer would soon move."""
        for state in (b"waiting", b"later", b"taken"):
            for key in self._store.keys(root + state + b"/", root + state + b"0", 1):
                return self._store.get_at(key, self._store.revision)
        return None


def _add(samples: GaugeSamples, label: str, stats: QueueStats, unattended_s: float) -> None:
    """Add a queue to the series with this label, which have the sums of the counts and the maximums of the times."""
    counts = {"waiting": stats.waiting, "delayed": stats.delayed, "in_flight": stats.in_flight, "dead": stats.dead}
    for state, count in counts.items():
        samples[QUEUE_JOBS, (label, state)] = samples.get((QUEUE_JOBS, (label, state)), 0) + count
    for gauge, seconds in (QUEUE_AGE, stats.oldest_age_s or 0), (QUEUE_UNATTENDED, unattended_s):
        samples[gauge, (label,)] = max(samples.get((gauge, (label,)), 0), seconds)
