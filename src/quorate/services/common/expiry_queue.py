"""Tracks the deadlines of sessions or leases on the leader and reports those that have expired.

An *id* identifies a session or a lease. Only the leader's frontend has a queue, and the caller passes in the time.
Deadlines are local and advisory: an id ends when an expiry command is applied from the log, never because of this queue
alone. The queue makes two guarantees. It never reports an id before a full timeout has passed since the last
keep-alive. After it has reported an id, `renew` rejects further keep-alives, so that none is confirmed while an expiry
command may be in flight (docs/internals/design.md, section 7).

A keep-alive only stores the new deadline. The heap has one valid entry per id, whose deadline may be out of date. An
entry that is popped too early is pushed again with the current deadline. A keep-alive therefore costs one dictionary
write, and an id passes through the heap about once per timeout, however often it is renewed.

A stalled process cannot receive keep-alives, so `extend_all` postpones every deadline after a stall. It does so in
constant time by setting the clock back: internal times are the caller's times minus the total duration of all stalls.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final

MAX_POPS_PER_CALL: Final = 5_000
"""Limits the heap entries that one call of `pop_expired` examines. This many take about 10 ms."""
_DISTANT_PAST_MS: Final = -(1 << 62)


class ExpiryQueue:
    """A priority queue of session or lease deadlines, which keep-alives extend.

    All times are in milliseconds and come from the same monotonic clock.
    """

    __slots__ = ("_deadline_ms", "_heap", "_paused_ms", "_queued_ms", "_timeout_ms")

    def __init__(self) -> None:
        self._timeout_ms: dict[int, int] = {}
        self._deadline_ms: dict[int, int] = {}
        """Deadlines of the ids that can be renewed. An id that is expiring appears only in `_timeout_ms`."""
        self._heap: list[tuple[int, int]] = []
        self._queued_ms: dict[int, int] = {}
        """The time of each id's valid heap entry. Entries with any other time are stale."""
        self._paused_ms = 0

    def __len__(self) -> int:
        return len(self._timeout_ms)

    def add(self, id_: int, timeout_ms: int, now_ms: int) -> None:
        """Start the timeout of an id that is new or has a new owner."""
        deadline_ms = now_ms - self._paused_ms + timeout_ms
        self._timeout_ms[id_] = timeout_ms
        self._deadline_ms[id_] = deadline_ms
        if self._queued_ms.get(id_, deadline_ms + 1) > deadline_ms:
            self._push(id_, deadline_ms)

    def renew(self, id_: int, now_ms: int) -> bool:
        """Record a keep-alive and restart the timeout. Return False if the id is unknown or already expiring.

        The heap entry stays where it is, so a new leader's margin outlasts a renewal. That is necessary, because the
        previous leader may still confirm a later keep-alive.
        """
        if id_ not in self._deadline_ms:
            return False
        self._deadline_ms[id_] = now_ms - self._paused_ms + self._timeout_ms[id_]
        return True

    def remove(self, id_: int) -> None:
        """Remove an id that has ended. An unknown id is ignored."""
        self._timeout_ms.pop(id_, None)
        self._deadline_ms.pop(id_, None)
        self._queued_ms.pop(id_, None)

    def pop_expired(self, now_ms: int) -> list[int]:
        """Return the ids whose deadlines have passed, earliest first.

        Each is returned once and can no longer be renewed.

        One call examines at most `MAX_POPS_PER_CALL` heap entries. The remaining ids are returned by later calls, and
        can be renewed until then.
        """
        now_ms -= self._paused_ms
        heap = self._heap
        expired: list[int] = []
        for _ in range(MAX_POPS_PER_CALL):
            if not heap or heap[0][0] > now_ms:
                break
            at_ms, id_ = heapq.heappop(heap)
            if self._queued_ms.get(id_) != at_ms:
                continue
            deadline_ms = self._deadline_ms.get(id_)
            if deadline_ms is not None and deadline_ms > now_ms:
                self._push(id_, deadline_ms)
            else:
                del self._queued_ms[id_]
                self._deadline_ms.pop(id_, None)
                expired.append(id_)
        return expired

    def retry_expiry(self, id_: int, at_ms: int) -> None:
        """Report an expiring id again at `at_ms`, because its expiry proposal failed or has an unknown outcome.

        The id cannot be renewed in the meantime, because the first proposal may still be in flight.
        """
        if self.is_expiring(id_):
            self._push(id_, at_ms - self._paused_ms)

    def expire_now(self, ids: Iterable[int]) -> None:
        """Make the next call of `pop_expired` return these ids. Unknown and already expiring ids are ignored."""
        for id_ in ids:
            if id_ in self._deadline_ms:
                self._deadline_ms[id_] = _DISTANT_PAST_MS
                self._push(id_, _DISTANT_PAST_MS)

    def shorten(self, id_: int, duration_ms: int) -> None:
        """Move a deadline closer, as if `duration_ms` had passed without a keep-alive. Only test servers do this."""
        if id_ in self._deadline_ms:
            self._deadline_ms[id_] -= duration_ms
            self._push(id_, self._deadline_ms[id_])

    def extend_all(self, pause_ms: int) -> None:
        """Postpone all deadlines by `pause_ms`, the duration of a stall in which no keep-alive could be received.

        An id that was renewed during that time may expire up to `pause_ms` late, but never early.
        """
        self._paused_ms += pause_ms

    def remaining_ms(self, id_: int, now_ms: int) -> int | None:
        """Return the time until the id's deadline, 0 if it is expiring, or `None` if it is unknown."""
        if id_ not in self._timeout_ms:
            return None
        deadline_ms = self._deadline_ms.get(id_)
        return 0 if deadline_ms is None else max(0, deadline_ms - (now_ms - self._paused_ms))

    def is_expiring(self, id_: int) -> bool:
        """Return whether `pop_expired` has reported the id, and it has not been removed or added again since."""
        return id_ in self._timeout_ms and id_ not in self._deadline_ms

    def _push(self, id_: int, at_ms: int) -> None:
        self._queued_ms[id_] = at_ms
        heapq.heappush(self._heap, (at_ms, id_))
