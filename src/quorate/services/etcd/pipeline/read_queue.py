"""Serves reads from the local store, with one read index for all linearizable reads of a loop iteration.

A failed read index only means that the leader has changed or is unreachable at the moment. Reads are safe to retry, so
they wait for the next leader until the request timeout.

A read passes through these stages of `ReadQueue`:

1. `_incoming`, until the end of the event loop iteration in which it arrived.
2. `_awaiting_index` or `_awaiting_retry`, until a read index succeeds.
3. `_ready`, if the iteration has no time left. A foreground job then serves the connections round-robin.
4. `_blocked`, if its client first has to receive earlier responses.
5. `_large_reads`, if it is too large to finish in one step.

Serializable reads skip the first two stages. So do writes whose response still has to be read from the store
(`EtcdStore.build_response`).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias

from quorate.common.runtime.fair_share import ClientId, FairShare, host_of
from quorate.common.runtime.memory import READS, MemoryBudget
from quorate.common.runtime.scheduler import Priority, Scheduler, Worker
from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.net.grpc.api import Call
from quorate.net.grpc.chunked_message import CHUNK_BYTES, ChunkedMessage
from quorate.net.wire.etcd.errors import EtcdError, EtcdRequestError
from quorate.services.api import Group
from quorate.services.common.quota import StorageQuota
from quorate.services.etcd.auth.authenticator import Authenticator
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.pipeline.large_reads import MAX_BODY_BYTES, LargeRead, LargeReads
from quorate.services.etcd.pipeline.unsent_responses import UnsentResponses
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import EtcdStore

TIME_CHECK_COST: Final = 25
"""The clock is read after this much work, in the units of `quorate.services.etcd.mvcc.costs`. A small read costs 1."""
ENQUEUE_COST: Final = 10
"""The cost of passing a read to `LargeReads`."""
READ_OVERHEAD_BYTES: Final = 1 << 10
"""Charged for each read in addition to its request size, to cover its call and stream objects."""
VERSIONS_PER_MS: Final = 10
"""A long read gets an extra millisecond for this many stored versions, so that the request timeout does not limit the
size of a range. Reading is about 30 times faster than this."""
CLIENT_TIMEOUT_MS: Final = 300_000
"""How long a read waits for its client to receive the earlier responses of the connection."""

ReadFunction: TypeAlias = Callable[[Any], "Result | PinnedRead | None"]
"""Executes a request against the store. Returns None if the call gets its response elsewhere, and may raise
`EtcdRequestError`.
"""
QueuedRead: TypeAlias = tuple[Call, Any, ReadFunction, int]
"""The call, its request, the function that executes it, and the bytes charged for it."""


class _ReadBatch:
    """The linearizable etcd reads of one event loop iteration, which share one read index."""

    __slots__ = ("deadline_ms", "reads")

    def __init__(self, reads: Sequence[QueuedRead], deadline_ms: int) -> None:
        self.reads = reads
        """Empty once the batch has timed out."""
        self.deadline_ms = deadline_ms


class ReadQueue:
    """Queues linearizable and serializable etcd reads, and serves them as time and memory allow."""

    def __init__(
        self,
        store: EtcdStore,
        group: Group,
        header: HeaderWriter,
        authenticator: Authenticator,
        timeout_ms: int,
        schedule_flush: Callable[[], None],
        scheduler: Scheduler,
        memory: MemoryBudget,
        quota: StorageQuota,
    ) -> None:
        self._store = store
        self._group = group
        self._header = header
        self._authenticator = authenticator
        self._auth_store = authenticator.auth_store
        self._timeout_ms = timeout_ms
        self._schedule_flush = schedule_flush
        """Schedules a call of `flush` at the end of this event loop iteration."""
        self._incoming: list[QueuedRead] = []
        self._awaiting_index: dict[_ReadBatch, None] = {}
        self._awaiting_retry: list[_ReadBatch] = []
        """Batches whose read index failed and will be requested again."""
        self._ready: OrderedDict[str, deque[tuple[QueuedRead, int]]] = OrderedDict()
        """Reads that only wait for time, as (read, deadline in ms) by connection. The first connection is served
        next.
        """
        self._blocked: dict[Call, tuple[QueuedRead, int]] = {}
        """Reads whose client has yet to receive earlier responses, as (read, deadline in ms)."""
        self._large_reads = LargeReads(scheduler, memory, self._on_long_read_done, self._block_if_client_is_slow)
        self._scheduled: dict[LargeRead, tuple[QueuedRead, int | None]] = {}
        """For each read in `_large_reads`, the original entry and the auth store's change count at its permission
        check.
        """
        self._unsent = UnsentResponses(store, quota)
        self._scheduler = scheduler
        self._ready_worker = Worker(scheduler, Priority.FOREGROUND, self._serve_ready)
        self._budget = memory.for_use(READS)
        """Charged for each pending read. While it is exceeded, a new read replaces reads of a larger consumer."""
        self._unshared_bytes = self._budget.limit_bytes // 8
        """Reads are charged to their clients only above this usage, which saves the cost in normal operation."""
        self._shares: FairShare[Call] = FairShare()
        self._evicted: dict[Call, int] = {}
        """The bytes of the reads that have failed to make room, and have yet to leave their stage."""
        self._evicted_bytes = 0
        self.completed_count = 0
        """Number of reads that have received a result or an error from the store."""

    def add_linearizable(self, call: Call, request: Any, read_fn: ReadFunction, size_bytes: int) -> None:
        """Queue a read to run after the next read index. `size_bytes` is the size of the request."""
        charged_bytes = size_bytes + READ_OVERHEAD_BYTES
        if not self._admit(call, charged_bytes):
            return
        if not self._incoming:
            self._schedule_flush()
        self._incoming.append((call, request, read_fn, charged_bytes))

    def add_serializable(self, call: Call, request: Any, read_fn: ReadFunction, size_bytes: int) -> None:
        """Serve a read from the local state, with a read index only if the caller's token is newer than the state."""
        charged_bytes = size_bytes + READ_OVERHEAD_BYTES
        if self._auth_store.enabled and self._authenticator.is_token_ahead(call):
            self.add_linearizable(call, request, read_fn, size_bytes)
        elif self._admit(call, charged_bytes):
            self._serve_batch(((call, request, read_fn, charged_bytes),), self._deadline_ms())

    def complete_write(self, call: Call, pinned_read: PinnedRead) -> None:
        """Build and send the response to an applied write.

        The write has taken effect, so the queue's size limit is not checked. The number of writes in flight bounds
        these entries.
        """
        self._budget.charge(READ_OVERHEAD_BYTES)
        self._serve_batch(((call, pinned_read, _identity, READ_OVERHEAD_BYTES),), self._deadline_ms())

    def _deadline_ms(self) -> int:
        return self._group.now_ms() + self._timeout_ms

    def _admit(self, call: Call, charged_bytes: int) -> bool:
        """Charge a new read and return True, or fail `call` if there is no room for it."""
        if self._budget.used_bytes + charged_bytes > self._unshared_bytes:
            client = self._client_of(call)
            if not self._make_room(client, charged_bytes):
                call.fail(*EtcdError.TOO_MANY_REQUESTS.value)
                return False
            self._shares.add(call, client, charged_bytes)
        self._budget.charge(charged_bytes)
        return True

    def _client_of(self, call: Call) -> ClientId:
        return ClientId(self._authenticator.principal(call).verified_name, host_of(call.peer))

    def _make_room(self, client: ClientId, charged_bytes: int) -> bool:
        """Fail reads of larger consumers while the queue is full. Return False if `client` must be refused."""
        budget = self._budget
        while budget.used_bytes - self._evicted_bytes > budget.limit_bytes:
            victim = self._shares.find_victim(client, charged_bytes)
            # An evicted read holds its request until its read index completes, so these need a limit too.
            if victim is None or self._evicted_bytes > 4 * budget.limit_bytes:
                return False
            victim_bytes = self._shares.remove(victim)
            self._evicted[victim] = self._evicted.get(victim, 0) + victim_bytes
            self._evicted_bytes += victim_bytes
            victim.fail(*EtcdError.TOO_MANY_REQUESTS.value)
        return True

    def _release(self, call: Call, charged_bytes: int) -> None:
        if self._shares or self._evicted:
            self._shares.remove(call)
            self._evicted_bytes -= self._evicted.pop(call, 0)
        self._budget.charge(-charged_bytes)

    def _may_wait(self, call: Call) -> bool:
        """Return whether a read may wait for its own connection. The largest consumer gets only half of the queue."""
        if 2 * self._budget.used_bytes <= self._budget.limit_bytes:
            return True
        return self._shares.larger_client(self._shares.client_of(call) or self._client_of(call)) is not None

    def _respond(self, call: Call, result: Result) -> None:
        self.completed_count += 1
        if result.error is None:
            call.reply(self._header.write(result.revision) + result.body)
        else:
            call.fail(*result.error.value)

    def flush(self) -> None:
        """Request one read index for the new reads."""
        if self._incoming:
            reads, self._incoming = self._incoming, []
            self._request_read_index(_ReadBatch(reads, self._deadline_ms()))

    def _request_read_index(self, batch: _ReadBatch) -> None:
        self._awaiting_index[batch] = None
        self._group.read_index(partial(self._on_read_index, batch))

    def _on_read_index(self, batch: _ReadBatch, succeeded: bool) -> None:
        del self._awaiting_index[batch]
        if succeeded:
            self._serve_batch(batch.reads, batch.deadline_ms)
        elif batch.reads:
            self._awaiting_retry.append(batch)

    def _serve_batch(self, reads: Sequence[QueuedRead], deadline_ms: int) -> None:
        """Serve `reads` while this iteration has time, and defer the rest."""
        has_time, cost = self._scheduler.has_time(), 0
        for index, read in enumerate(reads):
            if not has_time:
                self._defer(reads[index:], deadline_ms)
                return
            cost += self._serve(read, deadline_ms)
            if cost >= TIME_CHECK_COST:
                has_time, cost = self._scheduler.has_time(cost), 0

    def _serve(self, queued: QueuedRead, deadline_ms: int) -> int:
        """Run one read and respond, unless it has to wait for its client or is large. Return the cost."""
        call, request, read_fn, charged_bytes = queued
        cost = 1
        if call.is_done:
            self._release(call, charged_bytes)
            return cost
        if call.defer_if_backlogged(self._unblock):
            if self._may_wait(call):
                self._block(queued, deadline_ms)
            else:
                self._reject(call, charged_bytes)
            return cost
        try:
            if self._auth_store.enabled:
                self._authenticator.check_read(call, request)
            result = read_fn(request)
        except EtcdRequestError as rejection:
            result = Result(0, b"", rejection.error)
        if result is None:
            self._release(call, charged_bytes)
            return cost
        if isinstance(result, PinnedRead):
            if self._large_reads or self._ready or result.expected_cost > 2 * TURN_WORK:
                # Queue the read without starting it, so that small reads wait only for the enqueueing and not for its
                # first step.
                cost += ENQUEUE_COST
            else:
                cost += result.step(TURN_WORK + 2 * result.expected_cost)
            if result.result is None:
                extra_ms = self._store.version_count // VERSIONS_PER_MS
                long_read = LargeRead(call, result, charged_bytes, deadline_ms + extra_ms)
                if not (self._large_reads.can_start(long_read) or self._may_wait(call)):
                    self._reject(call, charged_bytes)
                    return cost
                # Recorded even while authentication is off, because it may be enabled before this read starts.
                needs_auth_recheck = result is not request
                self._scheduled[long_read] = queued, self._auth_store.change_count if needs_auth_recheck else None
                self._large_reads.add(long_read)
                return cost
            if result.size_bytes > 2 * CHUNK_BYTES and result.result.error is None:
                self._release(call, charged_bytes)
                self._respond_chunked(call, result.result.revision, result)
                return cost
            result = result.finish()
        self._release(call, charged_bytes)
        self._respond(call, result)
        return cost + (len(result.body) >> 10)

    def _reject(self, call: Call, charged_bytes: int) -> None:
        self._release(call, charged_bytes)
        call.fail(*EtcdError.TOO_MANY_REQUESTS.value)

    def _defer(self, reads: Sequence[QueuedRead], deadline_ms: int) -> None:
        ready = self._ready
        for read in reads:
            peer = read[0].peer
            if peer not in ready:
                ready[peer] = deque()
            ready[peer].append((read, deadline_ms))
        self._ready_worker.wake()

    def _serve_ready(self) -> Steps[None]:
        """Serve the deferred reads round-robin by connection."""
        while self._ready:
            peer, queue = self._ready.popitem(last=False)
            read, deadline_ms = queue.popleft()
            if queue:
                self._ready[peer] = queue
            yield self._serve(read, deadline_ms)

    def _unblock(self, call: Call) -> None:
        """Requeue the blocked read of `call`, now that its client has caught up."""
        blocked = self._blocked.pop(call, None)
        if blocked is not None:
            self._defer((blocked[0],), self._deadline_ms())

    def _block(self, read: QueuedRead, deadline_ms: int) -> None:
        # The response to a write keeps its short deadline, because it pins a revision while it waits.
        if not isinstance(read[1], PinnedRead):
            deadline_ms = self._group.now_ms() + CLIENT_TIMEOUT_MS
        self._blocked[read[0]] = (read, deadline_ms)

    def _block_if_client_is_slow(self, read: LargeRead) -> bool:
        """Block a scheduled read and return True if its client has fallen behind on other responses in the meantime.

        The read later restarts from `_serve`, because the user's permissions may have changed by then.
        """
        if not read.call.defer_if_backlogged(self._unblock):
            return False
        self._block(self._scheduled.pop(read)[0], read.deadline_ms)
        return True

    def _on_long_read_done(self, read: LargeRead) -> None:
        self._release(read.call, read.charged_bytes)
        result = read.pinned_read.result
        _, auth_changes = self._scheduled.pop(read)
        if result is None or read.call.is_done:
            return
        if auth_changes is not None and auth_changes != self._auth_store.change_count and self._auth_store.enabled:
            # Users or roles changed during the read, so the caller may no longer be allowed to see the result.
            result = Result(0, b"", EtcdError.AUTH_REVISION_OLD)
        if result.error is not None:
            self._respond(read.call, result)
            return
        self._respond_chunked(read.call, result.revision, read.pinned_read)

    def _respond_chunked(self, call: Call, revision: int, pinned_read: PinnedRead) -> None:
        self.completed_count += 1
        if pinned_read.size_bytes > MAX_BODY_BYTES:
            call.fail(*EtcdError.RESPONSE_TOO_LARGE.value)
            return
        message = ChunkedMessage([self._header.write(revision), *pinned_read.parts])
        self._unsent.add(message)
        call.reply_chunked(message)

    # --- retries, timeouts and shutdown --------------------------------------------------------

    def retry(self) -> None:
        """Request a read index again for the failed batches, if a leader is known."""
        if self._group.leadership.leader is not None:
            failed, self._awaiting_retry = self._awaiting_retry, []
            for batch in failed:
                self._request_read_index(batch)

    def tick(self, now_ms: int) -> None:
        """Fail the reads that have timed out, and retry the read indexes that have failed."""
        for batch in [*self._awaiting_index, *self._awaiting_retry]:
            if batch.deadline_ms <= now_ms:
                self._fail_batch(batch, EtcdError.TIMEOUT)
        for queue in self._ready.values():
            while queue and queue[0][1] <= now_ms:
                self._fail_batch(_ReadBatch((queue.popleft()[0],), 0), EtcdError.TIMEOUT)
        self._ready = OrderedDict((peer, queue) for peer, queue in self._ready.items() if queue)
        self._awaiting_retry = [batch for batch in self._awaiting_retry if batch.reads]
        self._large_reads.tick(now_ms)
        self._unsent.abort_outdated()
        for call, (read, deadline_ms) in list(self._blocked.items()):
            if call.is_done or deadline_ms <= now_ms:
                del self._blocked[call]
                self._fail_batch(_ReadBatch((read,), deadline_ms), EtcdError.TIMEOUT)
        self.retry()

    def stop(self) -> None:
        """Fail all pending reads because the node is shutting down."""
        queue = chain(self._blocked.values(), *self._ready.values())
        batches = [
            *self._awaiting_index,
            *self._awaiting_retry,
            _ReadBatch([*self._incoming, *(read for read, _ in queue)], 0),
        ]
        self._incoming, self._awaiting_retry = [], []
        self._blocked.clear()
        self._ready.clear()
        self._large_reads.stop()
        for scheduled in self._scheduled:
            self._release(scheduled.call, scheduled.charged_bytes)
        self._scheduled.clear()
        for batch in batches:
            self._fail_batch(batch, EtcdError.STOPPED)

    def _fail_batch(self, batch: _ReadBatch, error: EtcdError) -> None:
        reads, batch.reads = batch.reads, ()
        for call, _, _, charged_bytes in reads:
            self._release(call, charged_bytes)
            call.fail(*error.value)

    def pending_count(self) -> int:
        batches = [*self._awaiting_index, *self._awaiting_retry]
        ready = sum(map(len, self._ready.values()))
        return (
            len(self._incoming)
            + ready
            + len(self._blocked)
            + len(self._large_reads)
            + sum(len(batch.reads) for batch in batches)
        )


def _identity(pinned_read: PinnedRead) -> PinnedRead:
    return pinned_read
