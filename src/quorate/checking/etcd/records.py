"""Record types for the history of etcd client calls, watches and locks that this package checks.

Requests and responses are stored as wire messages. Clients fill in the records during a run: they create a call when
they send the request and complete it when the response arrives. A call with neither `response` nor `error` has an
unknown outcome.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, TypeAlias

from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    DeleteRangeResponse,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
    WatchCreateRequest,
    WatchResponse,
)

Request: TypeAlias = (
    RangeRequest
    | PutRequest
    | DeleteRangeRequest
    | TxnRequest
    | CompactionRequest
    | LeaseGrantRequest
    | LeaseRevokeRequest
    | LeaseTimeToLiveRequest
    | LeaseLeasesRequest
)
Response: TypeAlias = (
    RangeResponse
    | PutResponse
    | DeleteRangeResponse
    | TxnResponse
    | CompactionResponse
    | LeaseGrantResponse
    | LeaseRevokeResponse
    | LeaseTimeToLiveResponse
    | LeaseLeasesResponse
)
ALL_KEYS: Final = b"\0"
"""Selects the whole keyspace when used as both `key` and `range_end`."""


@dataclass(slots=True, eq=False)
class Call:
    """One etcd request and its outcome, as recorded for the history checker.

    No two calls may write the same value, except for the empty value.
    """

    client: str
    request: Request
    invoked_at: float
    process: str = ""
    """The call's process in the linearizability history, or empty if the call is not part of that history."""
    connection: int = 0
    """A connection ID that is unique within the history, or 0 if there was no response."""
    returned_at: float | None = None
    response: Response | None = None
    error: EtcdError | None = None
    """Set only if the request definitely had no effect."""

    def is_unknown(self) -> bool:
        """Return whether the outcome is unknown, so that the request may or may not have taken effect."""
        return self.response is None and self.error is None

    @property
    def revision(self) -> int:
        """The revision in the response header, or 0 if there is no response."""
        return 0 if self.response is None else self.response.header.revision


@dataclass(slots=True, eq=False)
class KeepAlive:
    """An etcd lease keep-alive and its response, as recorded for the history checker.

    `ttl_s` is 0 if the server did not know the lease.
    """

    client: str
    lease: int
    sent_at: float
    returned_at: float
    ttl_s: int
    revision: int


@dataclass(slots=True, eq=False)
class WatchDelivery:
    """One etcd watch response with its fragments merged, as recorded for the history checker.

    A response with `created` set marks the start of a server-side watch, for example after a reconnection.
    """

    at: float
    response: WatchResponse


@dataclass(slots=True, eq=False)
class Watch:
    """An etcd watch and all of its responses across reconnections, as recorded for the history checker."""

    client: str
    request: WatchCreateRequest
    """The application's original request."""
    requested_at: float
    deliveries: list[WatchDelivery] = field(default_factory=list)
    cancelled: bool = False
    """Whether the application cancelled the watch."""


@dataclass(slots=True, eq=False)
class LockAcquisition:
    """A history record that an etcd client saw its claim on a lock as the oldest one at `held_revision`."""

    lock: bytes
    """The key prefix shared by all claims on the lock."""
    claim: bytes
    client: str
    token: int
    """The fencing token, which is the claim's create revision."""
    held_revision: int
    at: float


@dataclass(slots=True, eq=False)
class ResourceAccess:
    """A history record of an etcd client's access to a lock-protected resource with a fencing token.

    The resource rejects a token if it has seen a higher one.
    """

    lock: bytes
    client: str
    token: int
    at: float
    accepted: bool


@dataclass(slots=True, eq=False)
class History:
    """The calls, watches and lock activity that etcd clients recorded for the checker in one run.

    Calls are in invocation order.
    """

    calls: list[Call] = field(default_factory=list)
    keep_alives: list[KeepAlive] = field(default_factory=list)
    watches: list[Watch] = field(default_factory=list)
    acquisitions: list[LockAcquisition] = field(default_factory=list)
    accesses: list[ResourceAccess] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class EtcdViolation:
    """A violation of one of etcd's guarantees that the checker found in a recorded client history.

    Attributes:
        check: Short, stable name of the check that failed.
        message: Description of what was observed.
        at: True time of the observation, in seconds.
        client: Name of the client that observed it, or empty if there is no single one.
    """

    check: str
    message: str
    at: float = 0.0
    client: str = ""
