"""Reads: linearizable ones behind one barrier for all that came in a turn of the loop, then from this node's store.

A barrier that fails says nothing about the cluster but that its leader changed or cannot be reached just now, and a
read can be repeated without harm.  So the reads behind it wait for the next leader, as long as a request may take.

The way of a read: `_new` until the end of its turn; `_asked` (or `_failed`) until a barrier has passed; `_ready` where
a turn has answered enough, and connections take turns; `_unread` while its client should first read what it was
answered; `_long` where it takes longer than a moment.  Answers to writes that are yet to be read (`Store.complete`)
join them behind the barrier.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, TypeAlias

from quorate.net.grpc.api import Call
from quorate.net.grpc.chunked_message import ChunkedMessage
from quorate.services.api import Group
from quorate.services.etcd.auth.authenticator import Callers
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.mvcc.response_parts import ENCODED_BYTES
from quorate.services.etcd.pipeline.read_scheduler import MAX_BODY_BYTES, LongRead, LongReads
from quorate.services.etcd.pipeline.unsent_responses import UnsentResponses
from quorate.services.etcd.store.pinned_read import Reading
from quorate.services.etcd.store.result import Result
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd.errors import EtcdError, Refusal

ANSWERS_COST: Final = 2_000
"""Of answers of one turn of the loop (`pieces`), about.  The rest is read in later turns: heartbeats and writes come
between."""
QUEUED_COST: Final = 10
"""Of an answer that is to be made later."""
MAX_WAITING_BYTES: Final = 16 << 20
"""Requests that wait for a barrier or for their client, before more are refused."""
MAX_PATIENT_BYTES: Final = MAX_WAITING_BYTES // 2
"""Beyond it, no read waits for its own client or connection: the rest is for those of others."""
READ_OVERHEAD_BYTES: Final = 1 << 10
"""Charged for each read beside its request: its call and its stream."""
VERSIONS_PER_MS: Final = 10
"""A long read gets an extra millisecond for this many stored versions, so that the request timeout does not limit the
size of a range. Reading is about 30 times faster than this."""
CLIENT_TIMEOUT_MS: Final = 300_000
"""How long a read waits for its client to receive the earlier responses of the connection."""

Reader: TypeAlias = Callable[[Any], "Result | Reading | None"]
"""None: the call is answered elsewhere.  Raises Refusal."""
Read: TypeAlias = tuple[Call, Any, Reader, int]
"""Whom to answer, the request, what reads it from the store, and what it is charged."""


class _Round:
    """Reads behind one barrier."""

    __slots__ = ("deadline_ms", "reads")

    def __init__(self, reads: Sequence[Read], deadline_ms: int) -> None:
        self.reads = reads
        """None are left where it has timed out."""
        self.deadline_ms = deadline_ms


class Reads:
    """Answers reads, at once or behind a barrier."""

    def __init__(
        self,
        store: Store,
        group: Group,
        header: HeaderWriter,
        callers: Callers,
        timeout_ms: int,
        schedule: Callable[[], None],
    ) -> None:
        self._store = store
        self._group = group
        self._header = header
        self._callers = callers
        self._accounts = callers.accounts
        self._timeout_ms = timeout_ms
        self._schedule = schedule
        """Have `submit` called at the end of the turn."""
        self._new: list[Read] = []
        self._asked: dict[_Round, None] = {}
        self._failed: list[_Round] = []
        """Their barrier failed; another one follows."""
        self._ready: OrderedDict[str, deque[tuple[Read, int]]] = OrderedDict()
        """(read, deadline in ms) by connection, the next one first: their barrier has passed, in turns that answered
        enough."""
        self._unread: dict[Call, tuple[Read, int]] = {}
        """(read, deadline in ms) whose clients have much to read yet."""
        self._long = LongReads(self._end_long, self._puts_off)
        self._begun: dict[LongRead, tuple[Read, int | None]] = {}
        """Those in `_long`, as they came; and `Accounts.changes` when a user's right was looked at."""
        self._unsent = UnsentResponses(store)
        self._room = ANSWERS_COST
        """Left of this turn."""
        self._waiting_bytes = 0
        self.count = 0
        """Reads answered or refused so far."""

    def add(self, call: Call, request: Any, read: Reader, size_bytes: int) -> None:
        """Read linearizably.  `size_bytes` is the request's."""
        if self._is_full(call):
            return
        if not self._new:
            self._schedule()
        charged = size_bytes + READ_OVERHEAD_BYTES
        self._waiting_bytes += charged
        self._new.append((call, request, read, charged))

    def add_serializable(self, call: Call, request: Any, read: Reader, size_bytes: int) -> None:
        """Read what this node has: at once, unless that takes long."""
        if self._accounts.enabled and self._callers.is_ahead(call):
            self.add(call, request, read, size_bytes)
        elif not self._is_full(call):
            charged = size_bytes + READ_OVERHEAD_BYTES
            self._waiting_bytes += charged
            self._answer_all(((call, request, read, charged),), self._deadline_ms())

    def complete(self, call: Call, reading: Reading) -> None:
        """Answer a write.  It was done, so nothing is refused: there are no more of them than writes under way."""
        self._waiting_bytes += READ_OVERHEAD_BYTES
        self._answer_all(((call, reading, _itself, READ_OVERHEAD_BYTES),), self._deadline_ms())

    def _deadline_ms(self) -> int:
        return self._group.now_ms() + self._timeout_ms

    def _is_full(self, call: Call) -> bool:
        """If so the call has failed."""
        if self._waiting_bytes > MAX_WAITING_BYTES:
            call.fail(*EtcdError.TOO_MANY_REQUESTS.value)
            return True
        return False

    def _answer(self, call: Call, result: Result) -> None:
        self.count += 1
        if result.error is None:
            call.reply(self._header.write(result.revision) + result.body)
        else:
            call.fail(*result.error.value)

    def submit(self) -> None:
        """At the end of a turn: a barrier for all that came in it, and more of what may be answered."""
        self._room = ANSWERS_COST
        if self._ready:
            self._answer_more()
        if self._long:
            self._long.work()
            if self._long:
                self._schedule()
        if self._new:
            reads, self._new = self._new, []
            self._ask(_Round(reads, self._deadline_ms()))

    def _ask(self, round_: _Round) -> None:
        self._asked[round_] = None
        self._group.barrier(partial(self._came, round_))

    def _came(self, round_: _Round, passed: bool) -> None:
        del self._asked[round_]
        if passed:
            self._answer_all(round_.reads, round_.deadline_ms)
        elif round_.reads:
            self._failed.append(round_)

    def _answer_all(self, reads: Sequence[Read], deadline_ms: int) -> None:
        """Now, as far as this turn goes."""
        for at, read in enumerate(reads):
            if self._room <= 0:
                self._later(reads[at:], deadline_ms)
                return
            self._answer_one(read, deadline_ms)

    def _answer_one(self, each: Read, deadline_ms: int) -> None:
        call, request, read, charged = each
        if call.is_over:
            self._waiting_bytes -= charged
            return
        if call.must_wait(self._resume):
            if self._waiting_bytes > MAX_PATIENT_BYTES:
                self._refuse(call, charged)
            else:
                self._wait_for_client(each, deadline_ms)
            return
        try:
            if self._accounts.enabled:
                self._callers.check_read(call, request)
            result = read(request)
        except Refusal as refusal:
            result = Result(0, b"", refusal.error)
        if result is None:
            self._waiting_bytes -= charged
            return
        if isinstance(result, Reading):
            if self._long or self._ready or result.expected_cost > 2 * PIECE:
                # What is answered at once waits behind this one, and not for its first piece.
                self._room -= QUEUED_COST
            else:
                self._room -= result.step(PIECE + 2 * result.expected_cost)
            if result.result is None:
                extra_ms = self._store.version_count // VERSIONS_PER_MS
                long = LongRead(call, result, charged, deadline_ms + extra_ms)
                if self._waiting_bytes > MAX_PATIENT_BYTES and not self._long.has_room(long):
                    self._refuse(call, charged)
                    return
                # Also while authentication is off: it may be enabled before this read starts.
                is_judged = result is not request
                self._begun[long] = each, self._accounts.changes if is_judged else None
                self._long.add(long)
                self._schedule()
                return
            if result.size_bytes > ENCODED_BYTES and result.result.error is None:
                self._waiting_bytes -= charged
                self._reply_in_parts(call, result.result.revision, result)
                return
            result = result.finish()
        self._waiting_bytes -= charged
        self._room -= 1 + (len(result.body) >> 10)
        self._answer(call, result)

    def _refuse(self, call: Call, charged: int) -> None:
        self._waiting_bytes -= charged
        call.fail(*EtcdError.TOO_MANY_REQUESTS.value)

    def _later(self, reads: Sequence[Read], deadline_ms: int) -> None:
        ready = self._ready
        for read in reads:
            peer = read[0].peer
            if peer not in ready:
                ready[peer] = deque()
            ready[peer].append((read, deadline_ms))
        self._schedule()

    def _answer_more(self) -> None:
        """One of each connection in turn."""
        while self._ready and self._room > 0:
            peer, waiting = self._ready.popitem(last=False)
            read, deadline_ms = waiting.popleft()
            if waiting:
                self._ready[peer] = waiting
            self._answer_one(read, deadline_ms)
        if self._ready:
            self._schedule()

    def _resume(self, call: Call) -> None:
        """Its client has read."""
        unread = self._unread.pop(call, None)
        if unread is not None:
            self._later((unread[0],), self._deadline_ms())

    def _wait_for_client(self, read: Read, deadline_ms: int) -> None:
        # The response to a write keeps its short deadline, because it pins a revision while it waits.
        if not isinstance(read[1], Reading):
            deadline_ms = self._group.now_ms() + CLIENT_TIMEOUT_MS
        self._unread[read[0]] = (read, deadline_ms)

    def _puts_off(self, read: LongRead) -> bool:
        """As in `_answer_one`: its client has been answered others meanwhile.

        It begins anew then, for its user may have other rights.
        """
        if not read.call.must_wait(self._resume):
            return False
        self._wait_for_client(self._begun.pop(read)[0], read.deadline_ms)
        return True

    def _end_long(self, read: LongRead) -> None:
        self._waiting_bytes -= read.charged_bytes
        result = read.reading.result
        _, changes = self._begun.pop(read)
        if result is None or read.call.is_over:
            return
        if changes is not None and changes != self._accounts.changes and self._accounts.enabled:
            # Maybe the caller should not see this any more.
            result = Result(0, b"", EtcdError.AUTH_REVISION_OLD)
        if result.error is not None:
            self._answer(read.call, result)
            return
        self._reply_in_parts(read.call, result.revision, read.reading)

    def _reply_in_parts(self, call: Call, revision: int, reading: Reading) -> None:
        self.count += 1
        if reading.size_bytes > MAX_BODY_BYTES:
            call.fail(*EtcdError.ANSWER_TOO_LARGE.value)
            return
        message = ChunkedMessage([self._header.write(revision), *reading.parts])
        self._unsent.add(message)
        call.reply_in_parts(message)

    # --- time, and ends ------------------------------------------------------------------------

    def retry(self) -> None:
        """There may be a leader again."""
        if self._group.leadership.leader is not None:
            failed, self._failed = self._failed, []
            for round_ in failed:
                self._ask(round_)

    def tick(self, now_ms: int) -> None:
        for round_ in [*self._asked, *self._failed]:
            if round_.deadline_ms <= now_ms:
                self._end(round_, EtcdError.TIMEOUT)
        for waiting in self._ready.values():
            while waiting and waiting[0][1] <= now_ms:
                self._end(_Round((waiting.popleft()[0],), 0), EtcdError.TIMEOUT)
        self._ready = OrderedDict((peer, waiting) for peer, waiting in self._ready.items() if waiting)
        self._failed = [round_ for round_ in self._failed if round_.reads]
        self._long.tick(now_ms)
        self._unsent.abort_outdated()
        for call, (read, deadline_ms) in list(self._unread.items()):
            if call.is_over or deadline_ms <= now_ms:
                del self._unread[call]
                self._end(_Round((read,), deadline_ms), EtcdError.TIMEOUT)
        self.retry()

    def stop(self) -> None:
        """The node stops: nothing more is answered."""
        waiting = chain(self._unread.values(), *self._ready.values())
        rounds = [*self._asked, *self._failed, _Round([*self._new, *(read for read, _ in waiting)], 0)]
        self._new, self._failed = [], []
        self._unread.clear()
        self._ready.clear()
        self._long.stop()
        self._begun.clear()
        for round_ in rounds:
            self._end(round_, EtcdError.STOPPED)

    def _end(self, round_: _Round, error: EtcdError) -> None:
        reads, round_.reads = round_.reads, ()
        for call, _, _, charged in reads:
            self._waiting_bytes -= charged
            call.fail(*error.value)

    def outstanding(self) -> int:
        rounds = [*self._asked, *self._failed]
        ready = sum(map(len, self._ready.values()))
        return len(self._new) + ready + len(self._unread) + len(self._long) + sum(len(each.reads) for each in rounds)


def _itself(reading: Reading) -> Reading:
    return reading
