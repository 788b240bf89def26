"""Serves etcd's Lease RPCs: the leader alone tracks deadlines, confirms renewals and expires leases through the log.

Only the leader tracks their deadlines.

The guarantees are those of docs/internals/design.md section 7, and the mechanism is shared with ZooKeeper sessions.

A lease ends only through the log, when a client revokes it or the leader proposes its expiry. The leader keeps the
deadlines in an `ExpiryQueue`. Followers report the keep-alives that they receive to the leader in batches, and respond
to a client only after the leader has confirmed the renewal. The leader confirms only if a quorum has acknowledged its
leadership within the safety margin, and never after it has proposed the lease's expiry.

A new leader builds its expiry queue after a read index, when its store is sure to contain every lease. It gives each
lease its full TTL plus the margin, so that no renewal confirmed by its predecessor is cut short. If the process stalls,
it cannot receive keep-alives, so all deadlines are extended by the length of the stall.

An expiry command carries the lease's epoch, so it cannot end a newer lease that reuses the ID. It is also valid only in
the term in which the leader found the lease expired, because a later leader may have renewed the lease.

The store's `MIN_TTL_S` equals etcd's minimum TTL. Quorate's shorter elections would allow one second, but an
application that works here should also work with etcd.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.grpc.api import Call, StreamHandler
from quorate.runtime.steps import Steps, batches
from quorate.services.api import Group
from quorate.services.common import keepalive_batches
from quorate.services.common.expiry_queue import ExpiryQueue
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.lease import ttl_messages
from quorate.services.etcd.lease.keepalive import KeepAliveManager, KeepAliveStream
from quorate.services.etcd.lease.time_to_live import TimeToLiveHandler
from quorate.services.etcd.mvcc.costs import STEP_COST
from quorate.services.etcd.mvcc.lease_table import LEASE_OVERHEAD_BYTES
from quorate.services.etcd.mvcc.response_parts import ResponseParts
from quorate.services.etcd.pipeline.decode import decode
from quorate.services.etcd.pipeline.proposer import Proposal, Proposer
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.permissions import UserPermissions
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.fast_encode import bytes_field, integer_field

LOG: Final = logging.getLogger("quorate.etcd")

TICK_MS: Final = 50
"""The interval at which the node calls `Frontend.tick`."""
STALL_THRESHOLD_MS: Final = 2 * TICK_MS
"""A longer gap between ticks means that the process stalled and could not receive keep-alives."""
EXPIRY_RETRY_MS: Final = 1_000
MAX_EXPIRIES_PER_TICK: Final = 500
"""Lets other writes interleave when many leases expire at the same time."""
REBUILD_BATCH_SIZE: Final = 2_000
"""Leases that a new leader adds to its expiry queue per event loop iteration."""


class ExpiryProposal(Proposal):
    """Waits for the outcome of a proposed lease expiry, and schedules a retry if it fails."""

    __slots__ = ("_lease_id", "_lessor")

    def __init__(self, lessor: Lessor, lease_id: int) -> None:
        self._lessor = lessor
        self._lease_id = lease_id

    def on_applied(self, result: Result) -> None:
        """Retry if the store rejected the expiry, as it does during a CORRUPT alarm.

        A successful expiry is handled through the store's `lease_changes`.
        """
        if result.error is not None:
            self._lessor.retry_expiry(self._lease_id)

    def on_failed(self, error: EtcdError) -> None:
        self._lessor.retry_expiry(self._lease_id)


class Lessor:
    """Serves etcd's Lease RPCs on one node and, on the leader, expires leases that are not kept alive."""

    def __init__(
        self,
        store: Store,
        group: Group,
        proposer: Proposer,
        read_queue: ReadQueue,
        header: HeaderWriter,
        authenticator: Authenticator,
        margin_ms: int,
        timeout_ms: int,
    ) -> None:
        self._store = store
        self._group = group
        self._proposer = proposer
        self._read_queue = read_queue
        self._authenticator = authenticator
        self._margin_ms = margin_ms
        """The safety margin. A leader confirms renewals only if a quorum acknowledged it this recently, and a new
        leader extends every lease by this much.
        """
        self._keepalives = KeepAliveManager(store, group, header, authenticator, timeout_ms, self._schedule_report)
        self._batcher = self._keepalives.batcher
        self._ttl_handler = TimeToLiveHandler(
            store, group, read_queue, authenticator, timeout_ms, self._local_remaining_ms
        )
        self._expiry_queue: ExpiryQueue | None = None
        """The lease deadlines. Set only while this node is the ready leader and has applied all earlier commits."""
        self._pending_expiry_queue: ExpiryQueue | None = None
        """An expiry queue that is still being filled with the existing leases."""
        self._leader_term: int | None = None
        """The term in which this node is the ready leader, or None. It is set before the expiry queue is built."""
        self._lease_list: LeaseListEncoder | None = None
        """Cached response to LeaseLeases. It is created on demand, and dropped when the set of leases changes."""
        self._expired: deque[int] = deque()
        """IDs of the leases whose deadline has passed, but whose expiry has not been proposed yet."""
        self._report_scheduled = False
        self._report_in_flight = False
        """While a report is in flight, new keep-alives wait for the next one. This limits reports to one per round
        trip, plus one per tick.
        """
        self._last_tick_ms = group.now_ms()

    def tracked_count(self) -> int:
        """Return the number of leases whose deadline this node tracks, which is 0 on a follower."""
        return 0 if self._expiry_queue is None else len(self._expiry_queue)

    # --- RPC handlers -------------

    def grant(self, call: Call, message: bytes) -> None:
        """Handle LeaseGrant. If the request has no lease ID, choose a random one before proposing it."""
        request = decode(pb.LeaseGrantRequest, call, message)
        if request is None:
            return
        if self._store.exceeds_quota(LEASE_OVERHEAD_BYTES):
            call.fail(*EtcdError.NO_SPACE.value)
            return
        lease_id = request.ID
        while lease_id == 0 or (request.ID == 0 and lease_id in self._store.leases):
            lease_id = self._group.random.randrange(1, 1 << 63)
        self._proposer.propose(commands.grant(lease_id, request.TTL), call)

    def revoke(self, call: Call, message: bytes) -> None:
        request = decode(pb.LeaseRevokeRequest, call, message)
        if request is not None:
            self._proposer.propose(commands.revoke(request.ID), call)

    def time_to_live(self, call: Call, message: bytes) -> None:
        request = decode(pb.LeaseTimeToLiveRequest, call, message)
        if request is not None:
            self._ttl_handler.handle(call, request)

    def list_leases(self, call: Call, message: bytes) -> None:
        if decode(pb.LeaseLeasesRequest, call, message) is not None:
            self._read_queue.add_linearizable(call, call, self._read_lease_list, len(message))

    def _read_lease_list(self, call: Call) -> PinnedRead:
        return PinnedRead(
            partial(self._encode_lease_list, self._authenticator.permissions_if_enabled(call)), len(self._store.leases)
        )

    def _encode_lease_list(self, permissions: UserPermissions | None, parts: ResponseParts) -> Steps[Result]:
        # The list is created when the read starts, not when the request arrives, because thousands may be queued.
        if self._lease_list is None:
            self._lease_list = LeaseListEncoder(self._store)
        return (yield from self._lease_list.encode(permissions, parts))

    def open_keep_alive(self, call: Call) -> StreamHandler:
        return KeepAliveStream(self._keepalives, call)

    # --- events from the frontend -------------

    def on_applied(self) -> None:
        """Update the deadlines and the pending keep-alives for the leases that the last batch granted or ended."""
        if self._store.lease_changes:
            self._lease_list = None
        now_ms = self._group.now_ms()
        expiry_queue = self._pending_expiry_queue if self._expiry_queue is None else self._expiry_queue
        for lease, granted in self._store.lease_changes:
            if granted:
                if expiry_queue is not None:
                    expiry_queue.add(lease.lease_id, lease.ttl_s * 1_000, now_ms)
            else:
                if expiry_queue is not None:
                    expiry_queue.remove(lease.lease_id)
                self._keepalives.on_lease_ended(lease.lease_id)

    def on_restored(self) -> None:
        self._lease_list = None
        if self._expiry_queue is not None or self._pending_expiry_queue is not None:
            self._rebuild_expiry_queue()
        self._keepalives.on_restored()

    def on_leadership_change(self, leadership: Leadership) -> None:
        is_leader = leadership.ready and leadership.leader == self._group.node_id
        term = leadership.term if is_leader else None
        if term != self._leader_term:
            self._leader_term = term
            self._expiry_queue = self._pending_expiry_queue = None
            self._report_in_flight = False
            if term is not None:
                self._group.read_index(partial(self._on_read_index, term))

    def _on_read_index(self, term: int, succeeded: bool) -> None:
        # The read index fails if leadership was lost. This node requests a new one when it is next elected.
        if succeeded and term == self._leader_term:
            self._rebuild_expiry_queue()

    def _rebuild_expiry_queue(self) -> None:
        self._expiry_queue = None
        self._pending_expiry_queue = expiry_queue = ExpiryQueue()
        self._expired.clear()
        self._fill_expiry_queue(expiry_queue, iter([*self._store.leases]))

    def _fill_expiry_queue(self, expiry_queue: ExpiryQueue, lease_ids: Iterator[int]) -> None:
        """Add the next batch of leases to `expiry_queue`. No lease is renewed or expired until all have been added."""
        if expiry_queue is not self._pending_expiry_queue:
            return
        now_ms = self._group.now_ms()
        batch = list(islice(lease_ids, REBUILD_BATCH_SIZE))
        for lease_id in batch:
            lease = self._store.leases.get(lease_id)
            if lease is not None:
                expiry_queue.add(lease_id, lease.ttl_s * 1_000, now_ms + self._margin_ms)
        if len(batch) == REBUILD_BATCH_SIZE:
            asyncio.get_running_loop().call_soon(self._fill_expiry_queue, expiry_queue, lease_ids)
        else:
            self._expiry_queue, self._pending_expiry_queue = expiry_queue, None

    def tick(self, now_ms: int) -> None:
        """Report keep-alives, propose the expiries that are due, and time out pending requests."""
        elapsed_ms = now_ms - self._last_tick_ms
        self._last_tick_ms = now_ms
        self._report_keepalives(now_ms)
        if self._expiry_queue is not None:
            if elapsed_ms > STALL_THRESHOLD_MS:
                # Subtract the normal interval, so that leases still expire in a process that is always late.
                self._expiry_queue.extend_all(elapsed_ms - TICK_MS)
            self._propose_expiries(self._expiry_queue, now_ms)
        self._keepalives.tick(now_ms)
        self._ttl_handler.tick(now_ms)

    # --- expiry ---

    def _propose_expiries(self, expiry_queue: ExpiryQueue, now_ms: int) -> None:
        if len(self._expired) < MAX_EXPIRIES_PER_TICK:
            self._expired += expiry_queue.pop_expired(now_ms)
        expiries: list[bytes] = []
        waiters: list[Proposal] = []
        for _ in range(min(len(self._expired), MAX_EXPIRIES_PER_TICK)):
            lease_id = self._expired.popleft()
            lease = self._store.leases.get(lease_id)
            # The lease may have been revoked in the meantime, and even granted again.
            if lease is not None and expiry_queue.is_expiring(lease_id):
                expiries.append(commands.expire(lease_id, lease.epoch))
                waiters.append(ExpiryProposal(self, lease_id))
        if expiries:
            assert self._leader_term is not None, "only a leader tracks lease deadlines"
            LOG.info("proposing the expiry of %d leases that were not renewed within their TTL", len(expiries))
            self._proposer.propose_as_leader(expiries, waiters, self._leader_term)

    def expire(self, lease_ids: Iterable[int]) -> None:
        """Expire the leases as if their TTL had elapsed. Has no effect unless this node tracks the deadlines."""
        if self._expiry_queue is not None:
            self._expiry_queue.expire_now(lease_ids)
            self._propose_expiries(self._expiry_queue, self._group.now_ms())

    def retry_expiry(self, lease_id: int) -> None:
        """Propose the expiry of a lease again after `EXPIRY_RETRY_MS`."""
        if self._expiry_queue is not None:
            self._expiry_queue.retry_expiry(lease_id, self._group.now_ms() + EXPIRY_RETRY_MS)

    # --- keep-alives -------------

    def _can_confirm(self, now_ms: int) -> bool:
        """Return whether a quorum has acknowledged this leader within the safety margin."""
        contact_ms = self._group.quorum_contact_ms()
        return contact_ms is not None and now_ms - contact_ms <= self._margin_ms

    def _schedule_report(self) -> None:
        if not self._report_scheduled:
            self._report_scheduled = True
            asyncio.get_running_loop().call_soon(self._report_if_idle)

    def _report_if_idle(self) -> None:
        self._report_scheduled = False
        if not self._report_in_flight:
            self._report_keepalives(self._group.now_ms())

    def _report_keepalives(self, now_ms: int) -> None:
        """Renew the leases of the batched keep-alives locally, or send them to the leader.

        With no leader, they wait.
        """
        leader = self._group.leadership.leader
        if self._expiry_queue is not None:
            expiry_queue = self._expiry_queue
            renewed = [lease_id for lease_id in self._batcher.take_ids() if expiry_queue.renew(lease_id, now_ms)]
            if self._can_confirm(now_ms):
                self._keepalives.on_renewed(self._batcher.confirm_locally(renewed))
        elif leader is not None and leader != self._group.node_id:
            report = self._batcher.build_report()
            if report is not None:
                self._report_in_flight = True
                self._group.send_message(leader, report[1])

    def on_message(self, sender: NodeId, message: bytes) -> None:
        """Handle a lease message from another node. Raises `ValueError` if it cannot be decoded."""
        if ttl_messages.is_ttl_message(message):
            self._on_ttl_message(sender, ttl_messages.decode(message))
            return
        decoded = keepalive_batches.decode(message)
        if isinstance(decoded, keepalive_batches.KeepAliveConfirmation):
            self._report_in_flight = False
            self._keepalives.on_renewed(self._batcher.confirm(decoded))
            if self._batcher.is_urgent:
                self._schedule_report()
        elif self._expiry_queue is not None:
            sequence, lease_ids = decoded
            now_ms = self._group.now_ms()
            expiry_queue = self._expiry_queue
            rejected = [lease_id for lease_id in lease_ids if not expiry_queue.renew(lease_id, now_ms)]
            if self._can_confirm(now_ms):
                self._group.send_message(sender, keepalive_batches.encode_confirmation(sequence, rejected))

    # --- remaining TTL -------------

    def _local_remaining_ms(self, lease_id: int) -> int | None:
        """Return the lease's remaining time, or None if this node does not track deadlines or may have been deposed.

        The result is `ttl_messages.UNKNOWN` if this node tracks deadlines, but has none for this lease.
        """
        now_ms = self._group.now_ms()
        if self._expiry_queue is None or not self._can_confirm(now_ms):
            return None
        remaining_ms = self._expiry_queue.remaining_ms(lease_id, now_ms)
        return ttl_messages.UNKNOWN if remaining_ms is None else remaining_ms

    def _on_ttl_message(self, sender: NodeId, decoded: ttl_messages.TtlRequest | ttl_messages.TtlResponse) -> None:
        if isinstance(decoded, ttl_messages.TtlResponse):
            self._ttl_handler.on_response(decoded)
            return
        remaining_ms = self._local_remaining_ms(decoded.lease_id)
        if remaining_ms is not None:
            self._group.send_message(sender, ttl_messages.encode_response(decoded.request_id, remaining_ms))


class LeaseListEncoder:
    """Encodes the LeaseLeases response for a fixed set of leases, sharing the work between concurrent reads.

    Each read encodes the batches that are still missing, so later reads have less to do.
    """

    __slots__ = ("_parts", "_remaining_batches", "_store")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._remaining_batches = batches([*store.leases], STEP_COST)
        self._parts: list[bytes] = []

    def encode(self, permissions: UserPermissions | None, parts: ResponseParts) -> Steps[Result]:
        """Append the list to `parts`. As in etcd, a non-root user must be allowed to read every key of every lease."""
        if permissions is not None and permissions.root_error is not None:
            for lease in [*self._store.leases.values()]:
                keys = yield from self._store.lease_keys(lease)
                for batch in batches(keys, STEP_COST):
                    if not all(map(permissions.may_read, batch)):
                        return Result(self._store.revision, b"", permissions.key_error)
                    yield len(batch)
        for lease_ids in self._remaining_batches:
            self._parts.append(b"".join([bytes_field(2, integer_field(1, lease)) for lease in lease_ids]))
            yield STEP_COST
        parts += self._parts
        return Result(self._store.revision, b"")
