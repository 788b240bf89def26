"""Checks that each etcd response is correct for the revision in its header, and that the revision is not stale."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from quorate.checking.etcd.descriptions import call_violation, format_events, is_change, is_write
from quorate.checking.etcd.model import FIRST_REVISION, RequestRejectedError
from quorate.checking.etcd.order import RevisionOrder, apply_write, without_headers
from quorate.checking.etcd.records import Call, EtcdViolation, History, Response
from quorate.checking.etcd.revision_bounds import RevisionBounds
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    LeaseLeasesRequest,
    RangeRequest,
    RangeResponse,
)

MAX_REPORTED_CHARS: Final = 300
"""Maximum number of characters of a response to include in a violation report."""


def check_real_time(history: History, bounds: RevisionBounds) -> Iterator[EtcdViolation]:
    """Check that each response is at least as new as every revision observed before the request was sent.

    A change must have a strictly higher revision. Serializable reads and lease listings are exempt, because members
    serve them from local state.
    """
    for call in history.calls:
        if call.response is None or _may_be_stale(call):
            continue
        min_revision = bounds.lower_bound(call.invoked_at)
        if is_change(call):
            if call.revision <= min_revision:
                text = (
                    f"was applied at revision {call.revision}, but revision {min_revision} was observed before it was "
                    "sent"
                )
                yield call_violation("linearizable writes", call, text)
        elif call.revision < min_revision:
            text = (
                f"was served at revision {call.revision}, but revision {min_revision} was observed before it was sent"
            )
            yield call_violation("linearizable reads", call, text)


def _may_be_stale(call: Call) -> bool:
    request = call.request
    return isinstance(request, LeaseLeasesRequest) or (isinstance(request, RangeRequest) and request.serializable)


def check_connections(history: History) -> Iterator[EtcdViolation]:
    """Check that revisions never decrease on a connection, which is served by one incarnation of one member."""
    by_return = sorted(
        (call for call in history.calls if call.response is not None), key=lambda call: call.returned_at or 0.0
    )
    by_invocation = sorted(by_return, key=lambda call: call.invoked_at)
    highest_by_connection: dict[int, int] = {}
    returned_count = 0
    for call in by_invocation:
        while returned_count < len(by_return) and (by_return[returned_count].returned_at or 0.0) < call.invoked_at:
            earlier = by_return[returned_count]
            highest_by_connection[earlier.connection] = max(
                highest_by_connection.get(earlier.connection, 0), earlier.revision
            )
            returned_count += 1
        min_revision = highest_by_connection.get(call.connection, 0)
        if call.revision < min_revision:
            text = f"was served at revision {call.revision}, after revision {min_revision} on the same connection"
            yield call_violation("monotonic reads", call, text)


def check_responses(history: History, order: RevisionOrder) -> Iterator[EtcdViolation]:
    """Compare responses with the model, except those of changes, which `order.rebuild_order` has already checked."""
    for call in history.calls:
        request, response = call.request, call.response
        if response is None:
            continue
        if call.revision < FIRST_REVISION:
            yield call_violation("responses", call, f"returned the invalid revision {call.revision}")
        elif isinstance(request, RangeRequest):
            assert isinstance(response, RangeResponse)
            yield from _check_range(call, request, response, order)
        elif is_write(request) and not is_change(call):
            yield from _check_no_change(call, response, order)
        elif isinstance(request, CompactionRequest) and request.revision > call.revision:
            yield call_violation(
                "compaction", call, f"succeeded although the current revision was only {call.revision}"
            )


def _check_range(
    call: Call, request: RangeRequest, response: RangeResponse, order: RevisionOrder
) -> Iterator[EtcdViolation]:
    if request.revision > call.revision:
        yield call_violation("reads", call, f"succeeded although the current revision was only {call.revision}")
        return
    expected = order.keyspace.begin(call.revision).range(request)
    actual = without_headers(response)
    if actual != expected:
        yield call_violation("reads", call, _format_mismatch(call, actual, expected))


def _check_no_change(call: Call, response: Response, order: RevisionOrder) -> Iterator[EtcdViolation]:
    try:
        expected, events = apply_write(order.keyspace, call.request, call.revision)
    except RequestRejectedError as rejection:
        text = f"succeeded at revision {call.revision}, but should have failed: {rejection}"
        yield call_violation("writes", call, text)
        return
    actual = without_headers(response)
    if events:
        yield call_violation(
            "writes", call, f"changed nothing at revision {call.revision}, expected {format_events(events)}"
        )
    elif actual != expected:
        yield call_violation("writes", call, _format_mismatch(call, actual, expected))


def _format_mismatch(call: Call, actual: Response, expected: Response) -> str:
    return f"returned <{_format_response(actual)}> at revision {call.revision}, expected <{_format_response(expected)}>"


def _format_response(response: Response) -> str:
    text = " ".join(str(response).split())
    return text if len(text) <= MAX_REPORTED_CHARS else text[:MAX_REPORTED_CHARS] + "..."


# --- Error responses ---------------------------------------------------------------------------------------


def check_errors(history: History, bounds: RevisionBounds, order: RevisionOrder) -> Iterator[EtcdViolation]:
    """Check that each state-dependent error matches a state that the request could have seen.

    Also check that reads of compacted revisions fail. Lease errors are checked in `leases`.
    """
    compactions = [call for call in history.calls if isinstance(call.request, CompactionRequest)]
    for call in history.calls:
        if call.error is EtcdError.COMPACTED:
            yield from _check_compacted(call, compactions)
        elif call.error is EtcdError.FUTURE_REVISION:
            requested_revision = (
                call.request.revision if isinstance(call.request, RangeRequest | CompactionRequest) else 0
            )
            min_revision = bounds.lower_bound(call.invoked_at)
            if requested_revision <= min_revision and not _may_be_stale(call):
                yield call_violation(
                    "responses",
                    call,
                    f"was rejected as a future revision, but revision {min_revision} had already been observed",
                )
        elif call.error is EtcdError.KEY_NOT_FOUND:
            if not _may_be_rejected(call, bounds, order):
                yield call_violation("responses", call, "was rejected with key not found, but the key existed")
        elif isinstance(call.request, RangeRequest) and call.response is not None:
            yield from _check_not_compacted(call, call.request, compactions)


def _check_compacted(call: Call, compactions: list[Call]) -> Iterator[EtcdViolation]:
    """Check that some compaction request explains a "compacted" error."""
    request = call.request
    if isinstance(request, RangeRequest):
        min_compact_revision = request.revision + 1
    elif isinstance(request, CompactionRequest):
        min_compact_revision = request.revision
    else:
        min_compact_revision = 0
    if not any(
        possible_compact_revision(other, call.returned_at or 0.0) >= min_compact_revision
        for other in compactions
        if other is not call
    ):
        yield call_violation("compaction", call, "was rejected as compacted, but no client requested such a compaction")


def possible_compact_revision(compaction: Call, time: float) -> int:
    """Return the revision that `compaction` may have compacted by `time`, or 0 if it failed or had not been sent."""
    assert isinstance(compaction.request, CompactionRequest)
    return compaction.request.revision if compaction.error is None and compaction.invoked_at < time else 0


def _check_not_compacted(call: Call, request: RangeRequest, compactions: list[Call]) -> Iterator[EtcdViolation]:
    if request.serializable or not request.revision:
        return
    for other in compactions:
        if other.response is not None and (other.returned_at or 0.0) < call.invoked_at:
            assert isinstance(other.request, CompactionRequest)
            if other.request.revision > request.revision:
                text = (
                    f"succeeded although the compaction at revision {other.request.revision} finished before it was "
                    "sent"
                )
                yield call_violation("compaction", call, text)
                return


def _may_be_rejected(call: Call, bounds: RevisionBounds, order: RevisionOrder) -> bool:
    """Return whether the model rejects the call with the same error at some revision that the call could have seen."""

    def is_rejected_at(revision: int) -> bool:
        try:
            apply_write(order.keyspace, call.request, revision)
        except RequestRejectedError as rejection:
            return rejection.error is call.error
        return False

    return holds_at_any_revision(call, bounds, is_rejected_at)


def holds_at_any_revision(call: Call, bounds: RevisionBounds, predicate: Callable[[int], bool]) -> bool:
    """Return whether `predicate` holds at some revision that a completed call could have seen."""
    first = max(FIRST_REVISION, bounds.lower_bound(call.invoked_at))
    last = max(first, bounds.upper_bound(call.returned_at or call.invoked_at))
    return any(predicate(revision) for revision in range(first, last + 1))
