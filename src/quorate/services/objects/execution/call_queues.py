"""Calls at the leader: those of one object stand in a line.

The first ones run together, one on what the other left.  Their common result is one commit, and while that is under way
those that come gather for the next one.  Nobody is answered before the commit is applied here.

A batch must be equivalent to running its calls one at a time.  The worker therefore ends it early at a call that would
observe the commit of the earlier ones (`Runner._run_batch`), and the rest of the calls start the next batch.

Where no call of a batch changed anything there is nothing to commit.  But somebody else may lead by now, and the state
may be old: the answers are true only if a read barrier passes, and the object is unchanged then.

A transaction that others got in the way of stands in the lines of its objects too (`Turn`).

Commits are submitted for this leadership alone (`Group.submit`).  So when another leader is ready, none of them can
take effect any more, and whoever asked may ask there.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

import msgspec

from quorate.consensus.api.replica import Leadership, Role
from quorate.objects.model.deferred_calls import MAX_LATER
from quorate.objects.protocol.messages import Call, Called, CallsDone, ObjectName
from quorate.services.api import Group, Refused
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.execution.result import (
    Outcome,
    may_pass,
    over_quota,
    reused,
    told_again,
    too_large,
    too_old,
    unavailable,
    unknown,
)
from quorate.services.objects.execution.speculative_state import Ahead
from quorate.services.objects.execution.write_throttle import Submissions
from quorate.services.objects.store.commands import Commit, Task, Told, gist, object_key, object_of
from quorate.services.objects.store.store import MAX_COMMIT_BYTES, MAX_STATE_BYTES, NotTaken, Result, Store, Why
from quorate.services.objects.workers.client import Works

MAX_CALLS: Final = 256
"""That run together, but no more ..."""
BATCH_S: Final = 0.01
"""... than take so long: others wait for their process meanwhile."""
FIRST_CALLS: Final = 16
"""While nobody knows how long calls of a class take."""
MAX_ARGUMENT_BYTES: Final = 1 << 18
"""A batch ends with the call that passes this."""
MAX_EARLY: Final = 10_000
LONGEST_TURN_MS: Final = 2_000


class Asked:
    """A call, and who waits for it."""

    __slots__ = ("again", "answer_key", "call", "others", "target", "task", "tell", "until_ms", "who")

    def __init__(
        self,
        target: ObjectName,
        call: Call,
        answer_key: bytes,
        until_ms: int,
        who: object,
        tell: Callable[[Outcome], None],
        task: bytes = b"",
        again: bool = False,
    ) -> None:
        """`answer_key`: see `commands`; empty where a `task` is carried out, which is there once itself.

        `who` asks, so that one who asks again is told once; and how to `tell` them.
        """
        self.again = again
        """An earlier note about it may still be on its way.  So its answer is kept, also a refusal."""
        self.target = target
        self.call = call
        self.answer_key = answer_key
        self.until_ms = until_ms
        self.who = who
        self.tell = tell
        self.others: dict[object, Callable[[Outcome], None]] | None = None
        """Who asks for the same."""
        self.task = task

    def join(self, other: Asked) -> None:
        """Somebody asks for the same request while this one waits."""
        if (other.target, other.call) != (self.target, self.call):
            other.told(reused())
            return
        if other.who == self.who:
            self.tell = other.tell
        else:
            self.others = {**(self.others or {}), other.who: other.tell}
        self.again = self.again or other.again

    def told(self, outcome: Outcome) -> None:
        """Tell everybody."""
        self.tell(outcome)
        if self.others is not None:
            for tell in self.others.values():
                tell(outcome)


class Turn:
    """Some objects for one transaction, as far as calls and other transactions in the lines go.

    Nobody is kept from writing, and nothing is right only because of it: it saves running in vain.  Whoever wants
    several objects gets them in one order, so two never wait for each other.
    """

    __slots__ = ("_held", "_lines", "_wanted", "is_over", "ready", "until_ms")

    def __init__(self, lines: Lines, targets: Iterable[ObjectName]) -> None:
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """It is the transaction's turn; or there will be none, and it may run all the same."""
        self.until_ms: int | None = None
        """When it has to let go.  None: it has nothing yet."""
        self.is_over = False
        self._lines = lines
        self._wanted = sorted(targets, reverse=True)
        self._held: list[_Line] = []

    def go_on(self) -> None:
        if self._wanted:
            self._lines.stand(self, self._wanted.pop())
        elif not self.ready.done():
            self.ready.set_result(None)

    def granted(self, line: _Line, until_ms: int) -> None:
        self.until_ms = self.until_ms or until_ms
        self._held.append(line)
        self.go_on()

    def end(self) -> None:
        """Has no effect the second time."""
        self.is_over = True
        held, self._held = self._held, []
        self._lines.turn_ended(self, held)
        if not self.ready.done():
            self.ready.set_result(None)


class _Line:
    __slots__ = ("alone", "batch", "key", "target", "waiting")

    def __init__(self, target: ObjectName) -> None:
        self.target = target
        self.key = object_key(target)
        self.waiting: deque[Asked | Turn] = deque()
        self.batch: _Batch | Turn | None = None
        """What runs, or is being committed, or whose turn it is."""
        self.alone = 0
        """So many calls run one by one: together they ended the worker's process, or made the state too large."""


class _Batch:
    """Calls that ran together.  Waits for its commit (`submissions.Waiter`)."""

    __slots__ = ("asked", "changed", "kept", "line", "lines", "results", "revision")

    def __init__(self, lines: Lines, line: _Line, asked: list[Asked], revision: int) -> None:
        self.lines = lines
        self.line = line
        self.asked = asked
        self.revision = revision
        """Of the state that they ran on."""
        self.changed: CallsDone | None = None
        """The worker's response, if the calls changed the state."""
        self.results: Sequence[Called] = ()
        self.kept: dict[Asked, None] = {}
        """Those whose answers are in the commit."""

    def applied(self, result: Result) -> None:
        self.lines.applied(self, result)

    def refused(self, why: Refused) -> None:
        self.lines.refused(self, why)

    def lost(self) -> None:
        # If it was applied, the store knows the answers, and tells them.
        self.lines.run_again(self)


class Lines:
    """Of one node, while it leads."""

    def __init__(
        self, store: Store, group: Group, submissions: Submissions, works: Works, ahead: Ahead, quota: Quota
    ) -> None:
        self._store: Final = store
        self._group: Final = group
        self._submissions: Final = submissions
        self._works: Final = works
        self._ahead: Final = ahead
        self._quota: Final = quota
        self._loop: Final = asyncio.get_running_loop()
        self._generation: int | None = None
        """Of this node's leadership, once it is ready."""
        self._lines: dict[ObjectName, _Line] = {}
        self._rooms: dict[str, int] = {}
        """Class -> how many calls of one of its objects run together."""
        self._by_request: dict[str, Asked] = {}
        self._early: list[Asked] = []
        """From nodes that knew of this one's leadership before it was ready."""
        self._beginning: list[_Line] = []
        """At the end of this turn of the loop: so what comes in one turn runs together."""
        self._resting: list[_Line] = []
        """Until the next tick."""
        self._turns: dict[Turn, None] = {}
        self._encode = msgspec.msgpack.Encoder().encode

    def lead(self, leadership: Leadership) -> None:
        """Another leadership: who waited here asks the new leader, or asks here again."""
        leads = leadership.role is Role.LEADER and leadership.ready
        generation = leadership.generation if leads else None
        if generation != self._generation:
            self._generation = generation
            for line in self._lines.values():
                line.batch = None
            self._lines, self._by_request = {}, {}
            self._beginning, self._resting = [], []
            for turn in [*self._turns]:
                turn.end()
        early, self._early = self._early, []
        if leadership.role is Role.LEADER:
            for asked in early:
                self.take(asked)

    def leads(self) -> bool:
        return self._generation is not None

    def waiting(self) -> int:
        return len(self._by_request)

    def tick(self) -> None:
        resting, self._resting = self._resting, []
        for line in resting:
            self._begin_soon(line)
        now_ms = self._group.now_ms()
        for turn in [turn for turn in self._turns if turn.until_ms is not None and turn.until_ms < now_ms]:
            turn.end()

    def take(self, asked: Asked) -> None:
        """Carry a call out.  Where the leadership ends meanwhile, nobody is told."""
        if self._generation is None:
            if len(self._early) < MAX_EARLY:
                self._early.append(asked)
            return
        known = self._by_request.get(asked.call.request)
        if known is not None:
            known.join(asked)
            return
        self._by_request[asked.call.request] = asked
        self._stand(asked, asked.target)

    def _stand(self, who: Asked | Turn, target: ObjectName) -> None:
        line = self._lines.get(target)
        if line is None:
            line = self._lines[target] = _Line(target)
        line.waiting.append(who)
        if line.batch is None and len(line.waiting) == 1:
            self._begin_soon(line)

    # --- turns of transactions ---------------------------------------------------------------

    def take_turn(self, targets: Iterable[ObjectName]) -> Turn:
        """Stand in the lines of these objects.  `end` it."""
        turn = Turn(self, targets)
        self._turns[turn] = None
        turn.go_on()
        return turn

    def stand(self, turn: Turn, target: ObjectName) -> None:
        if self._generation is None:
            turn.end()
        else:
            self._stand(turn, target)

    def turn_ended(self, turn: Turn, held: Iterable[_Line]) -> None:
        self._turns.pop(turn, None)
        for line in held:
            line.batch = None
            self._begin_soon(line)

    def is_taken(self, target: ObjectName) -> bool:
        """It is a transaction's turn, or its commit is under way: one that reads the object now would run in vain."""
        line = self._lines.get(target)
        return (line is not None and isinstance(line.batch, Turn)) or self._ahead.has(object_key(target))

    def settled(self, keys: Iterable[bytes]) -> None:
        """What was submitted for these objects is applied, or will not be: calls may go on."""
        for key in keys:
            line = self._lines.get(object_of(key))
            if line is not None:
                self._begin_soon(line)

    # --- running -----------------------------------------------------------------------------

    def _begin_soon(self, line: _Line) -> None:
        if not self._beginning:
            self._loop.call_soon(self._begin_all)
        self._beginning.append(line)

    def _begin_all(self) -> None:
        beginning, self._beginning = self._beginning, []
        now_ms = self._group.now_ms()
        for line in beginning:
            if line.batch is None and self._lines.get(line.target) is line:
                self._begin(line, now_ms)

    def _begin(self, line: _Line, now_ms: int) -> None:
        if self._ahead.has(line.key) and line.waiting and not isinstance(line.waiting[0], Turn):
            return  # until `settled`
        asked = self._next(line, now_ms)
        if not asked:
            if not line.waiting:
                del self._lines[line.target]
                return
            turn = line.waiting.popleft()
            assert isinstance(turn, Turn)
            if turn.is_over:
                self._begin_soon(line)
            else:
                line.batch = turn
                turn.granted(line, now_ms + LONGEST_TURN_MS)
            return
        row = self._store.objects.get(line.key)
        batch = line.batch = _Batch(self, line, asked, 0 if row is None else row[0])
        self._works.call(line.target, row, tuple([each.call for each in asked]), partial(self._ran, batch))

    def _next(self, line: _Line, now_ms: int) -> list[Asked]:
        """Those that run together now.  Who need not run is told here."""
        chosen: list[Asked] = []
        room, room_bytes = 1 if line.alone else self._rooms.get(line.target.kind, FIRST_CALLS), MAX_ARGUMENT_BYTES
        while line.waiting and len(chosen) < room and room_bytes > 0:
            asked = line.waiting[0]
            if isinstance(asked, Turn):
                break
            line.waiting.popleft()
            if line.alone:
                line.alone -= 1
            if asked.until_ms <= now_ms:
                self._tell(asked, unknown())
            elif not self._is_over(asked):
                chosen.append(asked)
                room_bytes -= len(asked.call.arguments)
        return chosen

    def _is_over(self, asked: Asked) -> bool:
        """It took effect before, or never will.  Whoever waits is told."""
        if asked.task:
            if not self._store.has_task(asked.task):
                self._tell(asked, Outcome())
                return True
            return False
        answer = self._store.answers.get(asked.answer_key)
        if answer is not None:
            self._tell(asked, told_again(answer[1], self._group.token(), gist(asked.target, asked.call)))
        elif not self._store.is_timely(asked.answer_key):
            self._tell(asked, too_old(self._store, self._group.wall_ms()))
        else:
            return False
        return True

    def _ran(self, batch: _Batch, done: CallsDone | None) -> None:
        if not self._is_current(batch):
            return
        if done is None:
            self.run_again(batch)
            return
        if done.problem is None and len(done.results) < len(batch.asked):
            self._requeue_rest(batch, len(done.results))
        self._adapt_room(batch.line.target.kind, len(batch.asked), done.took_s)
        size_bytes = later = 0
        for called in done.results:
            size_bytes += len(called.answer)
            if called.later:
                size_bytes += sum([len(each.body) for each in called.later])
                later += len(called.later)
        problem = None if done.problem is None else Outcome(problem=done.problem)
        if done.state is not None and len(done.state) > MAX_STATE_BYTES:
            problem = too_large(f"the object would have {len(done.state)} bytes: at most {MAX_STATE_BYTES} are allowed")
        elif size_bytes > MAX_COMMIT_BYTES - MAX_STATE_BYTES:
            problem = too_large("the answer, or what it asks for at a later time, is too large")
        elif later > MAX_LATER:
            problem = too_large(f"at most {MAX_LATER} things can be asked for at once")
        if problem is not None:
            if len(batch.asked) > 1:
                self._run_alone(batch)
            else:
                self._tell(batch.asked[0], problem)
                self._end(batch)
            return
        batch.results = done.results
        if done.state is not None:
            batch.changed = done
        command = _commit(batch, done.state)
        if command is None:
            self._group.barrier(partial(self._confirm, batch))
        elif not self._quota.refuses(command):
            self._submissions.submit(self._encode(command), batch, self._generation, rows=len(command.tasks))
        elif len(batch.asked) > 1:
            self._run_alone(batch)
        else:
            self._refuse(batch, over_quota())

    def _requeue_rest(self, batch: _Batch, executed: int) -> None:
        """Put the calls that the worker did not execute back at the front of the queue."""
        line = batch.line
        line.waiting.extendleft(reversed(batch.asked[executed:]))
        batch.asked = batch.asked[:executed]
        # If every call reads the revision, large batches would be sent again and again for one call each.
        kind = line.target.kind
        self._rooms[kind] = min(self._rooms.get(kind, FIRST_CALLS), max(2 * executed, FIRST_CALLS))

    def _run_alone(self, batch: _Batch) -> None:
        """One of the calls is to blame, and the others shall not fail with it."""
        batch.line.alone = len(batch.asked)
        self.run_again(batch)

    def _adapt_room(self, kind: str, calls: int, took_s: float) -> None:
        """So many calls have run together, and have taken so long."""
        if took_s > BATCH_S:
            self._rooms[kind] = max(int(calls * BATCH_S / took_s), 1)
        elif took_s < BATCH_S / 2 and calls == self._rooms.get(kind, FIRST_CALLS):
            self._rooms[kind] = min(2 * calls, MAX_CALLS)

    def _is_current(self, batch: _Batch) -> bool:
        return batch.line.batch is batch

    # --- ends --------------------------------------------------------------------------------

    def _confirm(self, batch: _Batch, passed: bool) -> None:
        """Nothing was changed by these calls.  What they said is true if nobody else has changed anything."""
        if not self._is_current(batch):
            return
        row = self._store.objects.get(batch.line.key)
        if not passed:
            self.run_again(batch, at_once=False)
        elif (0 if row is None else row[0]) != batch.revision or not all(map(self._is_new, batch.asked)):
            self.run_again(batch)
        else:
            self._answer(batch)

    def _is_new(self, asked: Asked) -> bool:
        """No earlier leader has carried it out."""
        key = asked.answer_key
        return bool(asked.task) or (self._store.answers.get(key) is None and self._store.is_timely(key))

    def applied(self, batch: _Batch, result: Result) -> None:
        """The store has taken the batch's commit, or has not."""
        if isinstance(result, NotTaken):
            assert result.why is not Why.UNREADABLE
            if self._is_current(batch):
                if result.why is Why.TOO_OLD:
                    batch.asked = [each for each in batch.asked if not self._is_too_old(each, result.key)]
                self.run_again(batch)
            return
        if batch.changed is not None:
            self._works.note_cached(batch.line.target, result, batch.changed)
        if self._is_current(batch):
            self._answer(batch)

    def _is_too_old(self, asked: Asked, key: bytes) -> bool:
        if asked.answer_key != key:
            return False
        self._tell(asked, too_old(self._store))
        return True

    def refused(self, batch: _Batch, why: Refused) -> None:
        if not self._is_current(batch):
            return
        if why is Refused.NO_LEADER:
            self.run_again(batch, at_once=False)
        else:
            self._refuse(batch, unavailable(why.value))

    def _refuse(self, batch: _Batch, refusal: Outcome) -> None:
        for asked in batch.asked:
            self._tell(asked, unknown() if asked.again else refusal)
        self._end(batch)

    def run_again(self, batch: _Batch, at_once: bool = True) -> None:
        """On the state that there is now, in the same order, before those that came later."""
        line = batch.line
        if not self._is_current(batch):
            return
        line.batch = None
        line.waiting.extendleft(reversed(batch.asked))
        if at_once:
            self._begin_soon(line)
        else:
            self._resting.append(line)

    def _answer(self, batch: _Batch) -> None:
        token = self._group.token()
        for asked, called in zip(batch.asked, batch.results, strict=True):
            if asked.again and asked not in batch.kept and not asked.task:
                # Asked for again since it ran.
                batch.line.waiting.append(asked)
            else:
                self._tell(asked, Outcome(called.answer, called.problem, token))
        self._end(batch)

    def _end(self, batch: _Batch) -> None:
        line = batch.line
        line.batch = None
        if line.waiting:
            self._begin_soon(line)
        else:
            del self._lines[line.target]

    def _tell(self, asked: Asked, outcome: Outcome) -> None:
        del self._by_request[asked.call.request]
        asked.told(outcome)


def _commit(batch: _Batch, state: bytes | None) -> Commit | None:
    """None where nothing has changed, and nothing is to be done later."""
    key = batch.line.key
    answers = []
    tasks: list[Task] = []
    done = []
    for asked, called in zip(batch.asked, batch.results, strict=True):
        if asked.task:
            if called.problem is None or not may_pass(called.problem):
                done.append(asked.task.decode())
        elif called.has_changed or called.later or asked.again:
            told = Told(called.answer, called.problem, gist(asked.target, asked.call))
            answers.append((asked.answer_key, msgspec.msgpack.encode(told)))
            batch.kept[asked] = None
        if called.later:
            tasks += [Task(later, key) for later in called.later]
    if state is None and not answers and not tasks and not done:
        return None
    writes = () if state is None else ((key, state),)
    return Commit(((key, batch.revision),), writes, tuple(answers), tuple(tasks), tuple(done))
