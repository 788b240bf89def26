"""Runs large reads incrementally, cheapest first, with limits per connection and on buffered response memory.

Two bulk jobs each serve a queue. A read starts in the short queue, where the read that has cost the least so far runs
first. Most reads finish there. A read that exceeds `MAX_SHORT_READ_COST`, or is expected to, moves to the long queue,
where only the first few run, round-robin. A read therefore never waits for a much longer one, and the reads at the
front meet their deadlines however many are queued behind them.

Each connection may have a few reads active, but only one that is expected to be long. Its other reads wait for those. A
read is abandoned when its call ends, is reset or times out.

The parts of a response are buffered until it is complete, because gRPC sends the length first. Most parts of a large
response are only references (see `quorate.services.etcd.mvcc.response_parts`). Above half of the memory budget, only
the first read of the long queue continues. A short read then either finishes in one step, or frees its buffers and
joins the long queue. One read may use the whole budget, which by default holds references to 14 million keys. The
default quota holds 8 million. No read is started for a client that has yet to receive its earlier responses.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import chain
from typing import Final

from quorate.common.runtime.memory import RESPONSES, MemoryBudget
from quorate.common.runtime.scheduler import Priority, Scheduler, Worker
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.net.grpc.api import Call
from quorate.net.grpc.framing import MAX_MESSAGE_BYTES
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.store.pinned_read import PinnedRead

MAX_SHORT_READ_COST: Final = 10_000
"""A read that costs more than this moves to the long queue."""
ROUND_ROBIN_WIDTH: Final = 4
MAX_ACTIVE_PER_CONNECTION: Final = 4
"""Reads of one connection that may be active at the same time, in addition to one long read."""
MAX_BODY_BYTES: Final = MAX_MESSAGE_BYTES - (1 << 20)
"""A gRPC message cannot be larger. The margin is for the header and the lengths of nested responses."""


class LargeRead:
    """A large etcd read that `LargeReads` runs in steps, with its call, deadline and accumulated cost."""

    __slots__ = ("call", "charged_bytes", "cost", "deadline_ms", "is_done", "is_long", "peer", "pinned_read")

    def __init__(self, call: Call, pinned_read: PinnedRead, charged_bytes: int, deadline_ms: int) -> None:
        self.call = call
        self.peer = call.peer
        self.pinned_read = pinned_read
        self.charged_bytes = charged_bytes
        """Bytes charged to the read queue for the request."""
        self.deadline_ms = deadline_ms
        self.cost = 0
        """The work done so far."""
        self.is_long = pinned_read.expected_cost > MAX_SHORT_READ_COST
        """Whether the read was expected to be long before it started."""
        self.is_done = False
        """True once the read has left `LargeReads`."""


class _ConnectionReadLimiter:
    """Limits the number of large etcd reads that are active per connection, and queues the others."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._active: Counter[str] = Counter()
        self._waiting: dict[str, deque[LargeRead]] = {}
        """By connection, the reads that wait for a slot. They hold no buffers."""

    def has_capacity(self, peer: str) -> bool:
        return self._active.get(peer, 0) < self._limit

    def acquire(self, read: LargeRead) -> bool:
        """Take a slot for `read` and return True, or else queue it until `release` returns it."""
        if self.has_capacity(read.peer):
            self._active[read.peer] += 1
            return True
        read.pinned_read.reset()
        self._waiting.setdefault(read.peer, deque()).append(read)
        return False

    def release(self, peer: str) -> LargeRead | None:
        """Release a slot of `peer`. If a read is waiting, pass the slot to it and return it."""
        queue = self._waiting.get(peer)
        if queue is None:
            self._active[peer] -= 1
            if not self._active[peer]:
                del self._active[peer]
            return None
        read = queue.popleft()
        if not queue:
            del self._waiting[peer]
        return read

    def waiting_reads(self) -> list[LargeRead]:
        return list(chain.from_iterable(self._waiting.values()))

    def clear(self) -> None:
        self._waiting.clear()


class LargeReads:
    """Runs large etcd reads incrementally, cheapest first, and limits the memory of incomplete responses."""

    def __init__(
        self,
        scheduler: Scheduler,
        memory: MemoryBudget,
        on_done: Callable[[LargeRead], None],
        try_defer: Callable[[LargeRead], bool],
    ) -> None:
        self._on_done = on_done
        """Called once for each read, when it has a result or its call has ended."""
        self._try_defer = try_defer
        """Called before a read starts. If it returns True, the owner has taken the read back."""
        self._short_reads: list[tuple[int, int, LargeRead]] = []
        """A heap of (cost so far, sequence number, read)."""
        self._last_sequence = 0
        self._long_reads: deque[LargeRead] = deque()
        self._cursor = 0
        """Round-robin position among the first entries of `_long_reads`."""
        self._budget = memory.for_use(RESPONSES)
        self._short_worker = Worker(scheduler, Priority.BULK, self._run_short_reads)
        self._long_worker = Worker(scheduler, Priority.BULK, self._run_long_reads)
        self._short_limiter, self._long_limiter = (
            _ConnectionReadLimiter(MAX_ACTIVE_PER_CONNECTION),
            _ConnectionReadLimiter(1),
        )

    def __bool__(self) -> bool:
        return bool(self._short_reads or self._long_reads)

    def __len__(self) -> int:
        return len(self._all_reads())

    def can_start(self, read: LargeRead) -> bool:
        """Return whether `read` could start without waiting for other reads of its connection."""
        return self._limiter_for(read).has_capacity(read.peer)

    def add(self, read: LargeRead) -> None:
        """Schedule `read`, which may already have run its first step."""
        if self._limiter_for(read).acquire(read):
            self._activate(read)

    def _limiter_for(self, read: LargeRead) -> _ConnectionReadLimiter:
        return self._long_limiter if read.is_long else self._short_limiter

    def _activate(self, read: LargeRead) -> None:
        self._budget.charge(read.pinned_read.held_bytes)
        if read.is_long:
            self._push_long(read)
        else:
            self._push_short(read)

    def _release(self, read: LargeRead) -> None:
        """Mark `read` as done, and activate the next waiting read of its connection."""
        read.is_done = True
        limiter = self._limiter_for(read)
        while (next_read := limiter.release(read.peer)) is not None:
            if not next_read.call.is_done:
                self._activate(next_read)
                return
            self._on_done(next_read)

    def _push_short(self, read: LargeRead) -> None:
        self._last_sequence += 1
        heappush(self._short_reads, (read.cost, self._last_sequence, read))
        self._short_worker.wake()

    def _push_long(self, read: LargeRead) -> None:
        self._long_reads.append(read)
        self._long_worker.wake()

    def _is_memory_short(self) -> bool:
        return 2 * self._budget.used_bytes > self._budget.limit_bytes

    def _run_short_reads(self) -> Steps[None]:
        while self._short_reads:
            read = heappop(self._short_reads)[-1]
            cost = self._step(read)
            if not read.is_done:
                self._requeue(read)
            yield cost

    def _requeue(self, read: LargeRead) -> None:
        if self._is_memory_short():
            self._budget.charge(-read.pinned_read.held_bytes)
            read.pinned_read.reset()
            self._push_long(read)
        elif read.cost > MAX_SHORT_READ_COST:
            self._push_long(read)
        else:
            self._push_short(read)

    def _run_long_reads(self) -> Steps[None]:
        while self._long_reads:
            width = 1 if self._is_memory_short() else min(ROUND_ROBIN_WIDTH, len(self._long_reads))
            self._cursor = (self._cursor + 1) % width
            read = self._long_reads[self._cursor]
            cost = self._step(read)
            if read.is_done:
                del self._long_reads[self._cursor]
                self._cursor -= 1
            yield cost

    def _step(self, read: LargeRead) -> int:
        """Advance `read` by one step, finish it if it is complete, and return the cost."""
        pinned_read, buffered_before_bytes = read.pinned_read, read.pinned_read.held_bytes
        if read.call.is_done:
            cost = TURN_WORK if pinned_read.has_started else 1  # It may have to free lists of a million keys.
        elif not pinned_read.has_started and self._try_defer(read):
            self._release(read)
            return 1
        else:
            cost = pinned_read.step(TURN_WORK)
        read.cost += cost
        if pinned_read.held_bytes > self._budget.limit_bytes or pinned_read.size_bytes > MAX_BODY_BYTES:
            read.call.fail(*EtcdError.RESPONSE_TOO_LARGE.value)
        if pinned_read.result is not None or read.call.is_done:
            self._budget.charge(-buffered_before_bytes)
            self._on_done(read)
            self._release(read)
        else:
            self._budget.charge(pinned_read.held_bytes - buffered_before_bytes)
        return cost

    def tick(self, now_ms: int) -> None:
        """Fail the reads that have timed out, and move ended calls to the front so that they are freed first."""
        for read in self._all_reads():
            if read.deadline_ms <= now_ms:
                read.call.fail(*EtcdError.TIMEOUT.value)
        self._long_reads = deque(sorted(self._long_reads, key=lambda read: not read.call.is_done))

    def stop(self) -> None:
        """Fail all reads because the node is shutting down."""
        for read in self._all_reads():
            read.call.fail(*EtcdError.STOPPED.value)
        self._budget.charge(-self._budget.used_bytes)
        self._short_reads.clear()
        self._long_reads.clear()
        self._short_limiter.clear()
        self._long_limiter.clear()

    def _all_reads(self) -> list[LargeRead]:
        waiting = *self._short_limiter.waiting_reads(), *self._long_limiter.waiting_reads()
        return [*(entry[-1] for entry in self._short_reads), *self._long_reads, *waiting]
