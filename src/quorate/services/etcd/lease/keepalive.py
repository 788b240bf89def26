"""Calls of LeaseKeepAlive: each request is answered once the leader has confirmed it, in the order of its stream.

A request for a lease that this node knows waits for the leader's word, or for the lease to end through the log, which
is answered with TTL 0.  One for a lease that it does not know may be for one that was granted a moment ago on another
node: after a barrier it is known here, or there was none.

Requests for one lease that come while the leader is asked about it wait for the next question together: if each began
a new one, a client that sends without pause would never be answered.

A request that is forbidden or cannot be decoded ends the call, after the requests before it are answered, as in etcd.
One that exceeds a limit, or is found to be forbidden only after the barrier, ends the call at once.

However many are answered by one word of the leader's, a turn of the loop sends ANSWERS_AT_ONCE of them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final, TypeAlias

from google.protobuf.message import DecodeError

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code
from quorate.services.api import Group
from quorate.services.common.keepalive_batches import Touches
from quorate.services.etcd.auth.authenticator import Callers, StreamCaller
from quorate.services.etcd.common.response_header import HeaderWriter
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError, Refusal
from quorate.wire.etcd.fast_encode import integer_field

MAX_UNANSWERED: Final = 10_000
"""Pending requests of one stream, in addition to one per existing lease: etcd's Go client renews all of its leases
in a single burst on one stream."""
MAX_UNANSWERED_OF_ALL: Final = 50_000
"""The same for all streams of this node."""
ANSWERS_AT_ONCE: Final = 2_000


class Beat:
    """One request to keep a lease alive."""

    __slots__ = ("deadline_ms", "lease", "revision", "stream", "ttl_s")

    def __init__(self, stream: KeepAliveStream, lease: int, revision: int, deadline_ms: int) -> None:
        self.stream: Final = stream
        self.lease: Final = lease
        self.revision: Final = revision
        """Of the store when it came.  The answer's header shows no later one: the lease may have ended meanwhile."""
        self.deadline_ms: Final = deadline_ms
        self.ttl_s: int | None = None
        """The answer, which waits for those before it."""


Beats: TypeAlias = "dict[KeepAliveStream, list[Beat]]"
"""Those that wait for the same.  By stream, so that one that ends takes its own away without a look at the others."""


class KeepAliveStream:
    """`quorate.net.grpc.api.StreamHandler`."""

    __slots__ = ("_beats", "_call", "_caller", "_error", "_half_closed", "_streams")

    def __init__(self, streams: KeepAliveStreams, call: Call) -> None:
        self._streams = streams
        self._call = call
        self._caller = StreamCaller(streams.callers, call)
        self._beats: deque[Beat] = deque()
        """Not answered yet."""
        self._half_closed = False
        self._error: tuple[Code, str] | None = None
        """Of a refused request.  It ends the call once `_beats` are answered; later requests are ignored."""

    def message(self, message: bytes) -> None:
        if self._error is not None:
            return
        try:
            lease = pb.LeaseKeepAliveRequest.FromString(message).ID
        except DecodeError as error:
            self._refuse(Code.INTERNAL, f"grpc: failed to unmarshal the received message {error}")
            return
        if self._streams.is_full(len(self._beats)):
            self.fail(EtcdError.TOO_MANY_REQUESTS)
            return
        try:
            self._streams.check(self._caller, lease)
        except Refusal as refusal:
            self._refuse(*refusal.error.value)
            return
        beat = self._streams.beat(self, lease)
        self._beats.append(beat)
        self._streams.unanswered += 1
        self._streams.waiting[self] = None
        self._streams.look_up(beat)

    def recheck_permission(self, lease: int) -> bool:
        """Check a request again once its lease is known.  If it is denied, end the call and return False."""
        try:
            self._streams.check(self._caller, lease)
        except Refusal as refusal:
            self.fail(refusal.error)
            return False
        return True

    def _refuse(self, code: Code, message: str) -> None:
        self._error = (code, message)
        if not self._beats:
            self._call.fail(code, message)

    def half_closed(self) -> None:
        self._half_closed = True
        self.answer()

    def writable(self) -> None:
        """Nothing: answers are as many as requests."""

    def closed(self) -> None:
        beats, self._beats = self._beats, deque()
        self._streams.forget(self, beats)

    def fail(self, error: EtcdError) -> None:
        self._call.fail(error.code, error.message)

    def answer(self, at_most: int = ANSWERS_AT_ONCE) -> int:
        """What can be answered in order; how many were."""
        beats = self._beats
        count = 0
        # A send can close this stream, and `closed` then accounts for the remaining requests.
        while beats and count < at_most and beats[0].ttl_s is not None and not self._call.is_over:
            beat = beats.popleft()
            header = self._streams.header.write(beat.revision)
            self._call.send(header + integer_field(2, beat.lease) + integer_field(3, beat.ttl_s or 0))
            count += 1
        self._streams.unanswered -= count
        if not beats:
            self._streams.waiting.pop(self, None)
            if self._error is not None:
                self._call.fail(*self._error)
            elif self._half_closed:
                self._call.finish()
        return count

    def is_overdue(self, now_ms: int) -> bool:
        return bool(self._beats) and self._beats[0].deadline_ms <= now_ms


class KeepAliveStreams:
    """All these calls of one door, and what they wait for."""

    def __init__(
        self,
        store: Store,
        group: Group,
        header: HeaderWriter,
        callers: Callers,
        timeout_ms: int,
        report: Callable[[], None],
    ) -> None:
        self.header: Final = header
        self.touches: Final = Touches()
        self._store = store
        self._group = group
        self.callers: Final = callers
        self._timeout_ms = timeout_ms
        self._report = report
        """Have `touches` reported at the end of the turn."""
        self.waiting: Final[dict[KeepAliveStream, None]] = {}
        """Streams with requests that are not answered."""
        self.unanswered = 0
        """Requests of all streams."""
        self._asked: dict[int, Beats] = {}
        """By lease: those that wait for the leader's next confirmation of it."""
        self._next: dict[int, Beats] = {}
        """By lease: those that came while the leader was asked."""
        self._unknown: Beats = {}
        """For leases that are not known here: they wait for a barrier."""
        self._answered: dict[KeepAliveStream, None] = {}
        """Streams with answers that are yet to be sent."""
        self._answers_are_due = False
        self._barrier_is_asked = False

    def is_full(self, pending: int) -> bool:
        """Return whether a stream with `pending` unanswered requests has reached its limit, or the node has."""
        if pending < MAX_UNANSWERED and self.unanswered < MAX_UNANSWERED_OF_ALL:
            return False
        leases = len(self._store.leases)
        return pending >= MAX_UNANSWERED + leases or self.unanswered >= MAX_UNANSWERED_OF_ALL + leases

    def check(self, caller: StreamCaller, lease: int) -> None:
        """Raises Refusal where the caller may not keep it alive."""
        limits = caller.limits()
        if limits is not None:
            limits.check_name()
            limits.check_lease(lease, self._store.bars)

    def beat(self, stream: KeepAliveStream, lease: int) -> Beat:
        return Beat(stream, lease, self._store.revision, self._group.now_ms() + self._timeout_ms)

    def look_up(self, beat: Beat) -> None:
        if beat.lease in self._store.leases:
            self._ask(beat)
        else:
            self._unknown.setdefault(beat.stream, []).append(beat)
            self._ask_for_barrier()

    def forget(self, stream: KeepAliveStream, beats: Sequence[Beat]) -> None:
        """The call is over.  That its leases were heard from stays true."""
        self.unanswered -= len(beats)
        self.waiting.pop(stream, None)
        self._answered.pop(stream, None)
        self._unknown.pop(stream, None)
        for lease in {beat.lease: None for beat in beats}:
            for table in (self._asked, self._next):
                waiting = table.get(lease, {})
                if waiting.pop(stream, None) and not waiting:
                    del table[lease]
            if lease not in self._asked:
                self.touches.forget(lease)
                self._ask_again(lease)

    # --- the leader's word ---

    def _ask(self, beat: Beat) -> None:
        lease = beat.lease
        if lease in self._asked:
            self._next.setdefault(lease, {}).setdefault(beat.stream, []).append(beat)
        else:
            self._begin_question(lease, {beat.stream: [beat]})

    def _begin_question(self, lease: int, beats: Beats) -> None:
        self._asked[lease] = beats
        self.touches.heard[lease] = None
        self.touches.ping(lease)
        self._report()

    def _ask_again(self, lease: int) -> None:
        """The question is over: the next one is for all that came meanwhile."""
        beats = self._next.pop(lease, None)
        if beats is not None:
            self._begin_question(lease, beats)

    def confirmed(self, leases: Iterable[int]) -> None:
        """The leader's clock has begun their time anew."""
        for lease in leases:
            known = self._store.leases.get(lease)
            # One that has ended here meanwhile was answered then.
            if known is not None:
                self._answer(self._asked.pop(lease, {}), known.ttl_s)
                self._ask_again(lease)
        self._send_answers()

    def ended(self, lease: int) -> None:
        """Through the log: whoever wants to keep it alive is too late."""
        self.touches.forget(lease)
        self.touches.heard.pop(lease, None)
        for table in (self._asked, self._next):
            self._answer(table.pop(lease, {}), 0)
        self._send_answers()

    def restored(self) -> None:
        """What has ended in a snapshot has ended."""
        for lease in [*self._asked]:
            if lease not in self._store.leases:
                self.ended(lease)

    def _answer(self, beats: Beats, ttl_s: int) -> None:
        for stream, waiting in beats.items():
            self._answered[stream] = None
            for beat in waiting:
                beat.ttl_s = ttl_s

    def _send_answers(self) -> None:
        """As many as one turn may take."""
        room = 0 if self._answers_are_due else ANSWERS_AT_ONCE
        for stream in list(islice(self._answered, room)):
            room -= 1 + stream.answer(room)
            if room <= 0:
                break
            self._answered.pop(stream, None)
        if self._answered and not self._answers_are_due:
            self._answers_are_due = True
            asyncio.get_running_loop().call_soon(self._send_more)

    def _send_more(self) -> None:
        self._answers_are_due = False
        self._send_answers()

    # --- barriers ---

    def _ask_for_barrier(self) -> None:
        if not self._barrier_is_asked:
            self._barrier_is_asked = True
            beats, self._unknown = self._unknown, {}
            self._group.barrier(lambda passed: self._look_again(beats, passed))

    def _look_again(self, beats: Beats, passed: bool) -> None:
        self._barrier_is_asked = False
        for stream, waiting in beats.items():
            if stream not in self.waiting:
                continue  # Its call has ended meanwhile.
            if not passed:
                # The next tick asks again.
                self._unknown[stream] = waiting + self._unknown.get(stream, [])
                continue
            for beat in waiting:
                if beat.lease not in self._store.leases:
                    self._answer({stream: [beat]}, 0)
                elif stream.recheck_permission(beat.lease):
                    self._ask(beat)
                else:
                    break
        self._send_answers()
        if passed and self._unknown:
            self._ask_for_barrier()

    # --- time ---

    def tick(self, now_ms: int) -> None:
        if self._unknown:
            self._ask_for_barrier()
        for stream in list(self.waiting):
            if stream.is_overdue(now_ms):
                without = self._group.leadership.leader is None
                stream.fail(EtcdError.NO_LEADER if without else EtcdError.TIMEOUT)
