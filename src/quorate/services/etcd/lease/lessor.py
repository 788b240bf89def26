"""Serves etcd's Lease RPCs, and connects leases to the expiry manager (`quorate.services.common.expiry`).

An expiry command carries the lease's epoch, so it cannot end a newer lease that reuses the ID.

The store's `MIN_TTL_S` equals etcd's minimum TTL. Quorate's shorter elections would allow one second, but an
application that works here should also work with etcd.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from functools import partial
from typing import Final

from quorate.common.runtime.scheduler import Scheduler
from quorate.common.runtime.steps import TURN_WORK, Steps, batches
from quorate.consensus.api.replica import NodeId
from quorate.net.grpc.api import Call, StreamHandler
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.fast_encode import bytes_field, integer_field
from quorate.services.api import Group
from quorate.services.common.expiry import ExpiryManager
from quorate.services.common.keepalive_batches import KeepAliveBatcher
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.lease import ttl_messages
from quorate.services.etcd.lease.keepalive import KeepAliveManager, KeepAliveStream
from quorate.services.etcd.lease.time_to_live import TimeToLiveHandler
from quorate.services.etcd.mvcc.response_parts import ResponseParts
from quorate.services.etcd.pipeline.decode import decode
from quorate.services.etcd.pipeline.proposer import Proposal, Proposer
from quorate.services.etcd.pipeline.read_queue import ReadQueue
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.permissions import UserPermissions
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore

LOG: Final = logging.getLogger("quorate.etcd")

MAX_EXPIRIES_PER_TICK: Final = 500


class ExpiryProposal(Proposal):
    """Waits for the outcome of a proposed lease expiry, and schedules a retry if it fails."""

    __slots__ = ("_expiry", "_lease_id")

    def __init__(self, expiry: ExpiryManager, lease_id: int) -> None:
        self._expiry = expiry
        self._lease_id = lease_id

    def on_applied(self, result: Result) -> None:
        """Retry if the store rejected the expiry, as it does during a CORRUPT alarm.

        A successful expiry is handled through the store's `lease_changes`.
        """
        if result.error is not None:
            self._expiry.retry(self._lease_id)

    def on_failed(self, error: EtcdError) -> None:
        self._expiry.retry(self._lease_id)


class Lessor:
    """Serves etcd's Lease RPCs on one node. Implements `ExpiryHost`."""

    def __init__(
        self,
        store: EtcdStore,
        group: Group,
        proposer: Proposer,
        read_queue: ReadQueue,
        header: HeaderWriter,
        authenticator: Authenticator,
        margin_ms: int,
        timeout_ms: int,
        scheduler: Scheduler,
    ) -> None:
        self._store = store
        self._group = group
        self._proposer = proposer
        self._read_queue = read_queue
        self._authenticator = authenticator
        batcher = KeepAliveBatcher()
        self.expiry = ExpiryManager(self, group, scheduler, batcher, margin_ms, MAX_EXPIRIES_PER_TICK)
        self.keepalives = KeepAliveManager(
            store, group, header, authenticator, timeout_ms, batcher, self.expiry.schedule_report, scheduler
        )
        self._ttl_handler = TimeToLiveHandler(
            store, group, read_queue, authenticator, timeout_ms, self.local_remaining_ms
        )
        self._lease_list: LeaseListEncoder | None = None
        """Cached response to LeaseLeases. It is created on demand, and dropped when the set of leases changes."""

    # --- RPC handlers -------------

    def grant(self, call: Call, message: bytes) -> None:
        """Handle LeaseGrant. If the request has no lease ID, choose a random one before proposing it."""
        request = decode(pb.LeaseGrantRequest, call, message)
        if request is None:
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
        return KeepAliveStream(self.keepalives, call)

    # --- events from the frontend -------------

    def on_applied(self) -> None:
        """Update the deadlines and the pending keep-alives for the leases that the last batch granted or ended."""
        if self._store.lease_changes:
            self._lease_list = None
        for lease, granted in self._store.lease_changes:
            if granted:
                self.expiry.add(lease.lease_id)
            else:
                self.expiry.remove(lease.lease_id)
                self.keepalives.on_lease_ended(lease.lease_id)

    def on_restored(self) -> None:
        self._lease_list = None
        self.expiry.on_restored()
        self.keepalives.on_restored()

    def tick(self, now_ms: int) -> None:
        """Report keep-alives, propose the expiries that are due, and time out pending requests."""
        self.expiry.tick(now_ms)
        self.keepalives.tick(now_ms)
        self._ttl_handler.tick()

    def is_idle(self) -> bool:
        """Return whether there are no leases, and no LeaseTimeToLive call needs the leader to be awake."""
        return self.expiry.is_idle() and self._ttl_handler.is_idle()

    def on_message(self, sender: NodeId, message: bytes) -> None:
        """Handle a lease message from another node. Raises `ValueError` if it cannot be decoded."""
        if ttl_messages.is_ttl_message(message):
            self._on_ttl_message(sender, ttl_messages.decode(message))
        else:
            self.expiry.on_message(sender, message)

    # --- ExpiryHost -------------

    def expirable_ids(self) -> Collection[int]:
        return self._store.leases

    def timeout_ms(self, id_: int) -> int | None:
        lease = self._store.leases.get(id_)
        return None if lease is None else lease.ttl_s * 1_000

    def propose_expiries(self, ids: list[int], term: int) -> None:
        LOG.info("proposing the expiry of %d leases that were not renewed within their TTL", len(ids))
        expiries = [commands.expire(lease_id, self._store.leases[lease_id].epoch) for lease_id in ids]
        self._proposer.propose_as_leader(expiries, [ExpiryProposal(self.expiry, lease_id) for lease_id in ids], term)

    def on_confirmed(self, ids: list[int]) -> None:
        self.keepalives.on_renewed(ids)

    # --- remaining TTL -------------

    def local_remaining_ms(self, lease_id: int) -> int | None:
        """Return the lease's remaining time, or None if this node does not track deadlines or may have been deposed.

        The result is `ttl_messages.UNKNOWN` if this node tracks deadlines, but has none for this lease.
        """
        deadlines = self.expiry.confirmed_deadlines()
        if deadlines is None:
            return None
        remaining_ms = deadlines.remaining_ms(lease_id, self._group.now_ms())
        return ttl_messages.UNKNOWN if remaining_ms is None else remaining_ms

    def _on_ttl_message(self, sender: NodeId, decoded: ttl_messages.TtlRequest | ttl_messages.TtlResponse) -> None:
        if isinstance(decoded, ttl_messages.TtlResponse):
            self._ttl_handler.on_response(decoded)
        elif self.expiry.confirmed_deadlines() is None and self._group.leadership.leader == self._group.node_id:
            # A leader that has just woken may not have heard from a quorum yet.
            self._group.read_index(lambda _: self._answer_ttl(sender, decoded))
        else:
            self._answer_ttl(sender, decoded)

    def _answer_ttl(self, sender: NodeId, request: ttl_messages.TtlRequest) -> None:
        remaining_ms = self.local_remaining_ms(request.lease_id)
        if remaining_ms is not None:
            self._group.send_message(sender, ttl_messages.encode_response(request.request_id, remaining_ms))


class LeaseListEncoder:
    """Encodes the LeaseLeases response for a fixed set of leases, sharing the work between concurrent reads.

    Each read encodes the batches that are still missing, so later reads have less to do.
    """

    __slots__ = ("_parts", "_remaining_batches", "_store")

    def __init__(self, store: EtcdStore) -> None:
        self._store = store
        self._remaining_batches = batches([*store.leases], TURN_WORK)
        self._parts: list[bytes] = []

    def encode(self, permissions: UserPermissions | None, parts: ResponseParts) -> Steps[Result]:
        """Append the list to `parts`. As in etcd, a non-root user must be allowed to read every key of every lease."""
        if permissions is not None and permissions.root_error is not None:
            for lease in [*self._store.leases.values()]:
                keys = yield from self._store.lease_keys(lease)
                for batch in batches(keys, TURN_WORK):
                    if not all(map(permissions.may_read, batch)):
                        return Result(self._store.revision, b"", permissions.key_error)
                    yield len(batch)
        for lease_ids in self._remaining_batches:
            self._parts.append(b"".join([bytes_field(2, integer_field(1, lease)) for lease in lease_ids]))
            yield TURN_WORK
        parts += self._parts
        return Result(self._store.revision, b"")
