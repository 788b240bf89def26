"""Splits the result of a RangeRequest into the messages of etcd 3.7's RangeStream.

A request in ascending key order is read as the client receives it, so its memory does not depend on the size of the
range. etcd refuses other orders and revision filters. Here, such a request first selects its versions as Range does.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable
from typing import Final

from quorate.common.runtime.steps import TURN_WORK, batches
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.fast_encode import integer_field
from quorate.services.etcd.mvcc.encoding import encode_fields
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.range import (
    has_revision_filter,
    needed_key_count,
    parse_range_end,
    select_by_scan,
    select_versions,
)
from quorate.services.etcd.mvcc.read_view import ReadView

MAX_MESSAGE_KEYS: Final = TURN_WORK
MAX_MESSAGE_BYTES: Final = 128 << 10
"""Limits the keys and values of one message, unless it has only one key.

A blocked stream buffers one message, and a connection pauses all of its calls at 4 MiB of unread responses. With this
size, a client can leave about 30 streams unread.
"""
SELECTED_KEY_BYTES: Final = 24
"""The memory for the references to one key and its version while `select_versions` sorts."""
CHANGED_KEY_BYTES: Final = 128
"""The memory with which `ReadView.range_keys` undoes the changes to one key."""


def selection_bytes(view: ReadView, request: pb.RangeRequest) -> int:
    """Estimate the memory that `stream_range` needs in addition to one message."""
    if not _needs_selection(request):
        return 0
    key_count = view.candidate_count(*_bounds(request))
    changed_count = 0 if _can_scan(request) else min(key_count, view.hidden_change_count())
    if request.limit > 0:
        key_count = min(key_count, 2 * request.limit + TURN_WORK + changed_count)
    return SELECTED_KEY_BYTES * key_count + CHANGED_KEY_BYTES * changed_count


def stream_range(view: ReadView, request: pb.RangeRequest) -> Generator[int | bytes, None, bytes]:
    """Yield the cost of each step and the encoded RangeResponse of each message, except the last, which is returned.

    The last message lacks only its header. As in etcd, it includes the last key, because Kubernetes takes any further
    message to mean that there are more keys.
    """
    start, end = _bounds(request)
    if request.count_only:
        return integer_field(4, (yield from view.count(start, end)))
    if not _needs_selection(request):
        last, count, more = yield from _split(view.scan(start, end), request)
        if more:
            count = yield from view.count(start, end)
    else:
        ranged = pb.RangeRequest(range_end=end or b"")  # `select_versions` needs a range, even for one key.
        ranged.MergeFrom(request)
        select = select_by_scan if _can_scan(request) else select_versions
        versions, count, more = yield from select(view, ranged)
        last, _, _ = yield from _split(batches(versions, TURN_WORK), request)
    return encode_fields(b"\x12", last, request.keys_only) + integer_field(3, more) + integer_field(4, count)


def _split(
    version_batches: Iterable[list[KeyVersion]], request: pb.RangeRequest
) -> Generator[int | bytes, None, tuple[list[KeyVersion], int, bool]]:
    """Yield full messages. Return the remaining versions, the total number, and whether the limit excluded any."""
    limit, keys_only = request.limit, request.keys_only
    pending: list[KeyVersion] = []
    pending_bytes = count = 0
    for index, batch in enumerate(version_batches):
        if index:
            yield TURN_WORK
        for version in batch:
            if 0 < limit == count:
                return pending, count, True
            size_bytes = len(version.key) + (0 if keys_only else len(version.value))
            if pending and (len(pending) == MAX_MESSAGE_KEYS or pending_bytes + size_bytes > MAX_MESSAGE_BYTES):
                yield encode_fields(b"\x12", pending, keys_only)
                pending, pending_bytes = [], 0
            pending.append(version)
            pending_bytes += size_bytes
            count += 1
    return pending, count, False


def _bounds(request: pb.RangeRequest) -> tuple[bytes, bytes | None]:
    return request.key, parse_range_end(request.range_end) if request.range_end else request.key + b"\0"


def _can_scan(request: pb.RangeRequest) -> bool:
    return request.limit > 0 and needed_key_count(request) is None


def _needs_selection(request: pb.RangeRequest) -> bool:
    is_in_key_order = request.sort_target == pb.RangeRequest.KEY and request.sort_order != pb.RangeRequest.DESCEND
    return not request.count_only and (has_revision_filter(request) or not is_in_key_order)
