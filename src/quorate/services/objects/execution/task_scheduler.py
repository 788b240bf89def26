"""What objects asked for at a time to come: the leader sees to it.

A call takes effect once: the commit that holds its effect also takes the task away.  An HTTP request to the outside is
made at least once.  It carries the task's id as `Idempotency-Key`, by which the receiver knows a repetition.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import unquote

import msgspec

from quorate.objects.protocol.messages import Call, CallsDone, ObjectName, Read, RunDone, Send, Sent
from quorate.services.api import Group, Refused
from quorate.services.objects.execution.call_queues import Asked, Lines
from quorate.services.objects.execution.result import OVER_QUOTA, Outcome, may_pass
from quorate.services.objects.store.commands import SWEEP_FORMAT, Commit, EnableOutbound, Postpone, Task, object_key
from quorate.services.objects.store.store import Result, Store
from quorate.services.objects.store.task_index import OUTSIDE, QUEUES
from quorate.services.objects.workers.client import Works

_log = logging.getLogger(__name__)

MAX_CALLS: Final = 64
"""Calls and transactions that are under way.  So few others wait behind them, however many are due."""
MAX_OUTSIDE: Final = 6
"""Requests to the world outside that are under way for each queue of them."""
PATIENCE_MS: Final = 60_000
"""For a call; then it is looked at anew."""
FIRST_DELAY_MS: Final = 1_000
LONGEST_DELAY_MS: Final = 3_600_000
MAX_ATTEMPTS: Final = 36
"""With these delays, about a day."""
_REFUSED: Final = range(300, 500)
_LATER: Final = frozenset({408, 425, 429})
"""Of those, the ones that may be taken another time."""


class _Ending:
    """Waits for a command about tasks (`submissions.Waiter`)."""

    def __init__(self, done: Callable[[], None]) -> None:
        self._done = done
        self.was_applied = False

    def applied(self, result: Result) -> None:
        self.was_applied = True
        self._done()

    def refused(self, why: Refused) -> None:
        self._done()

    def lost(self) -> None:
        self._done()


class Tasks:
    """Of one node, while it leads."""

    def __init__(
        self,
        store: Store,
        group: Group,
        works: Works,
        lines: Lines,
        run: Callable[[str, bytes, bytes, Callable[[Outcome], None]], None],
    ) -> None:
        """`run` carries out a transaction: its name, the arguments, the task, and who is told."""
        self._store: Final = store
        self._group: Final = group
        self._works: Final = works
        self._lines: Final = lines
        self._run: Final = run
        self._in_hand: dict[bytes, int] = {}
        """Task -> its queue."""
        self._is_full = False
        """More may be due than are under way: they need not wait for the next tick."""

    def lead(self) -> None:
        """Another leadership: what was begun in the former one is for the new leader."""
        self._in_hand = {}

    def tick(self) -> None:
        if not self._lines.leads():
            return
        now_ms, under_way = self._group.wall_ms(), Counter(self._in_hand.values())
        # Queue 0 holds the calls; the others hold outbound requests.
        for queue in range(1 if self._store.outbound_paused else QUEUES):
            most = MAX_OUTSIDE if queue else MAX_CALLS
            room = most - under_way[queue]
            if room > 0:
                due = self._store.due(now_ms, most, queue)
                if not queue:
                    self._is_full = len(due) == most
                for key in [key for key in due if key not in self._in_hand][:room]:
                    task = self._store.task(key)
                    if task is not None:
                        self._in_hand[key] = queue
                        self._begin(key, task)

    async def enable_outbound(self) -> bool:
        """See `services.interface.OutboundSender`."""
        if self._group.format() < SWEEP_FORMAT:
            return True  # only a restore pauses requests, and it also raises the format
        loop = asyncio.get_running_loop()
        ended: asyncio.Future[None] = loop.create_future()
        ending = _Ending(lambda: None if ended.done() else ended.set_result(None))
        self._group.submit([msgspec.msgpack.encode(EnableOutbound())], [ending])
        await ended
        return ending.was_applied

    def _begin(self, key: bytes, task: Task) -> None:
        later, name = task.later, key.decode()
        if later.url.startswith(OUTSIDE):
            work = self._works.begin(partial(self._sent, key, task))
            headers = (*later.headers, ("Idempotency-Key", name))
            self._works.send(Send(work, later.url, later.body, headers))
            return
        told = partial(self._told, key, task)
        match [unquote(part) for part in later.url.split("/")]:
            case ["", kind, of, method]:
                target = ObjectName(kind, of)
                call = Call(method, later.body, name, task_name=later.name if task.origin == object_key(target) else "")
                until_ms = self._group.now_ms() + PATIENCE_MS
                self._lines.take(Asked(target, call, b"", until_ms, key, told, key))
            case ["", transaction]:
                self._run(transaction, later.body, key, told)
            case _:
                self._give_up(key, task, "it is no path of a method or transaction")

    def _told(self, key: bytes, task: Task, outcome: Outcome) -> None:
        """Where it was carried out, or refused for good, the task is gone already."""
        problem = outcome.problem
        if problem is not None and self._store.has_task(key):
            if problem.name == OVER_QUOTA:
                # It is not the task's fault, so it is never given up.  But it must not stay in front of the others.
                self._try_later(key, task, problem.message)
                return
            if may_pass(problem):
                self._postpone(key, task, f"{problem.name}: {problem.message}")
                return
        elif problem is not None:
            _log.warning("%s, asked for before, was refused: %s: %s", task.later.url, problem.name, problem.message)
        self._in_hand.pop(key, None)
        if problem is None and self._is_full:
            self._is_full = False
            asyncio.get_running_loop().call_soon(self.tick)

    def _sent(self, key: bytes, task: Task, answer: CallsDone | Read | RunDone | Sent | None) -> None:
        status = answer.status if isinstance(answer, Sent) else 0
        if answer is None:
            self._in_hand.pop(key, None)
        elif 200 <= status < 300:
            self._submit(key, Commit((), done=(key.decode(),)))
        elif status in _REFUSED and status not in _LATER:
            self._give_up(key, task, f"it was answered {status}")
        else:
            self._postpone(key, task, f"it was answered {status}" if status else "there was no answer")

    def _postpone(self, key: bytes, task: Task, why: str) -> None:
        if task.attempts >= MAX_ATTEMPTS:
            self._give_up(key, task, why)
        else:
            self._try_later(key, task, why)

    def _try_later(self, key: bytes, task: Task, why: str) -> None:
        delay_ms = min(FIRST_DELAY_MS << task.attempts, LONGEST_DELAY_MS)
        _log.info("%s, asked for before, is tried again in %d s: %s", task.later.url, delay_ms // 1000, why)
        self._submit(key, Postpone(key.decode(), self._group.wall_ms() + delay_ms))

    def _give_up(self, key: bytes, task: Task, why: str) -> None:
        _log.error("%s, asked for before, is given up: %s", task.later.url, why)
        self._submit(key, Commit((), done=(key.decode(),)))

    def _submit(self, key: bytes, command: Commit | Postpone) -> None:
        ending = _Ending(lambda: self._let_go(key))
        self._group.submit([msgspec.msgpack.encode(command)], [ending])

    def _let_go(self, key: bytes) -> None:
        self._in_hand.pop(key, None)
