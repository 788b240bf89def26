"""The LeaseTimeToLive RPC, which gets a lease's remaining time from the leader and its keys from the store.

Only the leader knows the remaining time, so a follower first queries the leader, and retries until it gets a response
or times out. A linearizable read of the local store then finds out whether the lease exists and which keys it has. If
the leader did not know the lease but the read finds it, the lease was granted in between and has its full TTL.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from quorate.common.runtime.steps import TURN_WORK, Steps, batches
from quorate.net.grpc.api import Call
from quorate.net.grpc.chunked_message import CHUNK_BYTES, DeferredPart
from quorate.net.peer.requests import PendingRequest, PendingRequests
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.fast_encode import integer_field, varint_size
from quorate.services.api import Group
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.lease.ttl_messages import UNKNOWN, TtlResponse, encode_request
from quorate.services.etcd.mvcc.response_parts import ResponseParts
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.store.permissions import UserPermissions
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore

RETRY_INTERVAL_MS: Final = 200
MAX_PENDING_QUERIES: Final = 10_000


class TtlQuery(NamedTuple):
    """A LeaseTimeToLive call that is waiting for the leader's response."""

    call: Call
    request: pb.LeaseTimeToLiveRequest
    deadline_ms: int


class _PendingQuery(PendingRequest):
    """A `TtlQuery` that is sent again whenever the leader does not respond."""

    def __init__(self, query: TtlQuery, resend: Callable[[], None]) -> None:
        self.query = query
        self._resend = resend

    def on_no_response(self) -> None:
        self._resend()


class TimeToLiveHandler:
    """Serves LeaseTimeToLive calls, querying the leader if this node does not track lease deadlines.

    `local_remaining_ms` returns a lease's remaining time if this node tracks the deadlines, or None if the leader has
    to be queried.
    """

    def __init__(
        self,
        store: EtcdStore,
        group: Group,
        read_queue: ReadQueue,
        authenticator: Authenticator,
        timeout_ms: int,
        local_remaining_ms: Callable[[int], int | None],
    ) -> None:
        self._store = store
        self._group = group
        self._read_queue = read_queue
        self._authenticator = authenticator
        self._timeout_ms = timeout_ms
        self._local_remaining_ms = local_remaining_ms
        self._pending = PendingRequests[_PendingQuery](group.random, lambda node: node == group.leadership.leader)

    def handle(self, call: Call, request: pb.LeaseTimeToLiveRequest) -> None:
        query = TtlQuery(call, request, self._group.now_ms() + self._timeout_ms)
        remaining_ms = self._local_remaining_ms(request.ID)
        if remaining_ms is not None:
            self._enqueue_read(query, remaining_ms)
            return
        if len(self._pending) >= MAX_PENDING_QUERIES:
            call.fail(*EtcdError.TOO_MANY_REQUESTS.value)
            return
        request_id = self._pending.next_id()
        pending = _PendingQuery(query, partial(self._query_leader, request_id))
        self._pending.add(request_id, pending)
        if self._store.leases:
            self._query_leader(request_id)
        else:
            # A group without leases may be asleep. A read index wakes it, and gives the leader the recent quorum
            # contact that it needs to respond.
            self._pending.start_attempt(pending, None, RETRY_INTERVAL_MS / 1000)
            self._group.read_index(lambda _: self._query_leader(request_id))

    def _query_leader(self, request_id: int) -> None:
        """Send a pending query to the leader, unless it has ended or this node now tracks the deadlines."""
        pending = self._pending.get(request_id)
        if pending is None:
            return
        query, leader = pending.query, self._group.leadership.leader
        if query.call.is_done:
            self._pending.pop(request_id)
        elif query.deadline_ms <= self._group.now_ms():
            self._pending.pop(request_id)
            query.call.fail(*(EtcdError.NO_LEADER if leader is None else EtcdError.TIMEOUT).value)
        elif (remaining_ms := self._local_remaining_ms(query.request.ID)) is not None:
            self.on_response(TtlResponse(request_id, remaining_ms))
        else:
            self._pending.start_attempt(pending, leader, RETRY_INTERVAL_MS / 1000)
            if leader is not None and leader != self._group.node_id:
                self._group.send_message(leader, encode_request(request_id, query.request.ID))

    def on_response(self, response: TtlResponse) -> None:
        pending = self._pending.pop(response.request_id)
        if pending is not None:
            self._enqueue_read(pending.query, response.remaining_ms)

    def tick(self) -> None:
        """Resend the queries that were sent to an earlier leader."""
        if self._pending:
            self._pending.on_links_changed()

    def is_idle(self) -> bool:
        """Return whether no query is waiting for the leader."""
        return not self._pending

    def _enqueue_read(self, query: TtlQuery, remaining_ms: int) -> None:
        self._read_queue.add_linearizable(query.call, (query, remaining_ms), self._start_read, query.request.ByteSize())

    def _start_read(self, resolved_query: tuple[TtlQuery, int]) -> PinnedRead:
        query, remaining_ms = resolved_query
        permissions = self._authenticator.permissions_if_enabled(query.call)
        lease = self._store.leases.get(query.request.ID) if query.request.keys else None
        # The first step copies the lease's keys. Declaring that cost limits how many such reads run concurrently.
        expected_cost = 0 if lease is None else len(lease.keys)
        return PinnedRead(partial(self._encode_response, query.request, remaining_ms, permissions), expected_cost)

    def _encode_response(
        self,
        request: pb.LeaseTimeToLiveRequest,
        remaining_ms: int,
        permissions: UserPermissions | None,
        parts: ResponseParts,
    ) -> Steps[Result]:
        revision = self._store.revision
        lease = self._store.leases.get(request.ID)
        parts.append(integer_field(2, request.ID))
        if lease is None:
            parts.append(integer_field(3, -1))
            return Result(revision, b"")
        # The remaining time can exceed the TTL, because a new leader adds a safety margin.
        remaining_s = lease.ttl_s if remaining_ms == UNKNOWN else min(remaining_ms // 1_000, lease.ttl_s)
        parts.append(integer_field(3, remaining_s) + integer_field(4, lease.ttl_s))
        if request.keys:
            keys = yield from self._store.lease_keys(lease)
            for batch in batches(keys, TURN_WORK):
                if permissions is not None and not all(map(permissions.may_read, batch)):
                    return Result(revision, b"", permissions.key_error)
                _append_keys(batch, parts)
                yield TURN_WORK
        return Result(revision, b"")


def _append_keys(keys: list[bytes], parts: ResponseParts) -> None:
    """Append the keys of a lease as parts that are encoded when the client reads them."""
    for part in batches(keys, max(CHUNK_BYTES // max(map(len, keys)), 1)):
        key_sizes = [*map(len, part)]
        part_bytes = sum(key_sizes) + sum(
            [(1 + varint_size(size)) * count for size, count in Counter(key_sizes).items()]
        )
        parts.append(DeferredPart(partial(_encode_keys, tuple(part)), part_bytes, len(part)))


def _encode_keys(keys: tuple[bytes, ...]) -> bytes:
    return pb.LeaseTimeToLiveResponse(keys=keys).SerializeToString()
