"""Checks that an etcd watch receives each event in its range exactly once and in order, even across reconnections.

The events that a watch has received must always be a gapless part of the sequence of changes, beginning at its start
revision. The events of one revision must arrive together. A progress notification guarantees that all events up to its
revision have been delivered.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from quorate.checking.etcd.descriptions import format_events, format_key_range
from quorate.checking.etcd.model import VersionedKeyspace, is_in_range
from quorate.checking.etcd.order import RevisionOrder
from quorate.checking.etcd.records import Call, EtcdViolation, History, Watch, WatchDelivery
from quorate.checking.etcd.responses import possible_compact_revision
from quorate.client.etcd.watch import NO_WATCH_ID
from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest, Event, WatchCreateRequest


def check_watches(history: History, order: RevisionOrder) -> Iterator[EtcdViolation]:
    """Yield the first violation, if any, of each watch in the history."""
    compactions = [call for call in history.calls if isinstance(call.request, CompactionRequest)]
    for watch in history.watches:
        yield from _WatchChecker(watch, order.keyspace, compactions).violations()


def expected_events(request: WatchCreateRequest, keyspace: VersionedKeyspace, first: int, last: int) -> Iterator[Event]:
    """Yield the events, with `prev_kv`, that a watch must receive for the revisions `first` to `last` inclusive."""
    for revision in range(first, min(last, keyspace.revision) + 1):
        for event in keyspace.changes(revision):
            if is_in_range(event.kv.key, request.key, request.range_end) and not _is_filtered(request, event):
                yield event


def _is_filtered(request: WatchCreateRequest, event: Event) -> bool:
    filter_type = WatchCreateRequest.NOPUT if event.type == Event.PUT else WatchCreateRequest.NODELETE
    return filter_type in request.filters


class _WatchChecker:
    """Checks the recorded responses of one etcd watch against the events that the reference model expects.

    Each private check method returns a description of the problem, or an empty string if there is none.
    """

    def __init__(self, watch: Watch, keyspace: VersionedKeyspace, compactions: Sequence[Call]) -> None:
        self._watch = watch
        self._keyspace = keyspace
        self._compactions = compactions
        self._next_revision = watch.request.start_revision
        """The first revision not yet delivered, or 0 while the start revision is unknown."""
        self._resume_revision = self._next_revision
        """The revision from which the watch would resume after reconnecting. Requested progress notifications do not
        advance it.
        """

    def violations(self) -> Iterator[EtcdViolation]:
        """Yield only the first violation, since later ones are likely to be its consequences."""
        for delivery in self._watch.deliveries:
            problem = self._check_delivery(delivery)
            if problem:
                request = self._watch.request
                name = f"watch on {format_key_range(request.key, request.range_end)} by {self._watch.client}"
                message = (
                    f"{name}, created at {self._watch.requested_at:.6f} s with start revision "
                    f"{request.start_revision}, {problem}"
                )
                yield EtcdViolation("watches", message, delivery.at, self._watch.client)
                return

    def _check_delivery(self, delivery: WatchDelivery) -> str:
        response = delivery.response
        if response.created and not self._next_revision:
            self._next_revision = self._resume_revision = response.header.revision + 1
        if response.canceled:
            return self._check_cancellation(delivery)
        if response.events:
            return self._check_events(delivery)
        if response.created:
            return ""
        missing = next(
            expected_events(self._watch.request, self._keyspace, self._next_revision, response.header.revision), None
        )
        if missing is not None:
            missed_revision = missing.kv.mod_revision
            return (
                f"received a progress notification for revision {response.header.revision}, but missed revision "
                f"{missed_revision}"
            )
        self._next_revision = max(self._next_revision, response.header.revision + 1)
        if response.watch_id != NO_WATCH_ID:
            self._resume_revision = self._next_revision
        return ""

    def _check_events(self, delivery: WatchDelivery) -> str:
        response = delivery.response
        received = list(response.events)
        last = max(event.kv.mod_revision for event in received)
        if last > response.header.revision:
            return f"received an event of revision {last} in a response with header revision {response.header.revision}"
        # Clients may treat the header revision as the watch's progress, but only in the last fragment of a response.
        covered_revision = last if response.fragment else response.header.revision
        expected = list(expected_events(self._watch.request, self._keyspace, self._next_revision, covered_revision))
        if len(received) != len(expected):
            return self._describe_mismatch(received, expected)
        for event, expected_event in zip(received, expected, strict=True):
            if (event.type, event.kv) != (expected_event.type, expected_event.kv):
                return self._describe_mismatch(received, expected)
            if problem := self._check_prev_kv(event, expected_event, delivery.at):
                return problem
        self._next_revision = covered_revision + 1
        self._resume_revision = last + 1
        return ""

    def _describe_mismatch(self, received: Sequence[Event], expected: Sequence[Event]) -> str:
        return (
            f"starting at revision {self._next_revision}, received {format_events(received)}, expected "
            f"{format_events(expected)}"
        )

    def _check_prev_kv(self, event: Event, expected_event: Event, at: float) -> str:
        """Check that `prev_kv` is the value at the previous revision.

        It may be missing if that revision may have been compacted.
        """
        has_prev_kv, had_value = event.HasField("prev_kv"), expected_event.HasField("prev_kv")
        if not self._watch.request.prev_kv:
            if not has_prev_kv:
                return ""
            problem = "which it did not request"
        elif has_prev_kv:
            if had_value and event.prev_kv == expected_event.prev_kv:
                return ""
            problem = f"expected <{' '.join(str(expected_event.prev_kv).split())}>"
        elif not had_value or self._max_compact_revision(at) >= event.kv.mod_revision:
            return ""
        else:
            problem = "although the key had a previous value"
        prev_kv = " ".join(str(event.prev_kv).split())
        return f"received revision {event.kv.mod_revision} with prev_kv <{prev_kv}>, {problem}"

    def _check_cancellation(self, delivery: WatchDelivery) -> str:
        response = delivery.response
        if not response.compact_revision:
            return "" if self._watch.cancelled else f"was cancelled by the server: {response.cancel_reason}"
        if not any(
            possible_compact_revision(call, delivery.at) == response.compact_revision for call in self._compactions
        ):
            return (
                f"was cancelled as compacted at revision {response.compact_revision}, but no client requested that "
                "compaction"
            )
        if self._resume_revision >= response.compact_revision:
            return (
                f"was cancelled as compacted at revision {response.compact_revision}, but could have resumed from "
                f"revision {self._resume_revision}"
            )
        return ""

    def _max_compact_revision(self, at: float) -> int:
        return max((possible_compact_revision(call, at) for call in self._compactions), default=0)
