"""Calls that only read: this node runs them, on a state that is as fresh as the caller wants it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.objects.protocol.messages import Call, CallsDone, ObjectName
from quorate.services.api import Freshness, Group, Reading
from quorate.services.objects.execution.deadlines import Deadlines
from quorate.services.objects.execution.json_cache import Shown
from quorate.services.objects.execution.result import Outcome, unavailable
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.store.store import Store
from quorate.services.objects.store.table import Row
from quorate.services.objects.workers.client import Works

LOOK_AGAIN_S: Final = 0.05
"""A read for which nobody could vouch is tried again."""


class _Look:
    __slots__ = ("call", "freshness", "target", "tell")

    def __init__(
        self, target: ObjectName, call: Call, freshness: Freshness, tell: Callable[[Outcome | None], None]
    ) -> None:
        self.target = target
        self.call = call
        self.freshness = freshness
        self.tell = tell


class Looks:
    """Of one node."""

    def __init__(self, store: Store, group: Group, works: Works) -> None:
        self._store: Final = store
        self._group: Final = group
        self._works: Final = works
        self._looking: Final[Deadlines[_Look]] = Deadlines()
        self._shown: Final = Shown()

    def look(
        self,
        target: ObjectName,
        call: Call,
        freshness: Freshness,
        deadline_s: float,
        tell: Callable[[Outcome | None], None],
    ) -> None:
        """`tell` gets None where the call changes something, and so is for the leader."""
        look = _Look(target, call, freshness, tell)
        self._looking.add(look, self._group.now_ms() + int(deadline_s * 1000))
        self._read(look)

    def tick(self, now_ms: int) -> None:
        for look in self._looking.late(now_ms):
            self._tell(look, unavailable("nobody could tell what is current"))

    def _tell(self, look: _Look, outcome: Outcome | None) -> None:
        if self._looking.remove(look):
            look.tell(outcome)

    def _read(self, look: _Look) -> None:
        self._group.read(look.freshness, partial(self._run, look))

    def _run(self, look: _Look, reading: Reading | None) -> None:
        if look not in self._looking:
            return
        if reading is None:
            # Another leader may be elected before the deadline.
            asyncio.get_running_loop().call_later(LOOK_AGAIN_S, self._read, look)
            return
        target, call = look.target, look.call
        row = self._store.objects.get(object_key(target))
        if row is not None and not call.method and (answer := self._shown.get(target, row[0])) is not None:
            self._tell(look, Outcome(answer, None, reading.token, reading.level, reading.age_ms, row[0]))
            return
        self._call(look, row, reading)

    def _call(self, look: _Look, row: Row | None, reading: Reading) -> None:
        self._works.call(look.target, row, (look.call,), partial(self._ran, look, row, reading))

    def _ran(self, look: _Look, row: Row | None, reading: Reading, done: CallsDone | None) -> None:
        if done is None:
            if look in self._looking:
                self._call(look, row, reading)
        elif done.problem is not None:
            self._tell(look, Outcome(problem=done.problem))
        elif done.results[0].has_changed or done.results[0].later:
            self._tell(look, None)
        else:
            called = done.results[0]
            revision = 0 if row is None or look.call.method else row[0]
            if revision and called.problem is None:
                self._shown.put(look.target, revision, called.answer)
            self._tell(
                look, Outcome(called.answer, called.problem, reading.token, reading.level, reading.age_ms, revision)
            )
