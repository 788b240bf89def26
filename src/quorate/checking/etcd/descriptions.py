"""Classifies etcd calls as writes or actual changes, and formats requests and events for violation reports."""

from __future__ import annotations

from collections.abc import Iterable

from quorate.checking.etcd.records import Call, EtcdViolation, Request
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    DeleteRangeRequest,
    DeleteRangeResponse,
    Event,
    LeaseGrantRequest,
    LeaseLeasesRequest,
    LeaseRevokeRequest,
    PutRequest,
    PutResponse,
    RangeRequest,
    TxnRequest,
    TxnResponse,
)


def is_write(request: Request) -> bool:
    """Return whether the request can modify the keyspace directly, rather than by ending a lease."""
    return isinstance(request, PutRequest | DeleteRangeRequest | TxnRequest)


def is_change(call: Call) -> bool:
    """Return whether the response shows that the call modified the keyspace.

    Such a call created the revision in the response's header.
    """
    response = call.response
    if isinstance(response, TxnResponse):
        return _txn_has_changes(response)
    if isinstance(response, DeleteRangeResponse):
        return response.deleted > 0
    return isinstance(response, PutResponse)


def _txn_has_changes(response: TxnResponse) -> bool:
    return any(
        op.HasField("response_put")
        or (op.HasField("response_delete_range") and op.response_delete_range.deleted > 0)
        or (op.HasField("response_txn") and _txn_has_changes(op.response_txn))
        for op in response.responses
    )


def collect_puts(request: Request) -> list[PutRequest]:
    """Return every put that the request might perform, including both branches of transactions."""
    if isinstance(request, PutRequest):
        return [request]
    if not isinstance(request, TxnRequest):
        return []
    puts: list[PutRequest] = []
    for op in [*request.success, *request.failure]:
        if op.HasField("request_put"):
            puts.append(op.request_put)
        elif op.HasField("request_txn"):
            puts += collect_puts(op.request_txn)
    return puts


def format_key_range(key: bytes, range_end: bytes = b"") -> str:
    name = key.decode(errors="backslashreplace")
    return f"{name!r}" if not range_end else f"{name!r}..{range_end.decode(errors='backslashreplace')!r}"


def format_request(request: Request) -> str:
    """Return a short description of the request."""
    match request:
        case RangeRequest():
            consistency = "serializable " if request.serializable else ""
            at_revision = f" at {request.revision}" if request.revision else ""
            return f"{consistency}range {format_key_range(request.key, request.range_end)}{at_revision}"
        case PutRequest():
            lease = f" with lease {request.lease:x}" if request.lease else ""
            return f"put {format_key_range(request.key)} {request.value.decode(errors='backslashreplace')}{lease}"
        case DeleteRangeRequest():
            return f"delete {format_key_range(request.key, request.range_end)}"
        case TxnRequest():
            compare_count, success_count, failure_count = (
                len(request.compare),
                len(request.success),
                len(request.failure),
            )
            keys = ", ".join(dict.fromkeys(format_key_range(put.key) for put in collect_puts(request)))
            return f"txn if {compare_count} then {success_count} else {failure_count}" + (f" on {keys}" if keys else "")
        case CompactionRequest():
            return f"compact {request.revision}"
        case LeaseGrantRequest():
            return f"grant {request.ID:x} for {request.TTL} s"
        case LeaseRevokeRequest():
            return f"revoke {request.ID:x}"
        case LeaseLeasesRequest():
            return "leases"
        case _:
            return f"time to live {request.ID:x}"


def format_call(call: Call) -> str:
    return f"{format_request(call.request)} from {call.client}, sent at {call.invoked_at:.6f} s,"


def format_events(events: Iterable[Event]) -> str:
    """Describe the events in enough detail to tell them apart."""
    descriptions = [
        f"delete {format_key_range(event.kv.key)}"
        if event.type == Event.DELETE
        else f"put {format_key_range(event.kv.key)} {event.kv.value.decode(errors='backslashreplace')} "
        f"({event.kv.create_revision}, {event.kv.mod_revision}, {event.kv.version})"
        for event in events
    ]
    return "; ".join(descriptions) or "nothing"


def call_violation(check: str, call: Call, message: str) -> EtcdViolation:
    """Return a violation about `call`, timed at its response, or at its invocation if it never returned."""
    at = call.invoked_at if call.returned_at is None else call.returned_at
    return EtcdViolation(check, f"{format_call(call)} {message}", at, call.client)
