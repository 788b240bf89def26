"""Ranges: what a RangeRequest finds, as etcd 3.4 answers it.

`count` is of all keys of the range at that revision, whatever limit and filters leave of them; `more` says that the
limit cut something off.  A sort order other than by key leaves keys that are alike in the order of keys.

All is done in pieces (`pieces`): versions are looked up, sorted if need be, and encoded.  With a limit no more than the
best of each piece is kept, and the best of those are found without sorting the others.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import islice
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Final

from quorate.net.grpc.chunked_message import CHUNK_BYTES, DeferredPart
from quorate.runtime.steps import Steps, batches
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.mvcc.key_value import Version, encode_key_value, encode_without_value, encoded_size
from quorate.services.etcd.mvcc.keyspace import LAST_REVISION, Keyspace
from quorate.services.etcd.mvcc.read_view import View
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.fast_encode import bytes_head, integer_field, varint, varint_size

BYTES_PER_COST: Final = 1 << 10
ENCODED_AT_ONCE: Final = 8
"""Versions: each may have a value of more than a megabyte."""
FEW: Final = 50
"""Keys that are read at once."""
FEW_BYTES: Final = 64 << 10
LISTED_FOR_ONE: Final = 10_000
"""Keys that are noted before the first is looked up."""
COMPARED_BYTES: Final = 1 << 20
"""Values of more than this in all are not sorted at once."""
_SORT_KEYS: Final[Mapping[int, Callable[[Version], Any]]] = MappingProxyType(
    {
        pb.RangeRequest.VERSION: attrgetter("version"),
        pb.RangeRequest.CREATE: attrgetter("create_revision"),
        pb.RangeRequest.MOD: attrgetter("mod_revision"),
        pb.RangeRequest.VALUE: attrgetter("value"),
    }
)


def end_of(range_end: bytes) -> bytes | None:
    """A request's `range_end`, not empty, as the end of a range; None is no end."""
    return None if range_end == b"\0" else range_end


def revision_error(revision: int, current_revision: int, compacted_revision: int) -> EtcdError | None:
    """Whether a revision that was asked for can be read; 0 or less is the present."""
    if revision > current_revision:
        return EtcdError.FUTURE_REVISION
    if 0 < revision < compacted_revision:
        return EtcdError.COMPACTED
    return None


def read_range(view: View, request: pb.RangeRequest, parts: Parts) -> Steps[int]:
    """Append the response's fields but for its header; returns how many bytes they are.

    The view is of the revision that the request names.
    """
    if request.range_end:
        if request.sort_target not in _SORT_KEYS and not (request.limit or request.count_only or _has_filter(request)):
            return (yield from _read_all(view, request, parts))
        found = yield from _find(view, request)
        return (yield from _answer(request, *found, parts))
    version = view.at(request.key)
    return (yield from answer_key(request, [] if version is None else [version], parts))


def expected_cost(keyspace: Keyspace, request: pb.RangeRequest) -> int:
    """Of `read_range`, about: as many keys as it looks at, if it is of the present."""
    if not request.range_end or request.count_only:
        return 0
    count = keyspace.live.estimate(request.key, end_of(request.range_end))
    is_cut = request.limit > 0 and request.sort_target not in _SORT_KEYS and not _has_filter(request)
    return min(count, request.limit) if is_cut else count


def read_few(keyspace: Keyspace, request: pb.RangeRequest) -> bytes | None:
    """As `read_range`, of the present and at once.  None where there are more than a few keys, or it wants them sorted.

    Most ranges are such, and steps would take most of their time.
    """
    if request.sort_order or request.sort_target or request.count_only or _has_filter(request):
        return None
    start, end, limit = request.key, end_of(request.range_end), request.limit
    keys = keyspace.live.take(start, end, limit if 0 < limit <= FEW else FEW + 1)
    if len(keys) > FEW:
        return None
    versions = keyspace.find(keys, LAST_REVISION)
    if sum([len(version.value) for version in versions]) > FEW_BYTES:
        return None
    count = keyspace.live.count(start, end) if len(keys) == limit else len(keys)
    encoded = _encode(b"\x12", versions, encode_without_value if request.keys_only else encode_key_value)
    return encoded + integer_field(3, len(keys) < count) + integer_field(4, count)


def answer_key(request: pb.RangeRequest, versions: list[Version], parts: Parts) -> Steps[int]:
    """As `read_range`, of one key: what it was, if it was there."""
    wanted = list(filter(_filter(request), versions)) if versions and _has_filter(request) else versions
    return _answer(request, wanted, len(versions), False, parts)


def _read_all(view: View, request: pb.RangeRequest, parts: Parts) -> Steps[int]:
    """Of a range of which nothing is left out, and whose keys are in order.

    There is no list of all versions: each run of the garbage collector would look at every one.  Tuples of them it
    looks at once.
    """
    is_descending = request.sort_order == pb.RangeRequest.DESCEND
    keys, known_count = yield from view.keys(request.key, end_of(request.range_end), None, is_descending)
    cost = (known_count or 0) // LISTED_FOR_ONE
    found = []
    for batch in batches(keys, PIECE):
        found.append(tuple(view.find(batch)))
        yield cost + len(batch)
        cost = 0
    size_bytes = 0
    for versions in found:
        size_bytes += yield from encode(2, versions, request.keys_only, parts)
        yield len(versions)
    parts.append(integer_field(4, sum(map(len, found))))
    return size_bytes + len(parts[-1])


def _answer(request: pb.RangeRequest, versions: list[Version], count: int, more: bool, parts: Parts) -> Steps[int]:
    size_bytes = 0
    if not request.count_only:
        size_bytes = yield from encode(2, versions, request.keys_only, parts)
    parts.append(integer_field(3, more) + integer_field(4, count))
    return size_bytes + len(parts[-1])


def encode(number: int, versions: Sequence[Version], keys_only: bool, parts: Parts) -> Steps[int]:
    """Append key-values as fields of this number; returns how many bytes they are."""
    encode_version = encode_without_value if keys_only else encode_key_value
    tag = bytes((number << 3 | 2,))
    total_bytes = cost = 0
    for start in range(0, len(versions), ENCODED_AT_ONCE):
        batch = versions[start : start + ENCODED_AT_ONCE]
        if parts.room_bytes < (0 if keys_only else sum([len(version.value) for version in batch])):
            return total_bytes + (yield from _defer(number, islice(versions, start, None), keys_only, parts))
        part = _encode(tag, batch, encode_version)
        parts.append(part)
        parts.room_bytes -= len(part)
        total_bytes += len(part)
        cost += ENCODED_AT_ONCE + len(part) // BYTES_PER_COST
        if cost >= PIECE:
            yield cost
            cost = 0
    return total_bytes


def _defer(number: int, versions: Iterable[Version], keys_only: bool, parts: Parts) -> Steps[int]:
    """Like `encode`, but append parts that refer to the versions instead of copying them.

    Versions are immutable, so the parts stay valid after later writes and compactions.
    """
    tag = bytes((number << 3 | 2,))
    encode_version = encode_without_value if keys_only else encode_key_value
    total_bytes = 0
    for batch in batches(versions, PIECE):
        start = part_bytes = 0
        for end, version in enumerate(batch, 1):
            size = encoded_size(version, keys_only)
            field_bytes = 1 + varint_size(size) + size
            total_bytes += field_bytes
            # A large value is sent straight from the store. It is the last field of its KeyValue.
            value = b"" if keys_only or len(version.value) < CHUNK_BYTES else version.value
            part_bytes += field_bytes - len(value)
            if value or part_bytes >= CHUNK_BYTES or end == len(batch):
                some = tuple(batch[start:end])
                encode_part = (
                    partial(_encode_up_to_value, tag, some) if value else partial(_encode, tag, some, encode_version)
                )
                parts.append(DeferredPart(encode_part, part_bytes, len(some)))
                if value:
                    parts.append(memoryview(value))
                start, part_bytes = end, 0
        yield len(batch)
    return total_bytes


def _encode_up_to_value(tag: bytes, versions: Sequence[Version]) -> bytes:
    """Encode key-values, and stop before the content of the last value."""
    last = versions[-1]
    head = encode_without_value(last) + bytes_head(5, len(last.value))
    return _encode(tag, versions[:-1], encode_key_value) + tag + varint(len(head) + len(last.value)) + head


def _encode(tag: bytes, versions: Sequence[Version], encode_version: Callable[[Version], bytes]) -> bytes:
    return b"".join([b"%b%b%b" % (tag, varint(len(encoded)), encoded) for encoded in map(encode_version, versions)])


def _has_filter(request: pb.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _filter(request: pb.RangeRequest) -> Callable[[Version], bool]:
    """Whether a version is within the bounds that are not 0."""
    min_mod, max_mod = request.min_mod_revision, request.max_mod_revision
    min_create, max_create = request.min_create_revision, request.max_create_revision

    def is_within(version: Version) -> bool:
        modified, created = version.mod_revision, version.create_revision
        return (
            (not min_mod or modified >= min_mod)
            and (not max_mod or modified <= max_mod)
            and (not min_create or created >= min_create)
            and (not max_create or created <= max_create)
        )

    return is_within


def _find(view: View, request: pb.RangeRequest) -> Steps[tuple[list[Version], int, bool]]:
    """(what is in the answer, number of keys in the range, whether the limit cut something off)"""
    limit, order = request.limit, request.sort_order
    is_by_key, has_filter = request.sort_target not in _SORT_KEYS, _has_filter(request)
    most: int | None = None
    """Of so many keys, the first ones, versions are looked up."""
    if request.count_only:
        most = 0
    elif limit > 0 and not has_filter and (is_by_key or order == pb.RangeRequest.NONE):
        # etcd looks no further where no order is asked for, though by another target than the key it sorts these.
        most = limit + (not is_by_key)
    is_descending = is_by_key and order == pb.RangeRequest.DESCEND
    keys, known_count = yield from view.keys(request.key, end_of(request.range_end), most, is_descending)
    if known_count is not None and (most == 0 or not known_count):
        return [], known_count, False
    gathered = _Gathered() if is_by_key and not has_filter else _Chosen(request)
    count = 0
    cost = (known_count or 0) // LISTED_FOR_ONE if most is None else 0
    for batch in batches(keys, gathered.piece):
        versions = view.find(batch)
        cost += len(batch) + gathered.add(versions if most is None else versions[: max(most - count, 0)])
        count += len(versions)
        if most is not None and count >= most and known_count is not None:
            break
        if cost >= PIECE:
            yield cost
            cost = 0
    found = yield from gathered.all()
    if known_count is not None:
        count = known_count
    more = 0 < limit < (gathered.count if has_filter else count)
    return found[:limit] if more else found, count, more and not request.count_only


class _Gathered:
    """Versions of a range that are in the answer, or may be: in the order of keys."""

    def __init__(self) -> None:
        self.count = 0
        """Of versions within the bounds."""
        self.piece = PIECE
        """Keys to look up at once."""
        self._versions: list[Version] = []

    def add(self, versions: list[Version]) -> int:
        """The next ones in the order of keys.  What it cost beyond looking at them."""
        self._versions += versions
        return 0

    def all(self) -> Steps[list[Version]]:
        """Of those that a limit cuts off, maybe none."""
        yield from ()
        return self._versions


class _Chosen(_Gathered):
    """Those within bounds, in any order."""

    def __init__(self, request: pb.RangeRequest) -> None:
        super().__init__()
        self._is_within = _filter(request) if _has_filter(request) else None
        self._sort_key = _SORT_KEYS.get(request.sort_target)
        self._is_by_value = request.sort_target == pb.RangeRequest.VALUE
        self._is_descending = request.sort_order == pb.RangeRequest.DESCEND
        self._most = request.limit if request.limit > 0 else None
        self._runs: list[list[Version]] = []
        """Each is sorted; of versions that are alike, those in a later run come later."""
        if self._is_by_value:
            # Long values that begin alike take long to compare.
            self.piece = max(PIECE // 5, 1)

    def add(self, versions: list[Version]) -> int:
        if self._is_within is not None:
            versions = list(filter(self._is_within, versions))
        self.count += len(versions)
        if self._sort_key is None:
            return super().add(versions)
        if self._is_by_value and sum([len(version.value) for version in versions]) > COMPARED_BYTES:
            for version in versions:
                self._add_run([version], self._sort_key)
            return 2 * PIECE
        self._add_run(versions, self._sort_key)
        return len(versions) // 2

    def _add_run(self, run: list[Version], sort_key: Callable[[Version], Any]) -> None:
        if self._runs and self._most is not None and self._most <= PIECE:
            run = self._runs.pop() + run
        if self._most == 1 and run:
            # The last of many is asked for more often than the last few.
            run = [(max if self._is_descending else min)(run, key=sort_key)]
        run.sort(key=sort_key, reverse=self._is_descending)
        self._runs.append(run[: self._most])

    def all(self) -> Steps[list[Version]]:
        if self._sort_key is None:
            return self._versions
        if len(self._runs) <= 1:
            return self._runs[0] if self._runs else []
        merged = merge(*self._runs, key=self._sort_key, reverse=self._is_descending)
        ordered: list[Version] = []
        for batch in batches(islice(merged, self._most), PIECE):
            ordered += batch
            yield len(batch)
        return ordered
