"""Reconstructs the sequence of etcd revisions from client observations and checks that each has exactly one cause.

Revisions are replayed in order. If an acknowledged write reported the revision, its response must match the model's
response for the previous state. Otherwise, a watch on the whole keyspace supplies the events, which must be exactly the
effect of one write with an unknown outcome or of the end of one lease.

A write with an unknown outcome may have taken effect at any revision that no client had observed when it was sent, but
only once. Deletions carry no unique value, so several writes may explain the same revision. Each revision must then be
matched to a different write.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from quorate.checking.etcd.descriptions import (
    call_violation,
    collect_puts,
    format_call,
    format_events,
    is_change,
    is_write,
)
from quorate.checking.etcd.model import RequestRejectedError, VersionedKeyspace, is_in_range
from quorate.checking.etcd.records import ALL_KEYS, Call, EtcdViolation, History, Request, Response
from quorate.checking.etcd.revision_bounds import RevisionBounds
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd.etcd_pb2 import (
    DeleteRangeRequest,
    Event,
    KeyValue,
    LeaseRevokeRequest,
    PutRequest,
    ResponseOp,
    TxnRequest,
    TxnResponse,
)


@dataclass(slots=True)
class RevisionOrder:
    """The etcd keyspace at every revision as rebuilt from a client history, and the violations found in doing so."""

    keyspace: VersionedKeyspace = field(default_factory=VersionedKeyspace)
    lease_end_revisions: dict[int, int] = field(default_factory=dict)
    """Maps each lease to the revision at which its end deleted its keys, if no write could explain that revision."""
    inferred_revisions: dict[Call, int] = field(default_factory=dict)
    """Maps writes with unknown outcomes to the revisions that they explain. If several assignments are possible, this
    is one of them.
    """
    violations: list[EtcdViolation] = field(default_factory=list)


def without_headers(response: Response) -> Response:
    """Return a copy of `response` without any headers, for comparison with the model's responses."""
    if isinstance(response, TxnResponse):
        return copying.replace(response, header=None, responses=[*map(_op_without_headers, response.responses)])
    return copying.replace(response, header=None)


def _op_without_headers(op: ResponseOp) -> ResponseOp:
    for field_name in ("response_range", "response_put", "response_delete_range", "response_txn"):
        if op.HasField(field_name):
            return copying.replace(op, **{field_name: without_headers(getattr(op, field_name))})
    return op


def apply_write(keyspace: VersionedKeyspace, request: Request, base_revision: int) -> tuple[Response, list[Event]]:
    """Return the expected response and events of a write that follows `base_revision`.

    Raises:
        RequestRejectedError: etcd must reject the write in that state.
    """
    txn = keyspace.begin(base_revision)
    response: Response
    if isinstance(request, PutRequest):
        response = txn.put(request)
    elif isinstance(request, DeleteRangeRequest):
        response = txn.delete(request)
    else:
        assert isinstance(request, TxnRequest), request
        response = txn.txn(request)
    return response, txn.events


def rebuild_order(history: History, bounds: RevisionBounds) -> RevisionOrder:
    """Replay all revisions up to the highest one observed, and find the cause of each."""
    builder = _OrderBuilder(history, bounds)
    for revision in range(builder.order.keyspace.revision + 1, bounds.latest + 1):
        builder.add_revision(revision)
    builder.assign_unknown_writes()
    return builder.order


class _OrderBuilder:
    """Rebuilds etcd's revision sequence from a client history, attributing each to a write or the end of a lease."""

    def __init__(self, history: History, bounds: RevisionBounds) -> None:
        self.order = RevisionOrder()
        self._bounds = bounds
        self._acknowledged: dict[int, Call] = {}
        """Acknowledged changes, by revision."""
        self._unknown_by_value: dict[bytes, Call] = {}
        """Writes with unknown outcomes, by the values that they put."""
        self._unidentifiable: list[Call] = []
        """Writes with unknown outcomes that may take effect without putting a unique value."""
        self._revoked: defaultdict[int, list[int]] = defaultdict(list)
        """Revoked leases, by the revision in the response."""
        self._candidates_by_revision: dict[int, list[Call]] = {}
        """For each revision without an acknowledged write, the writes that could have caused it."""
        self._observed_events = _watched_events(history)
        for call in history.calls:
            self._classify(call)

    def _classify(self, call: Call) -> None:
        if isinstance(call.request, LeaseRevokeRequest) and call.response is not None:
            self._revoked[call.revision].append(call.request.ID)
        elif is_change(call):
            other = self._acknowledged.setdefault(call.revision, call)
            if other is not call:
                message = f"was applied at revision {call.revision}, and so was {format_call(other).removesuffix(',')}"
                self.order.violations.append(call_violation("writes", call, message))
        elif call.is_unknown() and is_write(call.request):
            self._unknown_by_value.update((put.value, call) for put in collect_puts(call.request) if put.value)
            if not isinstance(call.request, PutRequest) or not call.request.value:
                self._unidentifiable.append(call)

    # --- Replaying one revision ------------------------------------------------------------------------

    def add_revision(self, revision: int) -> None:
        """Determine the events of `revision` and their cause, and append them to the keyspace."""
        keyspace = self.order.keyspace
        observed = self._observed_events.get(revision)
        call = self._acknowledged.get(revision)
        if call is not None:
            keyspace.add(self._replay_acknowledged(call, revision))
            return
        if observed is None:
            for lease in self._revoked.get(revision, ()):
                if keyspace.lease_keys(lease, revision - 1):
                    keyspace.add(keyspace.lease_end_events(lease, revision - 1))
                    self.order.lease_end_revisions[lease] = revision
                    return
            self._report(revision, "its changes are unknown: no write returned this revision and no watch received it")
            keyspace.add(())
            return
        self._find_cause(revision, observed)
        keyspace.add(_with_prev_kv(keyspace, observed, revision))

    def _replay_acknowledged(self, call: Call, revision: int) -> Sequence[Event]:
        """Check an acknowledged write's response against the model, and return the write's events."""
        assert call.response is not None
        try:
            response, events = apply_write(self.order.keyspace, call.request, revision - 1)
        except RequestRejectedError as rejection:
            message = f"was applied at revision {revision}, but should have failed: {rejection}"
            self.order.violations.append(call_violation("writes", call, message))
            return _with_prev_kv(self.order.keyspace, self._observed_events.get(revision, ()), revision)
        actual = without_headers(call.response)
        if actual != response:
            message = f"returned <{_one_line(actual)}> at revision {revision}, expected <{_one_line(response)}>"
            self.order.violations.append(call_violation("writes", call, message))
        return events

    def _find_cause(self, revision: int, observed: tuple[Event, ...]) -> None:
        """Attribute the observed events to writes with unknown outcomes or a lease's end, or report a violation."""
        keyspace = self.order.keyspace
        puts = [event for event in observed if event.type == Event.PUT]
        writer = self._unknown_by_value.get(puts[0].kv.value) if puts else None
        # A put with `ignore_value` keeps the old value, so the call that wrote the value need not be the cause.
        candidates = self._unidentifiable if writer is None else [writer, *self._unidentifiable]
        matching = [call for call in dict.fromkeys(candidates) if self._can_explain(call, revision, observed)]
        lease = self._find_ended_lease(revision, observed)
        if matching:
            if not lease:
                self._candidates_by_revision[revision] = matching
        elif lease:
            self.order.lease_end_revisions[lease] = revision
        else:
            description = format_events(observed)
            if puts or not any(item.lease for item in _previous_values(keyspace, observed, revision)):
                self._report(revision, f"no request explains these events: {description}")
            else:
                self._report(
                    revision, f"neither a request nor the end of a lease explains these events: {description}", "leases"
                )

    def _can_explain(self, call: Call, revision: int, observed: tuple[Event, ...]) -> bool:
        """Return whether `call` could have been applied at `revision` and would have produced exactly these events."""
        if self._bounds.lower_bound(call.invoked_at) >= revision or not _may_produce(call.request, observed[0]):
            return False
        try:
            _, events = apply_write(self.order.keyspace, call.request, revision - 1)
        except RequestRejectedError:
            return False
        return [_event_identity(event) for event in events] == [_event_identity(event) for event in observed]

    def _find_ended_lease(self, revision: int, observed: tuple[Event, ...]) -> int:
        """Return the lease whose keys are exactly those that `observed` deletes.

        Return 0 if there is no such lease or if `observed` contains puts.
        """
        if any(event.type == Event.PUT for event in observed):
            return 0
        leases = {item.lease for item in _previous_values(self.order.keyspace, observed, revision)}
        lease = leases.pop() if len(leases) == 1 else 0
        deleted_keys = sorted(event.kv.key for event in observed)
        return lease if lease and self.order.keyspace.lease_keys(lease, revision - 1) == deleted_keys else 0

    def _report(self, revision: int, message: str, check: str = "writes") -> None:
        at = self._bounds.first_seen(revision)
        self.order.violations.append(EtcdViolation(check, f"revision {revision}: {message}", at))

    # --- Matching revisions to writes ------------------------------------------------------------------

    def assign_unknown_writes(self) -> None:
        """Match each unacknowledged revision to a distinct write, using Kuhn's augmenting path algorithm."""
        assigned: dict[Call, int] = {}

        def assign(revision: int, visited: set[Call]) -> bool:
            for call in self._candidates_by_revision[revision]:
                if call not in visited:
                    visited.add(call)
                    if call not in assigned or assign(assigned[call], visited):
                        assigned[call] = revision
                        return True
            return False

        for revision in self._candidates_by_revision:
            if not assign(revision, set()):
                candidates = "; ".join(
                    format_call(call).removesuffix(",") for call in self._candidates_by_revision[revision]
                )
                self._report(
                    revision, f"every write that could explain it was already applied at another revision: {candidates}"
                )
        self.order.inferred_revisions = assigned


def _may_produce(request: Request, event: Event) -> bool:
    """Return whether any branch of a write could produce `event`. This is far cheaper than running the model."""
    key = event.kv.key
    if isinstance(request, PutRequest):
        return (
            event.type == Event.PUT and request.key == key and (request.ignore_value or request.value == event.kv.value)
        )
    if isinstance(request, DeleteRangeRequest):
        return event.type == Event.DELETE and is_in_range(key, request.key, request.range_end)
    return isinstance(request, TxnRequest) and any(
        _may_produce(getattr(op, kind), event)
        for op in (*request.success, *request.failure)
        if (kind := op.WhichOneof("request"))
    )


def _watched_events(history: History) -> dict[int, tuple[Event, ...]]:
    """Return the events of each revision as seen by unfiltered watches on the whole keyspace.

    The first report is used.
    """
    events_by_revision: dict[int, tuple[Event, ...]] = {}
    for watch in history.watches:
        if (watch.request.key, watch.request.range_end) == (ALL_KEYS, ALL_KEYS) and not watch.request.filters:
            for delivery in watch.deliveries:
                by_revision: defaultdict[int, list[Event]] = defaultdict(list)
                for event in delivery.response.events:
                    by_revision[event.kv.mod_revision].append(event)
                for revision, events in by_revision.items():
                    events_by_revision.setdefault(revision, tuple(events))
    return events_by_revision


def _previous_values(keyspace: VersionedKeyspace, events: Sequence[Event], revision: int) -> Iterator[KeyValue]:
    """Yield the previous key-value pair for each event whose key existed before `revision`."""
    for event in events:
        item = keyspace.get(event.kv.key, revision - 1)
        if item is not None:
            yield item


def _with_prev_kv(keyspace: VersionedKeyspace, events: Sequence[Event], revision: int) -> list[Event]:
    """Return the events with `prev_kv` taken from the model instead of from the watch."""
    return [copying.replace(event, prev_kv=keyspace.get(event.kv.key, revision - 1)) for event in events]


def _event_identity(event: Event) -> tuple[object, ...]:
    return event.type, event.kv.SerializeToString()


def _one_line(message: Response) -> str:
    return " ".join(str(message).split())
