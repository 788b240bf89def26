"""Answers that take more than a moment to make: which of them goes on next.

The one that has cost least comes first, for as long as most take.  What takes longer, or is known to, joins a queue, in
which the first few take turns: so nobody waits for one that is much longer than his own, and those at the front end
within their time however many there are behind.  Of one connection a few are under way, of the longer ones a single
one, and the others wait for those.  Whose call is over, reset or past its deadline is read no more.

The parts of a response are held until it is complete, because gRPC sends the length first.  Most parts of a large
response are only references (`parts`).  Where much is held already, only the first one of the queue goes
on; whatever is new either ends in a step or gives back what it holds, and joins the queue.  Nothing is begun for a
client that should first read what it was answered.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import chain
from typing import Final

from quorate.net.grpc.api import Call
from quorate.net.grpc.framing import MAX_MESSAGE_BYTES
from quorate.services.etcd.store.pinned_read import Reading
from quorate.wire.etcd.errors import EtcdError

TURN_COST: Final = 1_000
"""Of all of them in one turn of the loop (`pieces`): about two milliseconds."""
NEW_COST: Final = 10_000
"""As long as one is new."""
TAKE_TURNS: Final = 4
OF_A_CONNECTION: Final = 4
"""Are begun at a time."""
GIVEN_UP_COST: Final = 250
"""Of a read whose call is over: to give back what it holds, which may be lists of a million keys."""
HELD_BYTES: Final = 64 << 20
"""By answers that are half made, before no new one is begun."""
MAX_HELD_BY_ONE_BYTES: Final = 128 << 20
"""The memory limit for one response: references to about 14 million keys. The default quota holds 8 million, so only
a transaction that reads the same keys repeatedly can reach it."""
MAX_BODY_BYTES: Final = MAX_MESSAGE_BYTES - (1 << 20)
"""A gRPC message cannot be larger. The margin is for the header and the lengths of nested responses."""


class LongRead:
    __slots__ = ("call", "charged_bytes", "cost", "deadline_ms", "has_ended", "is_long", "peer", "reading")

    def __init__(self, call: Call, reading: Reading, charged_bytes: int, deadline_ms: int) -> None:
        self.call = call
        self.peer = call.peer
        self.reading = reading
        self.charged_bytes = charged_bytes
        """For its request."""
        self.deadline_ms = deadline_ms
        self.cost = 0
        """So far."""
        self.is_long = reading.expected_cost > NEW_COST
        """As is known from the start."""
        self.has_ended = False
        """It is not among the others any more."""


class _Gate:
    """Lets so many reads of a connection begin."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._begun: Counter[str] = Counter()
        self._behind: dict[str, deque[LongRead]] = {}
        """Those of a connection that wait for its others, and hold nothing."""

    def is_open(self, peer: str) -> bool:
        return self._begun.get(peer, 0) < self._most

    def lets_in(self, read: LongRead) -> bool:
        """If not, it waits until `next` returns it."""
        if self.is_open(read.peer):
            self._begun[read.peer] += 1
            return True
        read.reading.start_over()
        self._behind.setdefault(read.peer, deque()).append(read)
        return False

    def next(self, peer: str) -> LongRead | None:
        """One of the connection's has ended, and this one may begin."""
        behind = self._behind.get(peer)
        if behind is None:
            self._begun[peer] -= 1
            if not self._begun[peer]:
                del self._begun[peer]
            return None
        read = behind.popleft()
        if not behind:
            del self._behind[peer]
        return read

    def behind(self) -> list[LongRead]:
        return list(chain.from_iterable(self._behind.values()))

    def clear(self) -> None:
        self._behind.clear()


class LongReads:
    def __init__(self, end: Callable[[LongRead], None], puts_off: Callable[[LongRead], bool]) -> None:
        self._end = end
        """Called with each once: its reading has a result, or its call is over."""
        self._puts_off = puts_off
        """Asked before one begins.  True: somebody else has it now."""
        self._new: list[tuple[int, int, LongRead]] = []
        """A heap: (cost so far, a number of its own, read)."""
        self._last_number = 0
        self._old: deque[LongRead] = deque()
        self._next = 0
        """Whose turn it is of the first of `_old`."""
        self._held_bytes = 0
        self._gate, self._gate_of_long = _Gate(OF_A_CONNECTION), _Gate(1)

    def __bool__(self) -> bool:
        return bool(self._new or self._old)

    def __len__(self) -> int:
        return len(self._all())

    def has_room(self, read: LongRead) -> bool:
        """Else it is to wait for others of its connection."""
        return self._gate_of(read).is_open(read.peer)

    def add(self, read: LongRead) -> None:
        """One that may have been begun."""
        if self._gate_of(read).lets_in(read):
            self._begin(read)

    def _gate_of(self, read: LongRead) -> _Gate:
        return self._gate_of_long if read.is_long else self._gate

    def _begin(self, read: LongRead) -> None:
        self._held_bytes += read.reading.held_bytes
        if read.is_long:
            self._old.append(read)
        else:
            self._put_new(read)

    def _leave(self, read: LongRead) -> None:
        """It is not under way any more: the next one of its connection may begin."""
        read.has_ended = True
        gate = self._gate_of(read)
        while (following := gate.next(read.peer)) is not None:
            if not following.call.is_over:
                self._begin(following)
                return
            self._end(following)

    def _put_new(self, read: LongRead) -> None:
        self._last_number += 1
        heappush(self._new, (read.cost, self._last_number, read))

    def work(self) -> None:
        """What one turn may take: half of it for new ones, where there are others."""
        room = TURN_COST
        while self._new and room > (TURN_COST // 2 if self._old else 0):
            read = heappop(self._new)[-1]
            room -= self._step(read, min(room, TURN_COST // 4))
            if read.has_ended:
                continue
            if self._held_bytes > HELD_BYTES:
                self._held_bytes -= read.reading.held_bytes
                read.reading.start_over()
                self._old.append(read)
            elif read.cost > NEW_COST:
                self._old.append(read)
            else:
                self._put_new(read)
        while self._old and room > 0:
            taking_turns = 1 if self._held_bytes > HELD_BYTES else min(TAKE_TURNS, len(self._old))
            self._next = (self._next + 1) % taking_turns
            read = self._old[self._next]
            room -= self._step(read, room)
            if read.has_ended:
                del self._old[self._next]
                self._next -= 1

    def _step(self, read: LongRead, max_cost: int) -> int:
        """Go on with one, and end it if that was all; what it cost."""
        reading, before_bytes = read.reading, read.reading.held_bytes
        if read.call.is_over:
            cost = GIVEN_UP_COST if reading.has_begun else 1
        elif not reading.has_begun and self._puts_off(read):
            self._leave(read)
            return 1
        else:
            cost = reading.step(max_cost)
        read.cost += cost
        if reading.held_bytes > MAX_HELD_BY_ONE_BYTES or reading.size_bytes > MAX_BODY_BYTES:
            read.call.fail(*EtcdError.ANSWER_TOO_LARGE.value)
        if reading.result is not None or read.call.is_over:
            self._held_bytes -= before_bytes
            self._end(read)
            self._leave(read)
        else:
            self._held_bytes += reading.held_bytes - before_bytes
        return cost

    def tick(self, now_ms: int) -> None:
        """End the calls that are past their time.  Those that are over come first now: a few in each turn."""
        for read in self._all():
            if read.deadline_ms <= now_ms:
                read.call.fail(*EtcdError.TIMEOUT.value)
        self._old = deque(sorted(self._old, key=lambda read: not read.call.is_over))

    def stop(self) -> None:
        """The node stops."""
        for read in self._all():
            read.call.fail(*EtcdError.STOPPED.value)
        self._new.clear()
        self._old.clear()
        self._gate.clear()
        self._gate_of_long.clear()

    def _all(self) -> list[LongRead]:
        waiting = *self._gate.behind(), *self._gate_of_long.behind()
        return [*(new[-1] for new in self._new), *self._old, *waiting]
