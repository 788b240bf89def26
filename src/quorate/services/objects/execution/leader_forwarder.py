"""Calls that this node was asked for: it passes each on to the leader, until there is an answer.

A note may be lost, and a leader too.  Then the call is sent again, under the same request id: it takes effect once.

But a call may also be refused, and succeed a moment later.  So only the answer to the last note counts: what an earlier
one was told says nothing while the last may still take effect.  And the answer to whatever was asked for again is kept,
also a refusal: an earlier note that arrives behind it finds that answer (`lines.Asked.again`).

Calls with large arguments go to the leader a few at a time.  If a hundred clients sent a megabyte each, all of that
would be on its way at once, and again whenever it takes long: both nodes would do nothing else.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.consensus.api.replica import Leadership, NodeId, Role
from quorate.objects.protocol.messages import Call, ObjectName
from quorate.services.api import Group
from quorate.services.objects.execution.call_queues import Asked
from quorate.services.objects.execution.deadlines import Deadlines
from quorate.services.objects.execution.messages import Answer, Ask, Post
from quorate.services.objects.execution.request_ids import RequestIds
from quorate.services.objects.execution.result import Outcome, unavailable, unknown
from quorate.services.objects.store.commands import answer_key
from quorate.services.objects.store.store import Store

ASK_AGAIN_MS: Final = 500
LARGE_BYTES: Final = 16 << 10
"""Of arguments."""
MAX_UNDER_WAY_BYTES: Final = 512 << 10
"""Of large ones, unless a single one is larger."""
MOST_IDS: Final = 3
"""For one request, while this node's clock is slow."""


class _Asking:
    __slots__ = ("again", "answer_key", "attempts", "call", "ids", "number", "sent_ms", "target", "tell", "until_ms")

    def __init__(
        self,
        number: int,
        target: ObjectName,
        call: Call,
        answer_key: bytes,
        until_ms: int,
        again: bool,
        tell: Callable[[Outcome], None],
        ids: int,
    ) -> None:
        self.number = number
        self.target = target
        self.call = call
        self.answer_key = answer_key
        self.until_ms = until_ms
        self.again = again
        self.attempts = 0
        self.sent_ms: int | None = None
        """When it went to a leader last; None: it never did."""
        self.tell = tell
        self.ids = ids
        """So many may be made for it here, this one included; 0: the client gave it one."""


class Asker:
    """Of one node."""

    def __init__(self, store: Store, group: Group, carry_out: Callable[[Asked], None], post: Post) -> None:
        """`carry_out`: here, where this node leads."""
        self._group: Final = group
        self._carry_out: Final = carry_out
        self._post: Final = post
        self._number = group.random.randrange(0, 1 << 52)
        """Answers to a former process of this node are for nobody."""
        self.ids: Final = RequestIds(store, group)
        self._asking: dict[int, _Asking] = {}
        self._deadlines: Final[Deadlines[int]] = Deadlines()
        """Of them all, by number."""
        self._leader: NodeId | None = None
        self._large: Final[dict[int, int]] = {}
        """Those on their way to another leader -> bytes."""
        self._waiting: Final[dict[int, None]] = {}
        """Large ones that go when others are back.  The oldest first."""
        self._look_ms = 0

    def ask(
        self,
        target: ObjectName,
        call: Call,
        deadline_s: float,
        tell: Callable[[Outcome], None],
        *,
        again: bool = False,
    ) -> None:
        """A call without a request's id gets one.  `again`: it may have been asked for before.

        Raises ValueError where the id is none.
        """
        until_ms = self._group.now_ms() + int(deadline_s * 1000)
        self._begin(target, call, until_ms, tell, again, 0 if call.request else MOST_IDS)

    def _begin(
        self,
        target: ObjectName,
        call: Call,
        until_ms: int,
        tell: Callable[[Outcome], None],
        again: bool,
        ids: int,
    ) -> None:
        if ids:
            request, key = self.ids.make()
            call = Call(call.method, call.arguments, request)
        else:
            key = answer_key(call.request)
        self._number = number = self._number + 1
        asking = self._asking[number] = _Asking(number, target, call, key, until_ms, again, tell, ids)
        self._deadlines.add(number, until_ms)
        self._send(asking)

    def _told(self, asking: _Asking, attempt: int, outcome: Outcome) -> None:
        if attempt == asking.attempts and self._deadlines.remove(asking.number):
            del self._asking[asking.number]
            self._let_go(asking.number)
            if attempt > 1 and outcome.problem is not None and outcome.problem.code == "too_old":
                # An earlier note may have been carried out, and its answer be forgotten by now.
                outcome = unknown()
            if asking.ids > 1 and self.ids.was_behind(outcome):
                self._begin(asking.target, asking.call, asking.until_ms, asking.tell, asking.again, asking.ids - 1)
            else:
                asking.tell(outcome)

    def _send(self, asking: _Asking) -> None:
        if self._leader is None or (self._leader != self._group.node_id and not self._may_go(asking)):
            return
        now_ms = asking.sent_ms = self._group.now_ms()
        asking.attempts = attempt = asking.attempts + 1
        again = asking.again or attempt > 1
        if self._leader == self._group.node_id:
            tell = partial(self._told, asking, attempt)
            key, until_ms = asking.answer_key, asking.until_ms
            self._carry_out(Asked(asking.target, asking.call, key, until_ms, asking.number, tell, b"", again))
        else:
            left_ms = asking.until_ms - now_ms
            self._post.send(self._leader, Ask(asking.number, asking.target, asking.call, left_ms, attempt, again))

    def _may_go(self, asking: _Asking) -> bool:
        """To another node.  If not, it goes later."""
        if len(asking.call.arguments) <= LARGE_BYTES or asking.number in self._large:
            return True
        is_first = next(iter(self._waiting), asking.number) == asking.number
        if not (is_first and self._has_room(asking)):
            self._waiting[asking.number] = None
            return False
        self._waiting.pop(asking.number, None)
        self._large[asking.number] = len(asking.call.arguments)
        return True

    def _has_room(self, asking: _Asking) -> bool:
        return not self._large or sum(self._large.values()) + len(asking.call.arguments) <= MAX_UNDER_WAY_BYTES

    def _let_go(self, number: int) -> None:
        """It is answered, or its time is over."""
        self._waiting.pop(number, None)
        self._large.pop(number, None)
        while self._waiting and self._has_room(first := self._asking[next(iter(self._waiting))]):
            self._send(first)

    def count(self) -> int:
        return len(self._asking)

    # --- events ------------------------------------------------------------------------------

    def leadership_changed(self, leadership: Leadership) -> None:
        """After `Lines.lead`."""
        waits = leadership.role is Role.LEADER and not leadership.ready
        self._leader = None if waits else leadership.leader
        self._large.clear()
        self._waiting.clear()
        for asking in [*self._asking.values()]:
            self._send(asking)

    def answered(self, note: Answer) -> None:
        asking = self._asking.get(note.number)
        if asking is not None:
            self._told(asking, note.attempt, Outcome(note.answer, note.problem, note.token))

    def tick(self, now_ms: int) -> None:
        late = self._deadlines.late(now_ms)
        for number in late:
            self._waiting.pop(number, None)  # first of all: the end of one would send the next
        for number in late:
            asking = self._asking[number]
            why = "nobody leads" if self._leader is None else "too much is on its way to the leader"
            is_certain = asking.sent_ms is None and not asking.again
            self._told(asking, asking.attempts, unavailable(why) if is_certain else unknown())
        if now_ms < self._look_ms:
            return
        self._look_ms = now_ms + ASK_AGAIN_MS
        if self._leader != self._group.node_id:
            for asking in [*self._asking.values()]:
                if asking.sent_ms is None or now_ms - asking.sent_ms >= ASK_AGAIN_MS:
                    self._send(asking)

    # --- at the leader -----------------------------------------------------------------------

    def asked(self, sender: NodeId, note: Ask) -> None:
        """Raises ValueError."""
        until_ms = self._group.now_ms() + note.left_ms
        who = sender, note.number
        key, tell = answer_key(note.call.request), self._reply(sender, note)
        self._carry_out(Asked(note.target, note.call, key, until_ms, who, tell, b"", note.again))

    def _reply(self, sender: NodeId, note: Ask) -> Callable[[Outcome], None]:
        def reply(outcome: Outcome) -> None:
            self._post.send(sender, Answer(note.number, outcome.answer, outcome.problem, outcome.token, note.attempt))

        return reply
