"""The protocol that keeps sessions and leases alive and expires them (docs/internals/design.md, section 7).

An *id* identifies a ZooKeeper session or an etcd lease. It ends only through the log, when a client closes it or the
leader proposes its expiry. Only the leader tracks deadlines, in an `ExpiryQueue`. Followers report keep-alives to it in
batches, and respond to a client only after the leader has confirmed the renewal. These rules guarantee that an id lasts
for its full timeout after every confirmed keep-alive:

- The leader confirms only if a quorum has acknowledged its leadership within the *margin*, and never after it has
  proposed the id's expiry.
- A new leader gives each id its full timeout plus the margin, so no confirmation by its predecessor is cut short.
- A new leader starts after a read index. It therefore neither confirms an id whose expiry is already committed, nor
  misses an id that a snapshot is about to restore.
- An expiry is valid only in the term in which the leader found the id expired, because a later leader may renew it.

A stalled process cannot receive keep-alives, so all deadlines are extended by the length of a stall.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Final, Protocol

from quorate.common.runtime.scheduler import Priority, Scheduler
from quorate.common.runtime.steps import TURN_WORK, Steps, batches
from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.common import keepalive_batches
from quorate.services.common.expiry_queue import ExpiryQueue
from quorate.services.common.keepalive_batches import KeepAliveBatcher

LOG: Final = logging.getLogger("quorate.expiry")

TICK_MS: Final = 50
"""The interval at which the node calls `Frontend.tick`. A gap of more than two intervals counts as a stall."""
STALL_WARNING_MS: Final = 1_000
EXPIRY_RETRY_MS: Final = 1_000


class ExpiryGroup(Protocol):
    """The part of `quorate.services.api.Group` that an `ExpiryManager` uses."""

    node_id: NodeId

    @property
    def leadership(self) -> Leadership: ...
    def read_index(self, callback: Callable[[bool], None]) -> None: ...
    def send_message(self, node: NodeId, message: bytes) -> None: ...
    def quorum_contact_ms(self) -> int | None: ...
    def now_ms(self) -> int: ...


class ExpiryHost(Protocol):
    """The part of a service that connects an `ExpiryManager` to its store and its clients."""

    def expirable_ids(self) -> Collection[int]:
        """Return the ids in the local store, in constant time."""
        ...

    def timeout_ms(self, id_: int) -> int | None:
        """Return how long the id lasts without a keep-alive, or None if it is not in the local store."""
        ...

    def propose_expiries(self, ids: list[int], term: int) -> None:
        """Submit an expiry command for each of these ids, which are all in the store, restricted to `term`.

        A command must carry the id's current epoch, so that it has no effect if an earlier command in the log reuses
        or reattaches the id. Call `ExpiryManager.retry` for each command that fails or whose outcome is unknown.
        """

    def on_confirmed(self, ids: list[int]) -> None:
        """Respond to the pings of these ids, which the leader has renewed."""


class ExpiryManager:
    """Reports one frontend's keep-alives to the leader and, on the leader, confirms them and proposes expiries.

    The frontend records keep-alives in `keepalives`, and calls `add` and `remove` when it applies a command that
    creates or ends an id.
    """

    def __init__(
        self,
        host: ExpiryHost,
        group: ExpiryGroup,
        scheduler: Scheduler,
        keepalives: KeepAliveBatcher,
        margin_ms: int,
        max_expiries_per_tick: int,
    ) -> None:
        self.max_expiries_per_tick = max_expiries_per_tick
        """Lets other writes interleave when many ids expire at the same time."""
        self.unconfirmed_since_ms: int | None = None
        """The time of the oldest keep-alive report that no leader has confirmed."""
        self._host = host
        self._group = group
        self._scheduler = scheduler
        self._keepalives = keepalives
        self._margin_ms = margin_ms
        self._leader_term: int | None = None
        """The term in which this node is the ready leader, if any. It is set before the queue is loaded."""
        self._queue: ExpiryQueue | None = None
        """The deadlines. Set only while this node is the ready leader and has applied all earlier commits."""
        self._loading_queue: ExpiryQueue | None = None
        """A queue that is still being filled with the existing ids. Nothing is renewed or expired until it is full."""
        self._timed_out: deque[int] = deque()
        """Ids whose deadline has passed, but whose expiry has not been proposed yet."""
        self._last_tick_ms = 0
        self._last_report_sequence = 0
        self._is_report_scheduled = False
        self._is_report_in_flight = False
        """While a report is in flight, new pings wait for the next one. This limits reports to one per round trip, plus
        one per tick.
        """

    def is_idle(self) -> bool:
        """Return whether the store has no ids. `tick` need not be called until `add` or `on_restored` changes that."""
        return not self._host.expirable_ids()

    def is_tracking(self) -> bool:
        """Return whether this node is the leader and has loaded the deadlines."""
        return self._queue is not None

    def tracked_count(self) -> int:
        """Return the number of ids whose deadline this node tracks, which is 0 on a follower."""
        return 0 if self._queue is None else len(self._queue)

    def confirmed_deadlines(self) -> ExpiryQueue | None:
        """Return the deadlines, or None if this node does not track them or may have been deposed."""
        return self._queue if self._can_confirm(self._group.now_ms()) else None

    def add(self, id_: int) -> None:
        """Start the timeout of an id that was created or reattached on any node."""
        queue = self._loading_queue if self._queue is None else self._queue
        if queue is not None and (timeout_ms := self._host.timeout_ms(id_)) is not None:
            now_ms = self._group.now_ms()
            if not queue:
                self._last_tick_ms = now_ms  # An idle period without ticks is not a stall.
            queue.add(id_, timeout_ms, now_ms)

    def remove(self, id_: int) -> None:
        """Forget an id that was closed or has expired. Its pings are never confirmed."""
        queue = self._loading_queue if self._queue is None else self._queue
        if queue is not None:
            queue.remove(id_)
        self._keepalives.cancel_ping(id_)
        self._keepalives.active.pop(id_, None)

    def tick(self, now_ms: int) -> None:
        """Report the active ids and, on the leader, propose the expiries that are due."""
        elapsed_ms = now_ms - self._last_tick_ms
        self._last_tick_ms = now_ms
        self._report(now_ms)
        if self._queue:
            if elapsed_ms > 2 * TICK_MS:
                # Subtract the normal interval, so that ids still expire in a process whose ticks are always late.
                self._queue.extend_all(elapsed_ms - TICK_MS)
            if elapsed_ms > STALL_WARNING_MS:
                LOG.warning("the process stalled for %d ms; extending session and lease timeouts", elapsed_ms)
            self._propose_expiries(self._queue, now_ms)

    # --- leadership -------------------------------------------------------------------------------

    def on_leadership_change(self, leadership: Leadership) -> None:
        """Start or stop tracking deadlines when this node gains or loses leadership."""
        self._is_report_in_flight = False
        term = leadership.term if leadership.ready and leadership.leader == self._group.node_id else None
        if term != self._leader_term:
            self._leader_term = term
            self._queue = self._loading_queue = None
            if term is not None:
                self._group.read_index(partial(self._on_read_index, term))

    def _on_read_index(self, term: int, is_confirmed: bool) -> None:
        # The read index fails if leadership was lost. This node requests a new one when it is next elected.
        if is_confirmed and term == self._leader_term:
            self._start_loading()

    def on_restored(self) -> None:
        """Reload the deadlines after a snapshot has replaced the store."""
        if self._queue is not None or self._loading_queue is not None:
            self._start_loading()

    def _start_loading(self) -> None:
        self._queue, self._loading_queue = None, ExpiryQueue()
        self._timed_out.clear()
        steps = self._load(self._loading_queue)
        if next(steps, None) is not None:  # A few ids are loaded at once.
            self._scheduler.spawn(steps, Priority.CONTROL)

    def _load(self, queue: ExpiryQueue) -> Steps[None]:
        """Add the existing ids to `queue`. Their timeouts start at the end, because none can be renewed until then."""
        start_ms = self._group.now_ms()
        for batch in batches([*self._host.expirable_ids()], TURN_WORK):
            for id_ in batch:
                if (timeout_ms := self._host.timeout_ms(id_)) is not None:
                    queue.add(id_, timeout_ms, start_ms + self._margin_ms)
            if len(batch) == TURN_WORK:
                yield len(batch)
                if queue is not self._loading_queue:
                    return
        self._last_tick_ms = self._group.now_ms()
        queue.extend_all(self._last_tick_ms - start_ms)
        self._queue, self._loading_queue = queue, None

    # --- expiry -----------------------------------------------------------------------------------

    def _propose_expiries(self, queue: ExpiryQueue, now_ms: int) -> None:
        if len(self._timed_out) < self.max_expiries_per_tick:  # An id can be renewed until it is popped.
            self._timed_out += queue.pop_expired(now_ms)
        ids: list[int] = []
        for _ in range(min(len(self._timed_out), self.max_expiries_per_tick)):
            id_ = self._timed_out.popleft()
            if self._host.timeout_ms(id_) is None:
                queue.remove(id_)
            elif queue.is_expiring(id_):  # If it was reattached or created again meanwhile, it has a full timeout.
                ids.append(id_)
        if ids:
            assert self._leader_term is not None, "only the leader tracks deadlines"
            self._host.propose_expiries(ids, self._leader_term)

    def expire(self, ids: Iterable[int]) -> None:
        """Expire these ids as if they had timed out. This has no effect unless this node tracks the deadlines."""
        if self._queue is not None:
            self._queue.expire_now(ids)
            self._propose_expiries(self._queue, self._group.now_ms())

    def retry(self, id_: int) -> None:
        """Propose an expiry again after `EXPIRY_RETRY_MS`, unless the id has ended or been added again."""
        if self._queue is not None:
            self._queue.retry_expiry(id_, self._group.now_ms() + EXPIRY_RETRY_MS)

    # --- keep-alives ------------------------------------------------------------------------------

    def _can_confirm(self, now_ms: int) -> bool:
        """Return whether a quorum has acknowledged this leader within the margin."""
        contact_ms = self._group.quorum_contact_ms()
        return contact_ms is not None and now_ms - contact_ms <= self._margin_ms

    def schedule_report(self) -> None:
        """Call `report_pings` at the end of this event loop iteration."""
        if not self._is_report_scheduled:
            self._is_report_scheduled = True
            asyncio.get_running_loop().call_soon(self.report_pings)

    def report_pings(self) -> None:
        """Report new pings without waiting for the tick, unless a report is in flight."""
        self._is_report_scheduled = False
        if self._keepalives.is_urgent and not self._is_report_in_flight:
            self._report(self._group.now_ms())

    def _report(self, now_ms: int) -> None:
        """Renew the active ids locally, or report them to the leader. Without a leader, they stay pending."""
        keepalives, leader = self._keepalives, self._group.leadership.leader
        if self.unconfirmed_since_ms is None and keepalives.has_pending():
            self.unconfirmed_since_ms = now_ms
        if self._queue is not None:
            renewed = [id_ for id_ in keepalives.take_ids() if self._queue.renew(id_, now_ms)]
            if self._can_confirm(now_ms):
                self.unconfirmed_since_ms = None
                self._host.on_confirmed(keepalives.confirm_locally(renewed))
        elif leader is not None and leader != self._group.node_id and (report := keepalives.build_report()):
            self._last_report_sequence, message = report
            self._is_report_in_flight = True
            self._group.send_message(leader, message)

    def on_message(self, sender: NodeId, message: bytes) -> None:
        """Handle a follower's report or the leader's confirmation. Raise `ValueError` if `message` is neither."""
        decoded = keepalive_batches.decode(message)
        sequence, ids = decoded
        now_ms = self._group.now_ms()
        if isinstance(decoded, keepalive_batches.KeepAliveConfirmation):
            self._is_report_in_flight = False
            self.unconfirmed_since_ms = None if sequence >= self._last_report_sequence else now_ms
            self._host.on_confirmed(self._keepalives.confirm(decoded))
            if self._keepalives.is_urgent:
                self.schedule_report()
        elif self._queue is not None:
            rejected = [id_ for id_ in ids if not self._queue.renew(id_, now_ms)]
            if self._can_confirm(now_ms):
                self._group.send_message(sender, keepalive_batches.encode_confirmation(sequence, rejected))
