"""The LeaseKeepAlive RPC, which responds to each request, in order, once the leader has renewed the lease.

A request for a lease in the local store waits until the leader confirms the renewal, or until the lease is revoked
through the log, in which case the response has TTL 0. A lease that is not in the local store may just have been granted
on another node. Such a request waits for a read index, after which the lease is either present or known not to exist.

Each lease has at most one round of renewal in flight, and requests that arrive during a round share the next one. If
every request restarted the round, a client that sends continuously would never get a response.

As in etcd, a request that is denied or cannot be decoded ends the call after the earlier requests have received their
responses. A request that exceeds a limit, or is denied only after the read index, ends the call immediately.

One confirmation can complete many requests, so at most `STEP_ITEMS` responses are sent per event loop
iteration.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final, TypeAlias

from google.protobuf.message import DecodeError

from quorate.common.runtime.scheduler import Priority, Scheduler, Worker
from quorate.common.runtime.steps import STEP_ITEMS, Steps
from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.net.wire.etcd.fast_encode import integer_field
from quorate.services.api import Group
from quorate.services.common.keepalive_batches import KeepAliveBatcher
from quorate.services.etcd.auth.authenticator import Authenticator, StreamAuthenticator
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.store.store import EtcdStore

MAX_PENDING_PER_STREAM: Final = 10_000
"""Pending requests of one stream, in addition to one per existing lease: etcd's Go client renews all of its leases
in a single burst on one stream."""
MAX_PENDING_PER_NODE: Final = 50_000
"""The same limit for all streams of this node together."""


class KeepAliveRequest:
    """An etcd client's request to renew a lease, which is pending until the leader confirms it."""

    __slots__ = ("deadline_ms", "lease_id", "revision", "stream", "ttl_s")

    def __init__(self, stream: KeepAliveStream, lease_id: int, revision: int, deadline_ms: int) -> None:
        self.stream: Final = stream
        self.lease_id: Final = lease_id
        self.revision: Final = revision
        """The store's revision when the request arrived. The response header must not show a later one, at which the
        lease may already have ended.
        """
        self.deadline_ms: Final = deadline_ms
        self.ttl_s: int | None = None
        """The TTL to respond with, or None until it is known. The response also waits for earlier requests of the
        stream.
        """


RequestsByStream: TypeAlias = "dict[KeepAliveStream, list[KeepAliveRequest]]"
"""Requests that wait for the same event. They are grouped by stream so that a closing stream can remove its own
requests without scanning the others.
"""


class KeepAliveStream:
    """Handles one LeaseKeepAlive stream, and sends its responses in request order.

    Implements `quorate.net.grpc.api.StreamHandler`.
    """

    __slots__ = ("_call", "_caller", "_error", "_half_closed", "_manager", "_pending")

    def __init__(self, manager: KeepAliveManager, call: Call) -> None:
        self._manager = manager
        self._call = call
        self._caller = StreamAuthenticator(manager.authenticator, call)
        self._pending: deque[KeepAliveRequest] = deque()
        """Requests that have not been responded to, oldest first."""
        self._half_closed = False
        self._error: tuple[Code, str] | None = None
        """The status of a rejected request. It ends the call once `_pending` is empty, and later requests are
        ignored.
        """

    def on_message(self, message: bytes) -> None:
        if self._error is not None:
            return
        try:
            lease_id = pb.LeaseKeepAliveRequest.FromString(message).ID
        except DecodeError as error:
            self._fail_after_pending(Code.INTERNAL, f"grpc: failed to unmarshal the received message {error}")
            return
        if self._manager.is_full(len(self._pending)):
            self.fail(EtcdError.TOO_MANY_REQUESTS)
            return
        try:
            self._manager.check_permission(self._caller, lease_id)
        except EtcdRequestError as rejection:
            self._fail_after_pending(*rejection.error.value)
            return
        request = self._manager.new_request(self, lease_id)
        self._pending.append(request)
        self._manager.pending_count += 1
        self._manager.pending_streams[self] = None
        self._manager.submit(request)

    def recheck_permission(self, lease_id: int) -> bool:
        """Check a request again once its lease is known. If it is denied, end the call and return False."""
        try:
            self._manager.check_permission(self._caller, lease_id)
        except EtcdRequestError as rejection:
            self.fail(rejection.error)
            return False
        return True

    def _fail_after_pending(self, code: Code, message: str) -> None:
        self._error = (code, message)
        if not self._pending:
            self._call.fail(code, message)

    def on_half_close(self) -> None:
        self._half_closed = True
        self.send_responses()

    def on_writable(self) -> None:
        """Do nothing. The stream needs no backpressure, because there is only one response per request."""

    def on_close(self) -> None:
        requests, self._pending = self._pending, deque()
        self._manager.remove_stream(self, requests)

    def fail(self, error: EtcdError) -> None:
        self._call.fail(error.code, error.message)

    def send_responses(self, limit: int = STEP_ITEMS) -> int:
        """Send up to `limit` responses that are ready, in request order, and return how many were sent."""
        requests = self._pending
        count = 0
        # A send can close this stream, and `on_close` then accounts for the remaining requests.
        while requests and count < limit and requests[0].ttl_s is not None and not self._call.is_done:
            request = requests.popleft()
            header = self._manager.header.write(request.revision)
            self._call.send(header + integer_field(2, request.lease_id) + integer_field(3, request.ttl_s or 0))
            count += 1
        self._manager.pending_count -= count
        if not requests:
            self._manager.pending_streams.pop(self, None)
            if self._error is not None:
                self._call.fail(*self._error)
            elif self._half_closed:
                self._call.finish()
        return count

    def is_open(self) -> bool:
        return not self._half_closed and not self._call.is_done

    def has_timed_out(self, now_ms: int) -> bool:
        return bool(self._pending) and self._pending[0].deadline_ms <= now_ms


class KeepAliveManager:
    """Tracks the etcd lease renewals of all streams on one node until the leader confirms them."""

    def __init__(
        self,
        store: EtcdStore,
        group: Group,
        header: HeaderWriter,
        authenticator: Authenticator,
        timeout_ms: int,
        batcher: KeepAliveBatcher,
        schedule_report: Callable[[], None],
        scheduler: Scheduler,
    ) -> None:
        self.header: Final = header
        self.batcher: Final = batcher
        self._store = store
        self._group = group
        self.authenticator: Final = authenticator
        self._timeout_ms = timeout_ms
        self._schedule_report = schedule_report
        """Schedules sending the contents of `batcher` to the leader at the end of this event loop iteration."""
        self.pending_streams: Final[dict[KeepAliveStream, None]] = {}
        """The streams that have pending requests."""
        self.pending_count = 0
        """Number of pending requests across all streams."""
        self._current_round: dict[int, RequestsByStream] = {}
        """By lease ID, the requests that the leader's next confirmation will complete."""
        self._next_round: dict[int, RequestsByStream] = {}
        """By lease ID, the requests that arrived while a round was in flight."""
        self._awaiting_read_index: RequestsByStream = {}
        """Requests for leases that are not in the local store."""
        self._ready_streams: dict[KeepAliveStream, None] = {}
        """The streams that have responses ready to send."""
        self._sender = Worker(scheduler, Priority.CONTROL, self._send_batches)
        self._read_index_in_flight = False
        self._last_streams: dict[int, KeepAliveStream] | None = None
        """By lease ID, the stream that sent the latest request. It is None unless `track_streams` was called."""

    def track_streams(self) -> None:
        """Start recording the data for `has_open_stream`. Only test servers do this, because it costs memory."""
        self._last_streams = {}

    def has_open_stream(self, lease_id: int) -> bool:
        """Return whether the stream that last renewed the lease is still open."""
        assert self._last_streams is not None
        return lease_id in self._last_streams and self._last_streams[lease_id].is_open()

    def is_full(self, pending: int) -> bool:
        """Return whether a stream with `pending` pending requests has reached its limit, or the node has."""
        if pending < MAX_PENDING_PER_STREAM and self.pending_count < MAX_PENDING_PER_NODE:
            return False
        lease_count = len(self._store.leases)
        return (
            pending >= MAX_PENDING_PER_STREAM + lease_count or self.pending_count >= MAX_PENDING_PER_NODE + lease_count
        )

    def check_permission(self, caller: StreamAuthenticator, lease_id: int) -> None:
        """Check that `caller` may renew the lease. Raises `EtcdRequestError` if not."""
        permissions = caller.permissions_if_enabled()
        if permissions is not None:
            permissions.check_authenticated()
            permissions.check_lease(lease_id, self._store.has_unwritable_key)

    def new_request(self, stream: KeepAliveStream, lease_id: int) -> KeepAliveRequest:
        return KeepAliveRequest(stream, lease_id, self._store.revision, self._group.now_ms() + self._timeout_ms)

    def submit(self, request: KeepAliveRequest) -> None:
        """Start renewing the lease of `request`, after a read index if the lease is not in the local store."""
        if request.lease_id in self._store.leases:
            self._request_renewal(request)
        else:
            self._awaiting_read_index.setdefault(request.stream, []).append(request)
            self._request_read_index()

    def remove_stream(self, stream: KeepAliveStream, requests: Sequence[KeepAliveRequest]) -> None:
        """Drop the pending requests of a closed stream. They still count as keep-alives for their leases."""
        self.pending_count -= len(requests)
        self.pending_streams.pop(stream, None)
        self._ready_streams.pop(stream, None)
        self._awaiting_read_index.pop(stream, None)
        for lease_id in {request.lease_id: None for request in requests}:
            for table in (self._current_round, self._next_round):
                by_stream = table.get(lease_id, {})
                if by_stream.pop(stream, None) and not by_stream:
                    del table[lease_id]
            if lease_id not in self._current_round:
                self.batcher.cancel_ping(lease_id)
                self._start_next_round(lease_id)

    # --- renewal by the leader -------------

    def _request_renewal(self, request: KeepAliveRequest) -> None:
        lease_id = request.lease_id
        if self._last_streams is not None:
            self._last_streams[lease_id] = request.stream
        if lease_id in self._current_round:
            self._next_round.setdefault(lease_id, {}).setdefault(request.stream, []).append(request)
        else:
            self._start_round(lease_id, {request.stream: [request]})

    def _start_round(self, lease_id: int, requests: RequestsByStream) -> None:
        self._current_round[lease_id] = requests
        self.batcher.active[lease_id] = None
        self.batcher.record_ping(lease_id)
        self._schedule_report()

    def _start_next_round(self, lease_id: int) -> None:
        """Start a round for the requests that arrived during the previous one, if there are any."""
        requests = self._next_round.pop(lease_id, None)
        if requests is not None:
            self._start_round(lease_id, requests)

    def on_renewed(self, lease_ids: Iterable[int]) -> None:
        """Complete the current round of the leases that the leader has renewed."""
        for lease_id in lease_ids:
            lease = self._store.leases.get(lease_id)
            # If the lease has ended in the meantime, `on_lease_ended` has already completed its requests.
            if lease is not None:
                self._resolve(self._current_round.pop(lease_id, {}), lease.ttl_s)
                self._start_next_round(lease_id)
        self._send_batch()

    def on_lease_ended(self, lease_id: int) -> None:
        """Respond with TTL 0 to all requests for a lease that was revoked or expired through the log."""
        if self._last_streams is not None:
            self._last_streams.pop(lease_id, None)
        for table in (self._current_round, self._next_round):
            self._resolve(table.pop(lease_id, {}), 0)
        self._send_batch()

    def on_restored(self) -> None:
        """Complete the requests for leases that no longer exist after a snapshot was restored."""
        for lease_id in [*self._current_round]:
            if lease_id not in self._store.leases:
                self.batcher.cancel_ping(lease_id)
                self.on_lease_ended(lease_id)

    def _resolve(self, requests: RequestsByStream, ttl_s: int) -> None:
        for stream, stream_requests in requests.items():
            self._ready_streams[stream] = None
            for request in stream_requests:
                request.ttl_s = ttl_s

    def _send_batch(self) -> None:
        """Send one batch of ready responses, unless the worker is sending them, and leave the rest to it."""
        if not self._sender.is_active and next(self._send_batches(), None) is not None:
            self._sender.wake()

    def _send_batches(self) -> Steps[None]:
        while self._ready_streams:
            budget = STEP_ITEMS
            for stream in list(islice(self._ready_streams, budget)):
                budget -= 1 + stream.send_responses(budget)
                if budget <= 0:
                    break
                self._ready_streams.pop(stream, None)
            if self._ready_streams:
                yield 4_000  # A full batch takes several milliseconds.

    # --- leases that are not in the local store -------------

    def _request_read_index(self) -> None:
        if not self._read_index_in_flight:
            self._read_index_in_flight = True
            requests, self._awaiting_read_index = self._awaiting_read_index, {}
            self._group.read_index(lambda succeeded: self._on_read_index(requests, succeeded))

    def _on_read_index(self, requests: RequestsByStream, succeeded: bool) -> None:
        self._read_index_in_flight = False
        for stream, stream_requests in requests.items():
            if stream not in self.pending_streams:
                continue  # The call has ended in the meantime.
            if not succeeded:
                # The next tick retries the read index.
                self._awaiting_read_index[stream] = stream_requests + self._awaiting_read_index.get(stream, [])
                continue
            for request in stream_requests:
                if request.lease_id not in self._store.leases:
                    self._resolve({stream: [request]}, 0)
                elif stream.recheck_permission(request.lease_id):
                    self._request_renewal(request)
                else:
                    break
        self._send_batch()
        if succeeded and self._awaiting_read_index:
            self._request_read_index()

    # --- timeouts -------------

    def tick(self, now_ms: int) -> None:
        """Retry a failed read index, and fail each stream whose oldest request has timed out."""
        if self._awaiting_read_index:
            self._request_read_index()
        for stream in list(self.pending_streams):
            if stream.has_timed_out(now_ms):
                no_leader = self._group.leadership.leader is None
                stream.fail(EtcdError.NO_LEADER if no_leader else EtcdError.TIMEOUT)
