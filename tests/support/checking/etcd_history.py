"""A builder for handwritten etcd client histories.

One call is invoked per second and returns half a second later, with the response that the checker's own model predicts.
A test then corrupts the history and asserts which check fails.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from quorate.checking.etcd.check import find_violations
from quorate.checking.etcd.model import VersionedKeyspace
from quorate.checking.etcd.order import apply_write
from quorate.checking.etcd.records import (
    ALL_KEYS,
    Call,
    EtcdViolation,
    History,
    KeepAlive,
    LockAcquisition,
    Request,
    Response,
    Watch,
    WatchDelivery,
)
from quorate.checking.etcd.watches import expected_events
from quorate.net.wire.etcd import copying
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError


class EtcdHistoryBuilder:
    """Appends calls to a history and returns their records, so that a test can corrupt them."""

    def __init__(self) -> None:
        self.history = History()
        self.keyspace = VersionedKeyspace()
        self.now = 0.0
        self._value_count = 0
        self.global_watch = self.watch(ALL_KEYS, ALL_KEYS, 1, prev_kv=True)

    @property
    def revision(self) -> int:
        return self.keyspace.revision

    def header(self) -> pb.ResponseHeader:
        return pb.ResponseHeader(cluster_id=1, member_id=1, revision=self.revision, raft_term=1)

    def _invoke(self, request: Request, client: str = "a", **fields: Any) -> Call:
        self.now += 1.0
        call = Call(client, request, self.now, connection=1, **fields)
        self.history.calls.append(call)
        return call

    def _respond(self, call: Call, response: Response) -> Call:
        response.header.CopyFrom(self.header())
        call.response, call.returned_at = response, self.now + 0.5
        return call

    def reject(self, request: Request, error: EtcdError) -> Call:
        call = self._invoke(request)
        call.error, call.returned_at = error, self.now + 0.5
        return call

    # --- keys --------------------------------------------------------------------------------

    def write(self, request: Request, **fields: Any) -> Call:
        """Record a successful write and deliver its events to the global watch."""
        call = self._invoke(request, **fields)
        response, events = apply_write(self.keyspace, request, self.revision)
        if events:
            self.keyspace.add(events)
            self.deliver_events(self.global_watch)
        # Copy the response so that a test can corrupt it without changing the model.
        return self._respond(call, deepcopy(response))

    def lost_write(self, request: Request, *, applied: bool) -> Call:
        """Record a write whose outcome the client never learns. It takes effect if `applied` is true."""
        call = self._invoke(request)
        if applied:
            self.keyspace.add(apply_write(self.keyspace, request, self.revision)[1])
            self.deliver_events(self.global_watch)
        return call

    def put(self, key: bytes, value: bytes = b"", **fields: Any) -> Call:
        return self.write(self.put_request(key, value, **fields))

    def put_request(self, key: bytes, value: bytes = b"", **fields: Any) -> pb.PutRequest:
        self._value_count += 1
        return pb.PutRequest(key=key, value=value or b"%d" % self._value_count, **fields)

    def read(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Call:
        request = pb.RangeRequest(key=key, range_end=range_end, **fields)
        return self._respond(self._invoke(request), deepcopy(self.keyspace.begin(self.revision).range(request)))

    def compact(self, revision: int) -> Call:
        return self._respond(self._invoke(pb.CompactionRequest(revision=revision)), pb.CompactionResponse())

    # --- watches -----------------------------------------------------------------------------

    def watch(self, key: bytes, range_end: bytes = b"", start: int = 0, **fields: Any) -> Watch:
        request = pb.WatchCreateRequest(key=key, range_end=range_end, start_revision=start, **fields)
        watch = Watch("w", request, self.now)
        self.history.watches.append(watch)
        self.deliver(watch, pb.WatchResponse(header=self.header(), created=True))
        return watch

    def deliver(self, watch: Watch, response: pb.WatchResponse) -> WatchDelivery:
        delivery = WatchDelivery(self.now + 0.5, response)
        watch.deliveries.append(delivery)
        return delivery

    def deliver_events(self, watch: Watch, revision: int = 0) -> WatchDelivery:
        """Deliver the events of `revision` (by default the latest) that match the watch."""
        events = list(
            expected_events(watch.request, self.keyspace, revision or self.revision, revision or self.revision)
        )
        if not watch.request.prev_kv:
            events = [copying.replace(event, prev_kv=None) for event in events]
        return self.deliver(watch, pb.WatchResponse(header=self.header(), events=deepcopy(events)))

    def progress(self, watch: Watch) -> WatchDelivery:
        return self.deliver(watch, pb.WatchResponse(header=self.header()))

    # --- leases and locks --------------------------------------------------------------------

    def grant(self, lease: int, ttl_s: int) -> Call:
        request = pb.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        return self._respond(self._invoke(request), pb.LeaseGrantResponse(ID=lease, TTL=ttl_s))

    def keep_alive(self, lease: int, ttl_s: int) -> KeepAlive:
        self.now += 1.0
        keep_alive = KeepAlive("a", lease, self.now, self.now + 0.5, ttl_s, self.revision)
        self.history.keep_alives.append(keep_alive)
        return keep_alive

    def expire(self, lease: int) -> None:
        """Advance the time by one second and expire the lease."""
        self.now += 1.0
        self.keyspace.add(self.keyspace.lease_end_events(lease, self.revision))
        self.deliver_events(self.global_watch)

    def revoke(self, lease: int) -> Call:
        call = self._invoke(pb.LeaseRevokeRequest(ID=lease))
        events = self.keyspace.lease_end_events(lease, self.revision)
        if events:
            self.keyspace.add(events)
            self.deliver_events(self.global_watch)
        return self._respond(call, pb.LeaseRevokeResponse())

    def acquire(self, claim: bytes, client: str = "a") -> LockAcquisition:
        """Record that the client found `claim`, a key under `lock/`, to be the oldest and so acquired the lock."""
        item = self.keyspace.get(claim, self.revision)
        assert item is not None
        acquisition = LockAcquisition(b"lock/", claim, client, item.create_revision, self.revision, self.now)
        self.history.acquisitions.append(acquisition)
        return acquisition

    # --- results ---------------------------------------------------------------------------------------

    def violations(self) -> list[EtcdViolation]:
        return find_violations(self.history)

    def failed_checks(self) -> frozenset[str]:
        """Return the names of the checks that found a violation."""
        return frozenset(violation.check for violation in self.violations())
