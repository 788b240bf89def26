"""Caches the results of requests in the objects store, so that no retry takes effect twice.

A result with a timestamped id is kept for a minute, and a request with an older id is rejected. No request can
therefore take effect twice, although results are evicted. Only a `Sweep` deletes a result with an opaque id.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final
from zlib import crc32

import msgspec

from quorate.services.common.table import ROW_OVERHEAD_BYTES, Rows, Table
from quorate.services.objects.store.commands import (
    CHECKSUM_BYTES,
    OPAQUE_PREFIX,
    TIMESTAMP_BYTES,
    CachedResult,
    key_timestamp_ms,
    time_prefix,
)

MAX_RESULTS: Final = 500_000
MAX_RESULTS_BYTES: Final = 256 << 20
"""Above either limit, the oldest results are evicted early and their request ids are rejected."""
MIN_AGE_MS: Final = 5_000
"""`MAX_RESULTS_BYTES` evicts no younger results, or a few large ones would get every client's current ids rejected. The
storage quota bounds the excess.
"""
MAX_RANGES: Final = 8
MIN_GAP_MS: Final = 60_000
"""Ranges that are closer than this are merged."""


_decode_result: Final = msgspec.msgpack.Decoder(CachedResult).decode


def cached_result_slot(data: bytes) -> int | None:
    """Return the slot of an encoded `CachedResult`, or None if it has none. `Commit` does not check the encoding."""
    try:
        return _decode_result(data).slot
    except msgspec.MsgspecError:
        return None


def cached_result_caller(data: bytes) -> str:
    """Return the caller of an encoded `CachedResult`, which is empty if it has no name."""
    try:
        return _decode_result(data).caller or ""
    except msgspec.MsgspecError:
        return ""


def supersedes(new: bytes, old: bytes) -> bool:
    """Return whether one encoded `CachedResult` may replace another."""
    try:
        result = _decode_result(new)
        return _decode_result(old).yields_to(result.generation, result.fingerprint, result.caller)
    except msgspec.MsgspecError:
        return False


def merge_results(present: bytes, adopted: bytes) -> bytes:
    """Return the result without a slot that replaces two different results with the same request id."""
    # A result with a slot is newer than one that was already merged.
    for data in (present, adopted):
        if cached_result_slot(data) is not None:
            return msgspec.msgpack.encode(msgspec.structs.replace(_decode_result(data), slot=None))
    return present


class EvictedRanges:
    """The time ranges of evicted request results, in which the objects store rejects retries that could run twice.

    A request with a timestamp in one of the ranges may already have been executed, so the store must reject it.

    A single high-water mark would be enough if time never went back. With ranges, the store can return to the correct
    time after a leader with a fast clock: the jump has left a gap in which no result was ever deleted.
    """

    __slots__ = ("end_ms", "ranges")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        self.ranges = [*ranges]
        """Sorted, disjoint, half-open ranges of Unix milliseconds."""
        self.end_ms = self.ranges[-1][1] if self.ranges else 0

    def add(self, start_ms: int, end_ms: int) -> None:
        """Cover the half-open range. Merging may cover more, which is safe."""
        merged: list[tuple[int, int]] = []
        for start, end in sorted([*self.ranges, (start_ms, end_ms)]):
            if merged and start - merged[-1][1] < MIN_GAP_MS:
                merged[-1] = (merged[-1][0], max(merged[-1][1], end))
            else:
                merged.append((start, end))
        if len(merged) > MAX_RANGES:
            index = min(range(MAX_RANGES), key=lambda index: merged[index + 1][0] - merged[index][1])
            merged[index : index + 2] = [(merged[index][0], merged[index + 1][1])]
        self.ranges = merged
        self.end_ms = merged[-1][1]

    def add_keys(self, keys: Sequence[bytes]) -> None:
        """Cover the timestamps of these sorted result keys."""
        first_ms, last_ms = key_timestamp_ms(keys[0]), key_timestamp_ms(keys[-1])
        if last_ms - first_ms < MIN_GAP_MS:
            self.add(first_ms, last_ms + 1)
        else:
            self.add_keys(keys[: len(keys) // 2])
            self.add_keys(keys[len(keys) // 2 :])

    def next_free_ms(self, time_ms: int) -> int:
        """Return the earliest time at or after `time_ms` that no range covers."""
        if time_ms < self.end_ms:
            for start, end in self.ranges:
                if start <= time_ms < end:
                    return end
        return time_ms


class CallerUsage:
    """The memory that each caller's results with opaque ids use. It is derived from the rows, and not in snapshots."""

    def __init__(self) -> None:
        self._bytes: dict[str, int] = {}

    def charge(self, key: bytes, encoded_result: bytes, sign: int = 1) -> None:
        """Count a result and its index row, or stop counting them if `sign` is -1."""
        caller = cached_result_caller(encoded_result)
        size_bytes = 2 * (ROW_OVERHEAD_BYTES + TIMESTAMP_BYTES + len(key)) + len(encoded_result)
        if total_bytes := self._bytes.get(caller, 0) + sign * size_bytes:
            self._bytes[caller] = total_bytes
        else:
            del self._bytes[caller]

    def load(self, rows: Rows) -> None:
        """Count the results among rows of a snapshot."""
        for key, _, encoded_result in rows:
            if key >= OPAQUE_PREFIX:
                self.charge(key, encoded_result)

    def has_room_for(self, caller: str, limit_bytes: int) -> bool:
        """Return whether a caller may add a result to a cache of this size.

        An evicted result would let a retry run again, so room has to be kept for other callers in advance. A caller may
        hold seven times as much as is still free ("dynamic thresholds", Choudhury and Hahne, 1998). Concurrent requests
        can take a caller beyond its seven eighths, and that excess does not count against the others.
        """
        eighth = limit_bytes // 8
        free_bytes = 8 * eighth - sum([min(used_bytes, 7 * eighth) for used_bytes in self._bytes.values()])
        return self._bytes.get(caller, 0) < 7 * free_bytes


class ResultCache:
    """The cached results of one shard, and the window of timestamps in which it accepts request ids."""

    def __init__(self) -> None:
        self.rows = Table()
        """Maps result keys to encoded `CachedResult`s."""
        self.opaque_index = Table()
        """Orders the opaque keys in `rows` by commit time."""
        self.renewals = Table()
        """Maps the key of an opaque result to a time that replaces an earlier one in `opaque_index`."""
        self.opaque_bytes = 0
        """Total size of the results with opaque ids."""
        self.callers = CallerUsage()
        self.evicted = EvictedRanges()
        self.horizon_ms = 0
        """Requests with earlier timestamps are rejected, and their results may be evicted."""
        self._horizon_key = time_prefix(0)
        """The smallest result key that a request at or after the horizon can have."""

    def __len__(self) -> int:
        return len(self.rows)

    def add(self, results: Iterable[tuple[bytes, bytes]], revision: int, time_ms: int) -> None:
        """Store the results of a commit, given as pairs of a key and an encoded result."""
        for key, encoded_result in results:
            if key < OPAQUE_PREFIX:
                self.rows.put(key, revision, encoded_result)
            else:
                self._put_opaque_result(key, revision, encoded_result, time_prefix(time_ms))

    def _put_opaque_result(self, key: bytes, revision: int, data: bytes, stored_at: bytes) -> None:
        """Add or replace a result. A replacement is kept until the later of the two retention times has ended."""
        old_row = self.rows.get(key)
        self.rows.put(key, revision, data)
        self.opaque_bytes += len(data) - (0 if old_row is None else len(old_row[1]))
        self.callers.charge(key, data)
        if old_row is None:
            self.opaque_index.put(stored_at + key, revision, b"")
            return
        self.callers.charge(key, old_row[1], -1)
        if self.opaque_index.get(stored_at + key) is None:
            self.renewals.put(key, 0, max(stored_at, (self.renewals.get(key) or (0, b""))[1]))

    def revision_of(self, commit_id: bytes) -> int:
        """Return the revision of the commit with this id, or -1 if it was not applied or its result was evicted."""
        revision, encoded_result = self.rows.get(commit_id[:-CHECKSUM_BYTES]) or (-1, b"")
        return revision if crc32(encoded_result).to_bytes(CHECKSUM_BYTES, "big") == commit_id[-CHECKSUM_BYTES:] else -1

    def is_in_window(self, result_key: bytes) -> bool:
        """Return whether the request is so recent that its result, if it had one, would still be cached."""
        if self.evicted.end_ms > self.horizon_ms:
            time_ms = key_timestamp_ms(result_key)
            if self.evicted.next_free_ms(time_ms) != time_ms:
                return False
        return result_key >= self._horizon_key

    # --- eviction ----------------------------------------------------------------------------

    def set_horizon(self, horizon_ms: int) -> None:
        """Move the horizon in either direction. `evicted` makes it safe to move it back."""
        self.horizon_ms = horizon_ms
        self._horizon_key = time_prefix(horizon_ms)

    def raise_horizon(self, horizon_ms: int) -> None:
        if horizon_ms > self.horizon_ms:
            self.set_horizon(horizon_ms)

    def _timestamped_result_usage(self) -> tuple[int, int]:
        """Return the number and the total size of the results with timestamped ids."""
        return len(self.rows) - len(self.opaque_index), self.rows.size_bytes - self.opaque_bytes

    def is_half_full(self) -> bool:
        count, size_bytes = self._timestamped_result_usage()
        return 2 * count >= MAX_RESULTS or 2 * size_bytes >= MAX_RESULTS_BYTES

    def evict(self, limit: int, time_ms: int) -> None:
        """Evict up to `limit` expired results. If the cache is over its limits, advance the horizon first."""
        results = self.rows
        count, size_bytes = self._timestamped_result_usage()
        if size_bytes > MAX_RESULTS_BYTES and (oldest := results.keys(b"", time_prefix(time_ms - MIN_AGE_MS), limit)):
            self.raise_horizon(key_timestamp_ms(oldest[-1]) + 1)
        elif (surplus := min(count - MAX_RESULTS, limit)) > 0:
            self.raise_horizon(key_timestamp_ms(results.keys(b"", OPAQUE_PREFIX, surplus)[-1]) + 1)
        self._delete_results(results.keys(b"", self._horizon_key, limit))

    def _delete_results(self, keys: list[bytes]) -> None:
        """Delete results with timestamped ids, given their sorted keys."""
        for key in keys:
            self.rows.delete(key)
        if keys:
            self.evicted.add_keys(keys)

    def needs_sweep(self, expire_before_ms: int, future_ms: int) -> bool:
        """Return whether `sweep` has work to do."""
        future_key = time_prefix(future_ms)
        return bool(
            self.opaque_index.keys(b"", time_prefix(expire_before_ms), 1)
            or self.opaque_index.keys(future_key, None, 1)
            or self.rows.keys(future_key, OPAQUE_PREFIX, 1)
        )

    def sweep(self, expire_before_ms: int, future_ms: int, *, time_ms: int, revision: int, limit: int) -> None:
        """Expire up to `limit` opaque results, and clean up as many results with times from `future_ms` on."""
        for key in self.opaque_index.keys(b"", time_prefix(expire_before_ms), limit):
            self._expire_opaque_result(key, revision)
        # Results that were stored under a fast clock would otherwise stay until the correct time has caught up.
        future_key = time_prefix(future_ms)
        for key in self.opaque_index.keys(future_key, None, limit):
            self.opaque_index.delete(key)
            self.opaque_index.put(time_prefix(time_ms) + key[TIMESTAMP_BYTES:], revision, b"")
        self._delete_results(self.rows.keys(future_key, OPAQUE_PREFIX, limit))

    def _expire_opaque_result(self, index_key: bytes, revision: int) -> None:
        key = index_key[TIMESTAMP_BYTES:]
        renewal = self.renewals.get(key)
        if renewal is not None and renewal[1] + key > index_key:
            self.renewals.delete(key)
            self.opaque_index.delete(index_key)
            self.opaque_index.put(renewal[1] + key, revision, b"")
        else:
            self._delete_opaque_result(index_key)

    def _delete_opaque_result(self, index_key: bytes) -> None:
        key = index_key[TIMESTAMP_BYTES:]
        row = self.rows.get(key)
        assert row is not None
        self.opaque_bytes -= len(row[1])
        self.callers.charge(key, row[1], -1)
        self.rows.delete(key)
        self.opaque_index.delete(index_key)
        if self.renewals.get(key) is not None:
            self.renewals.delete(key)

    # --- slot moves --------------------------------------------------------------------------

    def adopt(self, key: bytes, revision: int, data: bytes, stored_at: bytes) -> None:
        """Add a result, or merge it with the one that has its key. `stored_at` is the time prefix of an opaque one."""
        old_row = self.rows.get(key)
        if old_row is not None and old_row[1] != data:
            revision, data = 0, merge_results(old_row[1], data)
        if key < OPAQUE_PREFIX:
            self.rows.put(key, revision, data)
        else:
            self._put_opaque_result(key, revision, data, stored_at)

    def purge(self, keys: Iterable[bytes], stored_ms: Mapping[bytes, int], start: int, end: int) -> None:
        """Remove the results among `keys` that belong to the released slots [start, end). See `Purge.stored_ms`."""
        for key in keys:
            row = self.rows.get(key)
            if row is None or (slot := cached_result_slot(row[1])) is None or not start <= slot < end:
                continue
            if key < OPAQUE_PREFIX:
                self.rows.delete(key)  # This is no eviction, because the slot can only return with its results.
            elif self.opaque_index.get(index_key := time_prefix(stored_ms.get(key, 0)) + key) is not None:
                self._delete_opaque_result(index_key)
