"""Transactions, on the node that was asked.

The function runs on what this node has applied, which may be a little old.  What it read is noted with its revision.
Nothing is locked.  All it would write is one commit, which the store takes only where every revision still holds.  Else
the function runs again: at the leader, where transactions that fight over an object take turns (`lines.Turn`).

A function never sees states of two moments.  If something that it has read changes before it reads on, it begins anew.

What changes nothing, refusals too, is true if a read barrier passes and every revision holds then.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from quorate.consensus.api.replica import Leadership
from quorate.objects.model.deferred_calls import MAX_LATER
from quorate.objects.protocol.messages import Call, CallsDone, ObjectName, Problem, Read, Run, RunDone, Sent, State
from quorate.services.api import Group, Refused
from quorate.services.objects.execution.call_queues import Lines, Turn
from quorate.services.objects.execution.leader_forwarder import Asker
from quorate.services.objects.execution.prefetch import Foresight
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.execution.result import (
    Outcome,
    conflict,
    may_pass,
    outcome_of,
    over_quota,
    told_again,
    too_large,
    too_old,
    unavailable,
    unknown,
)
from quorate.services.objects.execution.speculative_state import Ahead, Seen
from quorate.services.objects.execution.write_throttle import Submissions
from quorate.services.objects.store.commands import (
    Commit,
    Task,
    Told,
    answer_key,
    commit_id,
    gist,
    object_key,
    object_of,
)
from quorate.services.objects.store.store import MAX_COMMIT_BYTES, MAX_STATE_BYTES, NotTaken, Result, Store, Why
from quorate.services.objects.workers.client import Works

MAX_OBJECTS: Final = 1_000
"""That a transaction reads, and that it writes: applying a commit takes a bounded time."""
MAX_READ_BYTES: Final = 64 << 20
"""Of their states: they are copied to the worker."""
MAX_KNOWN_BYTES: Final = 1 << 20
"""Of the states that a transaction is given at once, because it will probably read them."""
FIRST_PAUSE_S: Final = 0.001
LONGEST_PAUSE_S: Final = 0.25
HOT_MS: Final = 1_000
"""After a transaction was passed on to the leader, others of its name go there at once for so long."""
_NEVER_RAN: Final = "again"
"""The worker's code for what was not carried out, by no fault of its own."""


class _Attempt:
    """One run of the function."""

    def __init__(
        self,
        ahead: Ahead,
        works: Works,
        trip: _Trip,
        guess: Sequence[ObjectName],
        is_taken: Callable[[ObjectName], bool] | None,
    ) -> None:
        """`guess`: what it will probably read.

        `is_taken`: whether it is another transaction's turn to use an object.  None: it is this one's.
        """
        self.reads: dict[bytes, Seen] = {}
        """By the object's key."""
        self.asked: list[ObjectName] = []
        """For what was not guessed."""
        self.changed = b""
        """An object that changed while the function ran."""
        self.done: asyncio.Future[RunDone | None] = asyncio.get_running_loop().create_future()
        """None: it did not come to an end."""
        self._ahead = ahead
        self._works = works
        self._is_taken = is_taken
        self._seen_version = ahead.version()
        """The last one at which all that was read was known to hold."""
        self.read_bytes = 0
        self.work = works.begin(self.heard)
        known: list[State] = []
        for target in guess:
            if self.read_bytes > MAX_KNOWN_BYTES:
                break
            known.append(self._state_of(target))
        if not any(self._has_to_wait(state.target) for state in known):
            works.send(Run(self.work, trip.transaction, trip.arguments, trip.request, tuple(known)))

    def _has_to_wait(self, target: ObjectName) -> bool:
        """Others use the object.  So this run is over."""
        if self._is_taken is None or not self._is_taken(target):
            return False
        self.changed = object_key(target)
        self.done.set_result(None)
        return True

    def _state_of(self, target: ObjectName) -> State:
        key = object_key(target)
        seen, state = self._ahead.look(key)
        self.reads[key] = seen
        self.read_bytes += len(state or b"")
        return State(self.work, target, seen if isinstance(seen, int) else None, state)

    def heard(self, message: CallsDone | Read | RunDone | Sent | None) -> None:
        if self.done.done():
            return
        if isinstance(message, Read):
            if not self.holds() or self.reads_too_much():
                self.done.set_result(None)
                return
            self.asked.append(message.target)
            state = self._state_of(message.target)
            if not self._has_to_wait(message.target):
                self._works.send(state)
        else:
            assert message is None or isinstance(message, RunDone), message
            self.done.set_result(message)

    def reads_too_much(self) -> bool:
        return len(self.reads) > MAX_OBJECTS or self.read_bytes > MAX_READ_BYTES

    def holds(self, *, applied: bool = False) -> bool:
        """All that was read is as it was."""
        version = self._ahead.version()
        if applied or version != self._seen_version:
            outdated = self._ahead.outdated(self.reads, applied=applied)
            if outdated is not None:
                self.changed = outdated
                return False
            self._seen_version = version
        return True


class _Submitted:
    """Waits for a commit (`submissions.Waiter`)."""

    def __init__(self) -> None:
        self.outcome: asyncio.Future[Result | Refused | None] = asyncio.get_running_loop().create_future()
        """None: that is not known."""

    def applied(self, result: Result) -> None:
        self._set(result)

    def refused(self, why: Refused) -> None:
        self._set(why)

    def lost(self) -> None:
        self._set(None)

    def _set(self, outcome: Result | Refused | None) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)


class _Trip:
    """A transaction, from the request to the answer."""

    __slots__ = (
        *("answer_key", "arguments", "burns", "fought", "in_doubt", "needs_revision", "read", "request", "task"),
        "transaction",
    )

    def __init__(self, transaction: str, arguments: bytes, request: str, again: bool, task: bytes) -> None:
        self.transaction = transaction
        self.arguments = arguments
        self.request = request
        self.answer_key = b"" if task else answer_key(request)
        self.task = task
        self.burns = again
        """An earlier commit of this request may still be under way.  So an answer that changes nothing is committed as
        well: then the earlier one cannot take effect any more."""
        self.fought = b""
        """The object that was changed by others last."""
        self.read: list[ObjectName] = []
        """What it read last."""
        self.in_doubt = again
        """It may have taken effect, or may yet."""
        self.needs_revision = False
        """The function reads `Object.revision`, so it cannot run on states whose commits are still in flight."""

    def gist(self) -> int:
        return gist(ObjectName("", self.transaction), Call("", self.arguments))


class Runs:
    """Of one node."""

    def __init__(
        self,
        store: Store,
        group: Group,
        submissions: Submissions,
        works: Works,
        ahead: Ahead,
        lines: Lines,
        asker: Asker,
        quota: Quota,
    ) -> None:
        self._store: Final = store
        self._group: Final = group
        self._submissions: Final = submissions
        self._works: Final = works
        self._ahead: Final = ahead
        self._lines: Final = lines
        self._asker: Final = asker
        self._quota: Final = quota
        self._foresight: Final = Foresight()
        self._fought_ms: dict[str, int] = {}
        """When a transaction of this name was last passed on to the leader."""
        self._has_leader: Final = asyncio.Event()
        self.repeated = 0

    async def run(
        self,
        transaction: str,
        arguments: bytes,
        request: str,
        *,
        again: bool,
        deadline_s: float,
        task: bytes = b"",
        stays: bool = False,
    ) -> Outcome:
        """`again`: this request may have been made before.  `stays`: it was passed on already.

        Raises ValueError where the request's id is none.
        """
        trip = _Trip(transaction, arguments, request, again, task)
        # A forwarded request does not name its task, so it would neither complete the task nor notice a cancellation.
        stays = stays or bool(task)
        until_s = asyncio.get_running_loop().time() + deadline_s
        try:
            async with asyncio.timeout_at(until_s):
                now_ms = self._group.now_ms()
                if stays or now_ms - self._fought_ms.get(transaction, -HOT_MS) >= HOT_MS:
                    outcome = await self._repeat(trip, stays)
                    if outcome is not None:
                        return unknown() if trip.in_doubt and not again and _is_too_old(outcome) else outcome
                    self._fought_ms[transaction] = now_ms
                call = Call("", arguments, request)
                left_s = until_s - asyncio.get_running_loop().time()
                was_in_doubt, trip.in_doubt = trip.in_doubt, True
                target, ask = ObjectName("", transaction), self._asker.ask
                outcome = await outcome_of(lambda tell: ask(target, call, left_s, tell, again=trip.burns))
                was_refused = outcome.problem is not None and outcome.problem.code == "unavailable"
                return unknown() if was_in_doubt and (was_refused or _is_too_old(outcome)) else outcome
        except TimeoutError:
            if trip.in_doubt:
                return unknown()
            if trip.fought:
                return conflict(trip.fought)
            return unavailable("nobody leads" if self._group.leadership.leader is None else "the deadline came first")

    async def _repeat(self, trip: _Trip, stays: bool) -> Outcome | None:
        """Run it until it is done.  None: others got in its way, and the leader is another node."""
        pause_s = FIRST_PAUSE_S
        while True:
            turn = self._lines.take_turn(trip.read) if trip.fought and self._lines.leads() else None
            try:
                if turn is not None:
                    await turn.ready
                    # While this transaction has the turn, others cannot add to the commits that it waits for.
                    while trip.needs_revision and any(self._ahead.has(object_key(each)) for each in trip.read):
                        await self._ahead.next_settled()
                outcome = await self._attempt(trip, turn)
            finally:
                if turn is not None:
                    turn.end()
            if outcome is not None:
                return outcome
            self.repeated += 1
            if trip.fought and not self._lines.leads() and not stays:
                return None
            if not trip.fought or not self._lines.leads():
                await asyncio.sleep(self._group.random.randrange(0, int(pause_s * 1e6)) / 1e6)
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def delete(self, target: ObjectName, request: str, *, again: bool, deadline_s: float) -> Outcome:
        """The shortest transaction, for which no user code is needed.  Raises ValueError where `request` is no id."""
        key, told_key, in_doubt, why = object_key(target), answer_key(request), False, "nobody leads"
        about = gist(target, Call("", b""))
        try:
            async with asyncio.timeout(deadline_s):
                while True:
                    answer = self._store.answers.get(told_key)
                    if answer is not None:
                        return told_again(answer[1], self._group.token(), about)
                    if not self._store.is_timely(told_key):
                        return unknown() if in_doubt else too_old(self._store, self._group.wall_ms())
                    revision, _ = self._store.objects.get(key) or (0, None)
                    told = b"true" if revision else b"false"
                    command = Commit(
                        ((key, revision),),
                        ((key, None),),
                        ((told_key, msgspec.msgpack.encode(Told(told, None, about))),),
                        deleted=(key,),
                    )
                    await self._leader()
                    submitted = _Submitted()
                    was_in_doubt, in_doubt = in_doubt, True
                    self._group.submit([msgspec.msgpack.encode(command)], [submitted])
                    result = await submitted.outcome
                    if isinstance(result, int):
                        return Outcome(told, token=self._group.token())
                    in_doubt = was_in_doubt or result is None
                    if isinstance(result, NotTaken) and result.why is Why.TOO_OLD:
                        return unknown() if in_doubt else too_old(self._store)
                    if isinstance(result, Refused):
                        why = result.value
                        await asyncio.sleep(LONGEST_PAUSE_S)
        except TimeoutError:
            return unknown() if in_doubt or again else unavailable(why)

    async def _leader(self) -> None:
        """Wait for one.  What is submitted before that may be carried out when its caller has given up."""
        while self._group.leadership.leader is None:
            self._has_leader.clear()
            await self._has_leader.wait()

    def leadership_changed(self, leadership: Leadership) -> None:
        if leadership.leader is not None:
            self._has_leader.set()

    async def _attempt(self, trip: _Trip, turn: Turn | None) -> Outcome | None:
        """None: once more."""
        if (over := self._over(trip)) is not None:
            return over
        if turn is None:
            guess, is_taken = self._foresight.guess(trip.transaction, trip.arguments), self._lines.is_taken
            attempt = _Attempt(self._ahead, self._works, trip, guess, is_taken)
        else:
            attempt = _Attempt(self._ahead, self._works, trip, trip.read, None)
        try:
            done = await attempt.done
        finally:
            self._works.give_up(attempt.work)
            trip.read = [
                object_of(key) for key, revision in attempt.reads.items() if revision or key == attempt.changed
            ]
        if attempt.reads_too_much():
            return too_large(f"a transaction reads at most {MAX_OBJECTS} objects, and {MAX_READ_BYTES >> 20} MiB")
        if done is None or (done.problem is not None and done.problem.code == _NEVER_RAN):
            trip.fought = attempt.changed or trip.fought
            return None
        if done.needs_revision:
            trip.needs_revision = True
            trip.fought = next(key for key, seen in attempt.reads.items() if isinstance(seen, bytes))
            return None
        for target in done.unread:
            attempt.reads.pop(object_key(target), None)
        if done.problem is None and (attempt.asked or done.unread):
            self._foresight.learn(trip.transaction, trip.arguments, attempt.asked, done.unread)
        if done.problem is None and (problem := _too_large(done)) is not None:
            return problem
        if done.problem is None and (done.writes or done.later):
            return await self._commit(trip, attempt, done, turn)
        if (done.problem is None or not may_pass(done.problem)) if trip.task else trip.burns:
            return await self._commit(trip, attempt, RunDone(done.work, done.answer, done.problem), turn)
        return await self._confirm(trip, attempt, done.answer, done.problem)

    def _over(self, trip: _Trip) -> Outcome | None:
        """What is known of the request without running it."""
        token = self._group.token()
        if trip.task:
            return None if self._store.has_task(trip.task) else Outcome(token=token)
        answer = self._store.answers.get(trip.answer_key)
        if answer is not None:
            return told_again(answer[1], token, trip.gist())
        return None if self._store.is_timely(trip.answer_key) else too_old(self._store, self._group.wall_ms())

    async def _confirm(self, trip: _Trip, attempt: _Attempt, answer: bytes, problem: Problem | None) -> Outcome | None:
        passed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._group.barrier(lambda done: None if passed.done() else passed.set_result(done))
        if not await passed:
            return None
        if (over := self._over(trip)) is not None:
            return over
        if not attempt.holds(applied=True):
            trip.fought = attempt.changed
            return None
        return Outcome(answer, problem, self._group.token())

    async def _commit(self, trip: _Trip, attempt: _Attempt, done: RunDone, turn: Turn | None) -> Outcome | None:
        await self._leader()
        if not attempt.holds():
            trip.fought = attempt.changed
            return None
        told = msgspec.msgpack.encode(
            Told(done.answer, done.problem, trip.gist(), self._group.random.randrange(0, 1 << 32))
        )
        command = Commit(
            tuple(attempt.reads.items()),
            tuple((object_key(write.target), write.state) for write in done.writes),
            () if trip.task else ((trip.answer_key, told),),
            tuple(Task(later, object_key(later.origin) if later.origin else b"") for later in done.later),
            (trip.task.decode(),) if trip.task else (),
            tuple(object_key(write.target) for write in done.writes if write.was_deleted),
        )
        if self._quota.refuses(command):
            return unknown() if trip.in_doubt else over_quota()
        submitted = _Submitted()
        was_in_doubt, trip.in_doubt = trip.in_doubt, True
        follows = any(isinstance(seen, bytes) for seen in attempt.reads.values())
        rows = len(command.writes) + len(command.tasks)
        self._submissions.submit(msgspec.msgpack.encode(command), submitted, rows=rows, follows=follows)
        if trip.task or not self._lines.leads():
            result = await submitted.outcome
        else:
            # The next one need not wait.
            commit = commit_id(trip.answer_key, told)
            self._ahead.submitted(commit, command.writes)
            if turn is not None:
                turn.end()
            try:
                result = await submitted.outcome
            finally:
                self._lines.settled(self._ahead.settled(commit, command.writes))
        if result is None:
            trip.burns = True
            return None
        trip.in_doubt = was_in_doubt
        if isinstance(result, Refused):
            if result is Refused.NO_LEADER:
                return None
            return unknown() if trip.in_doubt else unavailable(result.value)
        if isinstance(result, NotTaken):
            if result.why is Why.CHANGED:
                trip.fought = result.key
            return too_old(self._store) if result.why is Why.TOO_OLD else None
        return Outcome(done.answer, done.problem, self._group.token())


def _is_too_old(outcome: Outcome) -> bool:
    return outcome.problem is not None and outcome.problem.code == "too_old"


def _too_large(done: RunDone) -> Outcome | None:
    sizes = [len(write.state or b"") for write in done.writes]
    if len(sizes) > MAX_OBJECTS:
        return too_large(f"a transaction writes at most {MAX_OBJECTS} objects")
    if len(done.later) > MAX_LATER:
        return too_large(f"a transaction asks for at most {MAX_LATER} things at a later time")
    if max(sizes, default=0) > MAX_STATE_BYTES:
        return too_large(f"an object would have {max(sizes)} bytes: at most {MAX_STATE_BYTES} are allowed")
    total = sum(sizes) + len(done.answer) + sum(len(later.body) for later in done.later)
    if total > MAX_COMMIT_BYTES:
        return too_large(f"the transaction would write {total} bytes: at most {MAX_COMMIT_BYTES} are allowed")
    return None
