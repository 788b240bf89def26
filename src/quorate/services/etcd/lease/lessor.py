"""Leases: granted, kept alive, ended.  The promises are those of DESIGN.md section 7, kept as for ZooKeeper's sessions.

A lease ends through the log, when it is revoked or when the leader's door has proposed its expiry.  The leader's door
keeps the clock (`keepalive.clock`).  Every other door reports which leases it heard from, by notes, and answers a
client only when the leader's has confirmed that it began their time anew.  It confirms only while a quorum has followed
it within the margin, and never once it has proposed the expiry.  A new leader's clock starts behind a barrier, when its
store holds all leases that there are, and gives each its whole TTL and the margin on top, so that no confirmation of
its predecessor is cut short.  A process that stood still could hear nobody, and its leases get that much longer.
An expiry names the lease's generation: it cannot end another that was granted under the same id meanwhile.  And it is
proposed for the leadership alone whose clock found the lease to be over: the next one may have confirmed it since.

The shortest TTL is the store's MIN_TTL_S, etcd's, and not the one second that our shorter elections would allow: what
works here should work there.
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
from quorate.services.common.expiry_queue import KeepAliveClock
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.lease import ttl_messages
from quorate.services.etcd.lease.keepalive import KeepAliveStream, KeepAliveStreams
from quorate.services.etcd.lease.time_to_live import RemainingTimes
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.mvcc.lease_table import LEASE_OVERHEAD_BYTES
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.services.etcd.pipeline.decode import decode
from quorate.services.etcd.pipeline.proposer import Proposal, Proposer
from quorate.services.etcd.pipeline.read_queue import Reads
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.permissions import Rights
from quorate.services.etcd.store.pinned_read import Reading
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.fast_encode import bytes_field, integer_field

LOG: Final = logging.getLogger("quorate.etcd")

TICK_MS: Final = 50
"""How far ticks are apart, as `Door.tick` says."""
PAUSE_MS: Final = 2 * TICK_MS
"""Ticks further apart than this mean that the process stood still, and clients could not be heard."""
EXPIRE_AGAIN_MS: Final = 1_000
EXPIRIES_PER_TICK: Final = 500
"""Where very many leases end at once, other writes come between."""
STARTED_AT_ONCE: Final = 2_000
"""Leases whose time a new leader begins in one turn of the loop."""


class Expiry(Proposal):
    """The waiter of a lease's expiry."""

    __slots__ = ("_keeper", "_lease")

    def __init__(self, keeper: LeaseKeeper, lease: int) -> None:
        self._keeper = keeper
        self._lease = lease

    def applied(self, result: Result) -> None:
        """What came of it is among the store's `lease_changes`, unless the store is halted."""
        if result.error is not None:
            self._keeper.expire_again(self._lease)

    def failed(self, error: EtcdError) -> None:
        self._keeper.expire_again(self._lease)


class LeaseKeeper:
    """The Lease service of one door."""

    def __init__(
        self,
        store: Store,
        group: Group,
        proposer: Proposer,
        reads: Reads,
        header: HeaderWriter,
        callers: Callers,
        margin_ms: int,
        timeout_ms: int,
    ) -> None:
        self._store = store
        self._group = group
        self._proposer = proposer
        self._reads = reads
        self._callers = callers
        self._margin_ms = margin_ms
        """A leader confirms only if it surely led so short a time ago; every new one grants this much more."""
        self._streams = KeepAliveStreams(store, group, header, callers, timeout_ms, self._schedule_report)
        self._touches = self._streams.touches
        self._remaining = RemainingTimes(store, group, reads, callers, timeout_ms, self._remaining_here)
        self._clock: KeepAliveClock | None = None
        """Only while this node is the ready leader, and its store holds all that was committed before."""
        self._next_clock: KeepAliveClock | None = None
        """The one that is being made."""
        self._led_generation: int | None = None
        """The generation that this node leads and is ready in: the clock's, also while it is not there yet."""
        self._leases: LeaseList | None = None
        """While it is that of the present leases, and somebody has asked."""
        self._due: deque[int] = deque()
        """Leases that the clock has named, and whose expiry is to be proposed."""
        self._report_is_due = False
        self._note_is_under_way = False
        """Pings that come meanwhile go into the next one: no more than one for each round trip, and each tick."""
        self._last_tick_ms = group.now_ms()

    def count(self) -> int:
        """Leases that this node's clock watches over: none where it does not lead."""
        return 0 if self._clock is None else len(self._clock)

    # --- calls ---

    def grant(self, call: Call, message: bytes) -> None:
        request = decode(pb.LeaseGrantRequest, call, message)
        if request is None:
            return
        if self._store.lacks_space(LEASE_OVERHEAD_BYTES):
            call.fail(*EtcdError.NO_SPACE.value)
            return
        lease = request.ID
        while lease == 0 or (request.ID == 0 and lease in self._store.leases):
            lease = self._group.random.randrange(1, 1 << 63)
        self._proposer.propose(commands.grant(lease, request.TTL), call)

    def revoke(self, call: Call, message: bytes) -> None:
        request = decode(pb.LeaseRevokeRequest, call, message)
        if request is not None:
            self._proposer.propose(commands.revoke(request.ID), call)

    def time_to_live(self, call: Call, message: bytes) -> None:
        request = decode(pb.LeaseTimeToLiveRequest, call, message)
        if request is not None:
            self._remaining.answer(call, request)

    def leases(self, call: Call, message: bytes) -> None:
        if decode(pb.LeaseLeasesRequest, call, message) is not None:
            self._reads.add(call, call, self.list_leases, len(message))

    def list_leases(self, call: Call) -> Reading:
        return Reading(partial(self._write_leases, self._callers.limits(call)), len(self._store.leases))

    def _write_leases(self, limits: Rights | None, parts: Parts) -> Steps[Result]:
        # Now, and not when it was asked for: thousands may wait for their turn.
        if self._leases is None:
            self._leases = LeaseList(self._store)
        return (yield from self._leases.write(limits, parts))

    def open_keep_alive(self, call: Call) -> StreamHandler:
        return KeepAliveStream(self._streams, call)

    # --- what the door says ---

    def applied(self) -> None:
        """The store has applied a batch."""
        if self._store.lease_changes:
            self._leases = None
        now_ms = self._group.now_ms()
        clock = self._next_clock if self._clock is None else self._clock
        for lease, granted in self._store.lease_changes:
            if granted:
                if clock is not None:
                    clock.add(lease.lease_id, lease.ttl_s * 1_000, now_ms)
            else:
                if clock is not None:
                    clock.remove(lease.lease_id)
                self._streams.ended(lease.lease_id)

    def restored(self) -> None:
        self._leases = None
        if self._clock is not None or self._next_clock is not None:
            self._start_clock()
        self._streams.restored()

    def leadership_changed(self, leadership: Leadership) -> None:
        leads = leadership.ready and leadership.leader == self._group.node_id
        generation = leadership.generation if leads else None
        if generation != self._led_generation:
            self._led_generation = generation
            self._clock = self._next_clock = None
            self._note_is_under_way = False
            if generation is not None:
                self._group.barrier(partial(self._start_clock_in, generation))

    def _start_clock_in(self, generation: int, passed: bool) -> None:
        # A barrier fails where the leadership is over; the next one asks for another.
        if passed and generation == self._led_generation:
            self._start_clock()

    def _start_clock(self) -> None:
        self._clock = None
        self._next_clock = clock = KeepAliveClock()
        self._due.clear()
        self._start_some(clock, iter([*self._store.leases]))

    def _start_some(self, clock: KeepAliveClock, leases: Iterator[int]) -> None:
        """In portions.  Until all have their time, none is confirmed, and none is over."""
        if clock is not self._next_clock:
            return
        now_ms = self._group.now_ms()
        some = list(islice(leases, STARTED_AT_ONCE))
        for lease_id in some:
            lease = self._store.leases.get(lease_id)
            if lease is not None:
                clock.add(lease_id, lease.ttl_s * 1_000, now_ms + self._margin_ms)
        if len(some) == STARTED_AT_ONCE:
            asyncio.get_running_loop().call_soon(self._start_some, clock, leases)
        else:
            self._clock, self._next_clock = clock, None

    def tick(self, now_ms: int) -> None:
        pause_ms = now_ms - self._last_tick_ms
        self._last_tick_ms = now_ms
        self._report(now_ms)
        if self._clock is not None:
            if pause_ms > PAUSE_MS:
                # Less the usual distance, so that a process that is always late still ends leases.
                self._clock.excuse(pause_ms - TICK_MS)
            self._propose_expiries(self._clock, now_ms)
        self._streams.tick(now_ms)
        self._remaining.tick(now_ms)

    # --- expiry ---

    def _propose_expiries(self, clock: KeepAliveClock, now_ms: int) -> None:
        if len(self._due) < EXPIRIES_PER_TICK:
            self._due += clock.due(now_ms)
        expiries: list[bytes] = []
        waiters: list[Proposal] = []
        for _ in range(min(len(self._due), EXPIRIES_PER_TICK)):
            lease = self._due.popleft()
            known = self._store.leases.get(lease)
            # It may have been revoked since, and even granted anew.
            if known is not None and clock.is_ending(lease):
                expiries.append(commands.expire(lease, known.generation))
                waiters.append(Expiry(self, lease))
        if expiries:
            assert self._led_generation is not None, "only a leader has a clock"
            LOG.info("%d leases were not heard from for their time: proposing their expiry", len(expiries))
            self._proposer.propose_as_leader(expiries, waiters, self._led_generation)

    def expire(self, leases: Iterable[int]) -> None:
        """As if these had not been heard from for their TTL.  Only where this node keeps their clock."""
        if self._clock is not None:
            self._clock.end(leases)
            self._propose_expiries(self._clock, self._group.now_ms())

    def expire_again(self, lease: int) -> None:
        if self._clock is not None:
            self._clock.propose_again(lease, self._group.now_ms() + EXPIRE_AGAIN_MS)

    # --- keeping alive ---

    def _may_confirm(self, now_ms: int) -> bool:
        contact_ms = self._group.quorum_contact_ms()
        return contact_ms is not None and now_ms - contact_ms <= self._margin_ms

    def _schedule_report(self) -> None:
        if not self._report_is_due:
            self._report_is_due = True
            asyncio.get_running_loop().call_soon(self._report_now)

    def _report_now(self) -> None:
        self._report_is_due = False
        if not self._note_is_under_way:
            self._report(self._group.now_ms())

    def _report(self, now_ms: int) -> None:
        """To the clock where it is here, else to the leader's door; without a leader all waits."""
        leader = self._group.leadership.leader
        if self._clock is not None:
            clock = self._clock
            taken = [lease for lease in self._touches.take() if clock.touch(lease, now_ms)]
            if self._may_confirm(now_ms):
                self._streams.confirmed(self._touches.confirm_here(taken))
        elif leader is not None and leader != self._group.node_id:
            note = self._touches.note()
            if note is not None:
                self._note_is_under_way = True
                self._group.tell(leader, note[1])

    def told(self, sender: NodeId, note: bytes) -> None:
        """A note from another door.  Raises ValueError where it cannot be decoded."""
        if ttl_messages.is_about_time(note):
            self._told_of_time(sender, ttl_messages.decode(note))
            return
        read = keepalive_batches.decode(note)
        if isinstance(read, keepalive_batches.Confirmed):
            self._note_is_under_way = False
            self._streams.confirmed(self._touches.confirm(read))
            if self._touches.urgent:
                self._schedule_report()
        elif self._clock is not None:
            number, leases = read
            now_ms = self._group.now_ms()
            clock = self._clock
            refused = [lease for lease in leases if not clock.touch(lease, now_ms)]
            if self._may_confirm(now_ms):
                self._group.tell(sender, keepalive_batches.encode_confirmed(number, refused))

    # --- what remains ---

    def _remaining_here(self, lease: int) -> int | None:
        """None where this node does not keep the clock, or others may by now."""
        now_ms = self._group.now_ms()
        if self._clock is None or not self._may_confirm(now_ms):
            return None
        remaining_ms = self._clock.remaining_ms(lease, now_ms)
        return ttl_messages.UNKNOWN if remaining_ms is None else remaining_ms

    def _told_of_time(self, sender: NodeId, read: ttl_messages.Asked | ttl_messages.Told) -> None:
        if isinstance(read, ttl_messages.Told):
            self._remaining.told(read)
            return
        remaining_ms = self._remaining_here(read.lease)
        if remaining_ms is not None:
            self._group.tell(sender, ttl_messages.encode_told(read.number, remaining_ms))


class LeaseList:
    """As it was when it was made.  Whoever reads it writes what is missing, so those who come later have less to do."""

    __slots__ = ("_left", "_parts", "_store")

    def __init__(self, store: Store) -> None:
        self._store = store
        self._left = batches([*store.leases], PIECE)
        self._parts: list[bytes] = []

    def write(self, limits: Rights | None, parts: Parts) -> Steps[Result]:
        """`limits`: of a user, who has to be able to read all keys of all leases, as in etcd."""
        if limits is not None and limits.root_error is not None:
            for lease in [*self._store.leases.values()]:
                keys = yield from self._store.keys_of(lease)
                for some in batches(keys, PIECE):
                    if not all(map(limits.may_read, some)):
                        return Result(self._store.revision, b"", limits.key_error)
                    yield len(some)
        for leases in self._left:
            self._parts.append(b"".join([bytes_field(2, integer_field(1, lease)) for lease in leases]))
            yield PIECE
        parts += self._parts
        return Result(self._store.revision, b"")
