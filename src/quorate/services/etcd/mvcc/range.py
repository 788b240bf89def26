"""Executes a RangeRequest in short steps: filters, sorts, limits and encodes the keys as etcd 3.4 does.

`count` is the number of keys in the range at the requested revision, regardless of the limit and filters. `more` is set
if the limit truncated the result. When sorting by a target other than the key, ties stay in key order.

Versions are looked up, sorted if necessary, and encoded in short steps (see `costs`). With a limit, only the top
entries of each sorted batch are kept, and the batches are merged only as far as the limit. A read of the newest keys,
or with a minimum revision, takes its candidates from the end of the history if it can.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import islice
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final

from quorate.common.runtime.steps import STEP_BYTES, TURN_WORK, Steps, batches
from quorate.net.grpc.chunked_message import CHUNK_BYTES, DeferredPart
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.fast_encode import integer_field, varint_size
from quorate.services.etcd.mvcc.encoding import encode_field_prefix, encode_fields, encoded_size
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.keyspace import MAX_REVISION, Keyspace
from quorate.services.etcd.mvcc.range_cache import ENTRY_OVERHEAD_BYTES, MAX_CACHE_BYTES
from quorate.services.etcd.mvcc.read_view import ReadView
from quorate.services.etcd.mvcc.response_parts import ResponseParts

BYTES_PER_COST_UNIT: Final = 1 << 10
ENCODE_BATCH_SIZE: Final = 32
"""Versions encoded per batch. A batch with large values exceeds the budget of `ResponseParts`, and is deferred."""
MAX_SMALL_RANGE_KEYS: Final = 50
"""A range with at most this many keys is read in a single call, without steps."""
MAX_SMALL_RANGE_BYTES: Final = 64 << 10
LISTED_KEYS_PER_COST_UNIT: Final = 10_000
"""Capturing this many keys of a range, before any is looked up, costs one unit."""
MIN_RECENT_CHANGES: Final = 64
"""The number of changes in which a read of the newest keys looks first."""
_SORT_KEYS: Final[Mapping[int, Callable[[KeyVersion], Any]]] = MappingProxyType(
    {
        pb.RangeRequest.VERSION: attrgetter("version"),
        pb.RangeRequest.CREATE: attrgetter("create_revision"),
        pb.RangeRequest.MOD: attrgetter("mod_revision"),
        pb.RangeRequest.VALUE: attrgetter("value"),
    }
)


def parse_range_end(range_end: bytes) -> bytes | None:
    """Convert a non-empty `range_end` to an exclusive upper bound, or to None if the range is unbounded."""
    return None if range_end == b"\0" else range_end


def revision_error(revision: int, current_revision: int, compacted_revision: int) -> EtcdError | None:
    """Return the error for a read at `revision`, or None if it is readable. 0 or less means the current revision."""
    if revision > current_revision:
        return EtcdError.FUTURE_REVISION
    if 0 < revision < compacted_revision:
        return EtcdError.COMPACTED
    return None


def read_range(view: ReadView, request: pb.RangeRequest, parts: ResponseParts) -> Steps[int]:
    """Append all fields of the RangeResponse except the header to `parts`, and return their size in bytes.

    `view` must be at the requested revision.
    """
    if request.range_end:
        size_bytes = yield from _read_page(view, request, parts)
        if size_bytes:
            return size_bytes
        if request.sort_target not in _SORT_KEYS and not (
            request.limit or request.count_only or has_revision_filter(request)
        ):
            return (yield from _read_all(view, request, parts))
        selection = yield from select_versions(view, request)
        return (yield from _write_response(request, *selection, parts))
    version = view.get(request.key)
    return (yield from write_key_response(request, [] if version is None else [version], parts))


def estimate_range_cost(keyspace: Keyspace, request: pb.RangeRequest) -> int:
    """Estimate the cost of `read_range` as the number of keys that it would visit at the current revision."""
    if not request.range_end or request.count_only:
        return 0
    count = keyspace.live_keys.estimate_count(request.key, parse_range_end(request.range_end))
    stops_at_limit = request.limit > 0 and request.sort_target not in _SORT_KEYS and not has_revision_filter(request)
    return min(count, request.limit) if stops_at_limit else count


def read_small_range(keyspace: Keyspace, request: pb.RangeRequest) -> bytes | None:
    """Return the encoded response body for a small range at the current revision, without using steps.

    Most ranges are small, and the overhead of steps would dominate their cost. Return None if the range is too large,
    or if the request sorts, filters or only counts. The caller must then use `read_range`.
    """
    if not _is_plain(request):
        return None
    start, end, limit = request.key, parse_range_end(request.range_end), request.limit
    keys = keyspace.live_keys.take(start, end, limit if 0 < limit <= MAX_SMALL_RANGE_KEYS else MAX_SMALL_RANGE_KEYS + 1)
    if len(keys) > MAX_SMALL_RANGE_KEYS:
        return None
    versions = keyspace.get_many(keys, MAX_REVISION)
    if sum([len(version.value) for version in versions]) > MAX_SMALL_RANGE_BYTES:
        return None
    count = keyspace.live_keys.count(start, end) if len(keys) == limit else len(keys)
    encoded = encode_fields(b"\x12", versions, request.keys_only)
    return encoded + integer_field(3, len(keys) < count) + integer_field(4, count)


def write_key_response(request: pb.RangeRequest, versions: list[KeyVersion], parts: ResponseParts) -> Steps[int]:
    """Like `read_range`, but for a single key that was already looked up. `versions` is empty if it is absent."""
    matching = (
        list(filter(_revision_filter(request), versions)) if versions and has_revision_filter(request) else versions
    )
    return _write_response(request, matching, len(versions), False, parts)


def _read_page(view: ReadView, request: pb.RangeRequest, parts: ResponseParts) -> Steps[int]:
    """Read up to 500 current keys, the size of Kubernetes' pages, through the `RangeCache` in one step.

    Return 0 and leave `parts` unchanged for any other read. That includes a page of a range that would not fit into
    the cache, because each page would only evict the earlier ones.
    """
    if request.keys_only or not _is_plain(request) or (keyspace := view.current_keyspace()) is None:
        return 0
    start, end = request.key, parse_range_end(request.range_end)
    average_bytes = keyspace.sizes.total_bytes // max(keyspace.history.count, 1)
    if keyspace.live_keys.estimate_count(start, end) * (average_bytes + ENTRY_OVERHEAD_BYTES) > MAX_CACHE_BYTES:
        return 0
    count = keyspace.live_keys.count(start, end)
    page_count = min(count, request.limit) if request.limit > 0 else count
    if not 0 < page_count <= 2 * TURN_WORK or page_count * average_bytes > parts.eager_budget_bytes:
        return 0
    chunks = _encode_cached(keyspace, keyspace.live_keys.take(start, end, page_count), parts.eager_budget_bytes)
    if chunks is None:
        yield page_count + parts.eager_budget_bytes // BYTES_PER_COST_UNIT
        return 0
    chunks.append(integer_field(3, page_count < count) + integer_field(4, count))
    size_bytes = sum([len(chunk) for chunk in chunks])
    parts.extend(chunks)
    parts.eager_budget_bytes -= size_bytes
    yield page_count + size_bytes // BYTES_PER_COST_UNIT
    return size_bytes


def _encode_cached(keyspace: Keyspace, keys: list[bytes], max_bytes: int) -> list[bytes] | None:
    """Return the current versions of existing keys in chunks that can be sent whole, or None if they are too large."""
    cache = keyspace.range_cache
    chunks: list[bytes] = []
    fields: list[bytes] = []
    chunk_bytes = 0
    for key in keys:
        field = cache.fields.get(key)
        if field is None:
            version = keyspace.latest(key)
            assert version is not None
            if len(version.value) >= CHUNK_BYTES:
                return None
            field = cache.add(version)
        max_bytes -= len(field)
        if max_bytes < 0:
            return None
        if fields and chunk_bytes + len(field) > CHUNK_BYTES:
            chunks.append(b"".join(fields))
            fields, chunk_bytes = [], 0
        fields.append(field)
        chunk_bytes += len(field)
    return [*chunks, b"".join(fields)]


def _read_all(view: ReadView, request: pb.RangeRequest, parts: ResponseParts) -> Steps[int]:
    """Read a whole range in ascending or descending key order, with no limit or filter.

    The versions are collected in tuples, because the garbage collector would scan one large list on every run, whereas
    it stops tracking such a tuple after the first.
    """
    is_descending = request.sort_order == pb.RangeRequest.DESCEND
    keys, known_count = yield from view.range_keys(request.key, parse_range_end(request.range_end), None, is_descending)
    cost = (known_count or 0) // LISTED_KEYS_PER_COST_UNIT
    version_batches = []
    for batch in batches(keys, TURN_WORK):
        version_batches.append(tuple(view.get_many(batch)))
        yield cost + len(batch)
        cost = 0
    size_bytes = 0
    for versions in version_batches:
        size_bytes += yield from write_key_values(2, versions, request.keys_only, parts)
        yield len(versions)
    parts.append(integer_field(4, sum(map(len, version_batches))))
    return size_bytes + len(parts[-1])


def _write_response(
    request: pb.RangeRequest, versions: list[KeyVersion], count: int, more: bool, parts: ResponseParts
) -> Steps[int]:
    size_bytes = 0
    if not request.count_only:
        size_bytes = yield from write_key_values(2, versions, request.keys_only, parts)
    parts.append(integer_field(3, more) + integer_field(4, count))
    return size_bytes + len(parts[-1])


def write_key_values(
    field_number: int, versions: Sequence[KeyVersion], keys_only: bool, parts: ResponseParts
) -> Steps[int]:
    """Append `versions` as a repeated `KeyValue` field, and return the encoded size in bytes."""
    tag = bytes((field_number << 3 | 2,))
    total_bytes = cost = 0
    for start in range(0, len(versions), ENCODE_BATCH_SIZE):
        batch = versions[start : start + ENCODE_BATCH_SIZE]
        if parts.eager_budget_bytes < (0 if keys_only else sum([len(version.value) for version in batch])):
            return total_bytes + (
                yield from _write_deferred(field_number, islice(versions, start, None), keys_only, parts)
            )
        part = encode_fields(tag, batch, keys_only)
        parts.append(part)
        parts.eager_budget_bytes -= len(part)
        total_bytes += len(part)
        cost += len(batch) + len(part) // BYTES_PER_COST_UNIT
        if cost >= TURN_WORK:
            yield cost
            cost = 0
    return total_bytes


def _write_deferred(
    field_number: int, versions: Iterable[KeyVersion], keys_only: bool, parts: ResponseParts
) -> Steps[int]:
    """Like `write_key_values`, but append parts that refer to the versions instead of copying them.

    Versions are immutable, so the parts stay valid after later writes and compactions.
    """
    tag = bytes((field_number << 3 | 2,))
    total_bytes = 0
    for batch in batches(versions, TURN_WORK):
        start = part_bytes = 0
        for end, version in enumerate(batch, 1):
            size = encoded_size(version, keys_only)
            field_bytes = 1 + varint_size(size) + size
            total_bytes += field_bytes
            # A large value is sent straight from the store. It is the last field of its KeyValue.
            value = b"" if keys_only or len(version.value) < CHUNK_BYTES else version.value
            part_bytes += field_bytes - len(value)
            if value or part_bytes >= CHUNK_BYTES or end == len(batch):
                part_versions = tuple(batch[start:end])
                encode_part = (
                    partial(_encode_up_to_value, tag, part_versions)
                    if value
                    else partial(encode_fields, tag, part_versions, keys_only)
                )
                parts.append(DeferredPart(encode_part, part_bytes, len(part_versions)))
                if value:
                    parts.append(memoryview(value))
                start, part_bytes = end, 0
        yield len(batch)
    return total_bytes


def _encode_up_to_value(tag: bytes, versions: Sequence[KeyVersion]) -> bytes:
    """Encode key-values, and stop before the content of the last value."""
    return encode_fields(tag, versions[:-1], False) + encode_field_prefix(tag, versions[-1], len(versions[-1].value))


def _is_plain(request: pb.RangeRequest) -> bool:
    """Return whether a request asks for the first keys of its range, without sorting or filtering."""
    return not (request.sort_order or request.sort_target or request.count_only or has_revision_filter(request))


def has_revision_filter(request: pb.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _revision_filter(request: pb.RangeRequest) -> Callable[[KeyVersion], bool]:
    """Return a predicate that checks a version against the request's revision bounds. A bound of 0 is ignored."""
    min_mod, max_mod = request.min_mod_revision, request.max_mod_revision
    min_create, max_create = request.min_create_revision, request.max_create_revision

    def matches(version: KeyVersion) -> bool:
        mod_revision, create_revision = version.mod_revision, version.create_revision
        return (
            (not min_mod or mod_revision >= min_mod)
            and (not max_mod or mod_revision <= max_mod)
            and (not min_create or create_revision >= min_create)
            and (not max_create or create_revision <= max_create)
        )

    return matches


def needed_key_count(request: pb.RangeRequest) -> int | None:
    """Return how many keys from one end of the range determine the response, or None if all of them do."""
    if request.count_only:
        return 0
    limit, is_by_key = request.limit, request.sort_target not in _SORT_KEYS
    if limit > 0 and not has_revision_filter(request) and (is_by_key or request.sort_order == pb.RangeRequest.NONE):
        # Without a sort order, etcd reads only `limit + 1` keys, although it then sorts those by the sort target.
        return limit + (not is_by_key)
    return None


def select_by_scan(view: ReadView, request: pb.RangeRequest) -> Steps[tuple[list[KeyVersion], int, bool]]:
    """Like `select_versions` for a request that has a limit but needs all keys, in memory for twice the limit."""
    collector = _SortingRangeCollector(request)
    count = trimmed_at = 0
    for versions in view.scan(request.key, parse_range_end(request.range_end)):
        count += len(versions)
        yield TURN_WORK
        for batch in batches(versions, collector.batch_size):
            yield collector.add(batch)
        if collector.count - trimmed_at > request.limit:
            trimmed_at = collector.count
            yield from collector.trim()
    selected = yield from collector.trim()
    return selected, count, request.limit < collector.count


def select_versions(view: ReadView, request: pb.RangeRequest) -> Steps[tuple[list[KeyVersion], int, bool]]:
    """Return the versions for the response, the number of keys in the range, and whether the limit truncated it."""
    limit, order = request.limit, request.sort_order
    is_by_key, has_filter = request.sort_target not in _SORT_KEYS, has_revision_filter(request)
    lookup_limit = needed_key_count(request)
    is_descending = is_by_key and order == pb.RangeRequest.DESCEND
    start, end = request.key, parse_range_end(request.range_end)
    keys: Iterable[bytes]
    known_count: int | None
    recent = (yield from _recent_candidates(view, request)) if lookup_limit is None else None
    if recent is None:
        keys, known_count = yield from view.range_keys(start, end, lookup_limit, is_descending)
    else:
        keys = recent[::-1] if is_descending else recent
        known_count = yield from view.count(start, end)
    if known_count is not None and (lookup_limit == 0 or not known_count):
        return [], known_count, False
    collector = _RangeCollector() if is_by_key and not has_filter else _SortingRangeCollector(request)
    count = 0
    cost = (known_count or 0) // LISTED_KEYS_PER_COST_UNIT if lookup_limit is None else 0
    for batch in batches(keys, collector.batch_size):
        versions = view.get_many(batch)
        cost += len(batch) + collector.add(
            versions if lookup_limit is None else versions[: max(lookup_limit - count, 0)]
        )
        count += len(versions)
        if lookup_limit is not None and count >= lookup_limit and known_count is not None:
            break
        if cost >= TURN_WORK:
            yield cost
            cost = 0
    selected = yield from collector.finish()
    if known_count is not None:
        count = known_count
    more = 0 < limit < (collector.count if has_filter else count)
    return selected[:limit] if more else selected, count, more and not request.count_only


def _recent_candidates(view: ReadView, request: pb.RangeRequest) -> Steps[list[bytes] | None]:
    """Return sorted keys from the end of the history that determine the response, or None if it needs all keys.

    They do if every other key fails a minimum revision, or is older than the first keys in descending revision order.
    """
    min_revision = max(request.min_mod_revision, request.min_create_revision)
    is_by_revision = request.sort_target in (pb.RangeRequest.MOD, pb.RangeRequest.CREATE)
    wants_newest = is_by_revision and request.sort_order == pb.RangeRequest.DESCEND and request.limit > 0
    if min_revision <= 0 and not wants_newest:
        return None
    start, end, matches = request.key, parse_range_end(request.range_end), _revision_filter(request)
    change_count, key_count = MIN_RECENT_CHANGES, view.candidate_count(start, end)
    # Together, the attempts read fewer changes than the range has keys.
    while 2 * change_count <= key_count:
        keys, revision = yield from view.recent_keys(start, end, change_count)
        if revision <= max(min_revision, 0):
            return keys
        if wants_newest and len(keys) > request.limit:
            sort_key, newer_count = _SORT_KEYS[request.sort_target], 0
            for batch in batches(keys, TURN_WORK):
                newer_count += sum([matches(each) and sort_key(each) >= revision for each in view.get_many(batch)])
                yield len(batch)
            if newer_count > request.limit:
                return keys
        change_count *= 4
    return None


class _RangeCollector:
    """Collects the candidate key versions for an etcd Range response, in key order."""

    def __init__(self) -> None:
        self.count = 0
        """The number of versions that passed the revision filter."""
        self.batch_size = TURN_WORK
        """The number of keys to look up per batch."""
        self._versions: list[KeyVersion] = []

    def add(self, versions: list[KeyVersion]) -> int:
        """Add the next versions in key order. Return the cost beyond that of looking them up."""
        self._versions += versions
        return 0

    def finish(self) -> Steps[list[KeyVersion]]:
        """Return the collected versions in response order. Versions beyond the limit may be omitted."""
        yield from ()
        return self._versions


class _SortingRangeCollector(_RangeCollector):
    """Collects key versions for an etcd Range response, applying the request's revision filter and sort order."""

    def __init__(self, request: pb.RangeRequest) -> None:
        super().__init__()
        self._matches = _revision_filter(request) if has_revision_filter(request) else None
        self._sort_key = _SORT_KEYS.get(request.sort_target)
        self._is_by_value = request.sort_target == pb.RangeRequest.VALUE
        self._is_descending = request.sort_order == pb.RangeRequest.DESCEND
        self._limit = request.limit if request.limit > 0 else None
        self._runs: list[list[KeyVersion]] = []
        """Sorted runs. Among versions with equal sort keys, those in a later run come later in the result."""
        if self._is_by_value:
            # Long values with a common prefix are slow to compare.
            self.batch_size = max(TURN_WORK // 5, 1)

    def add(self, versions: list[KeyVersion]) -> int:
        if self._matches is not None:
            versions = list(filter(self._matches, versions))
        self.count += len(versions)
        if self._sort_key is None:
            return super().add(versions)
        if self._is_by_value and sum([len(version.value) for version in versions]) > STEP_BYTES:
            for version in versions:
                self._add_run([version], self._sort_key)
            return 2 * TURN_WORK
        self._add_run(versions, self._sort_key)
        return len(versions) // 2

    def trim(self) -> Steps[list[KeyVersion]]:
        """Drop the versions beyond the limit, and return the others in response order. Keys must arrive ascending."""
        versions = yield from self.finish()
        if self._sort_key is not None:
            self._runs = [versions]
            return versions
        step = -1 if self._is_descending else 1
        kept = versions[::step][: self._limit]
        self._versions = kept[::step]
        return kept

    def _add_run(self, run: list[KeyVersion], sort_key: Callable[[KeyVersion], Any]) -> None:
        if self._runs and self._limit is not None and self._limit <= TURN_WORK:
            run = self._runs.pop() + run
        if self._limit == 1 and run:
            # A limit of 1 is the most common one, and needs no sort.
            run = [(max if self._is_descending else min)(run, key=sort_key)]
        run.sort(key=sort_key, reverse=self._is_descending)
        self._runs.append(run[: self._limit])

    def finish(self) -> Steps[list[KeyVersion]]:
        if self._sort_key is None:
            return self._versions
        if len(self._runs) <= 1:
            return self._runs[0] if self._runs else []
        merged = merge(*self._runs, key=self._sort_key, reverse=self._is_descending)
        ordered: list[KeyVersion] = []
        for batch in batches(islice(merged, self._limit), TURN_WORK):
            ordered += batch
            yield len(batch)
        return ordered
