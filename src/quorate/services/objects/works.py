"""What a node has asked its worker for, and to whom the answers go."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from quorate.objects.interface import Worker
from quorate.objects.messages import (
    Call,
    Calls,
    CallsDone,
    Catalogue,
    FromWorker,
    ObjectName,
    Read,
    RunDone,
    Sent,
    Stop,
    ToWorker,
)
from quorate.services.objects.table import Row

Heard: TypeAlias = Callable[[CallsDone | Read | RunDone | Sent | None], None]
"""None: the worker was started again, and what it was asked for is lost."""

MAX_CACHED: Final = 10_000


class Works:
    """Of one node."""

    def __init__(self, worker: Worker) -> None:
        self.catalogue: Catalogue | None = None
        """None until the worker has loaded the code.  What it is asked for before that waits."""
        self.loaded: Final = asyncio.Event()
        self._worker: Final = worker
        self._number = 0
        self._heard: dict[int, Heard] = {}
        self._cached: dict[ObjectName, tuple[int, int]] = {}
        """For each object that a worker probably has in its cache: the revision, and the cache tag of that state."""

    async def start(self) -> None:
        await self._worker.start(self.heard)

    async def stop(self) -> None:
        await self._worker.stop()

    def count(self) -> int:
        """How much is under way."""
        return len(self._heard)

    def begin(self, heard: Heard) -> int:
        """A number for new work, whose answers go to `heard`.  After the last one it is forgotten."""
        self._number += 1
        self._heard[self._number] = heard
        return self._number

    def send(self, message: ToWorker) -> None:
        if self.catalogue is not None:
            self._worker.send(message)

    def give_up(self, work: int) -> None:
        """Nobody waits for it any more, if it still goes on."""
        if self._heard.pop(work, None) is not None:
            self.send(Stop(work))

    def heard(self, message: FromWorker) -> None:
        if isinstance(message, Catalogue):
            self.catalogue = message
            self.loaded.set()
            self._cached.clear()
            lost, self._heard = self._heard, {}
            for heard in lost.values():
                heard(None)
            return
        told = self._heard.get(message.work)
        if told is not None:
            if not isinstance(message, Read):
                del self._heard[message.work]
            told(message)

    # --- calls, with a state that the worker may have already ----------------------------------

    def call(
        self, target: ObjectName, row: Row | None, calls: tuple[Call, ...], done: Callable[[CallsDone | None], None]
    ) -> None:
        """Run calls on the state in `row`.  `done` gets the result, or None if the worker was restarted."""
        cached = self._cached.pop(target, None)
        if row is not None and cached is not None and cached[0] == row[0]:
            work = self.begin(partial(self._called, target, row, calls, done))
            self.send(Calls(work, target, row[0], None, calls, cached[1]))
        else:
            self._call_with_state(target, row, calls, done)

    def _call_with_state(
        self, target: ObjectName, row: Row | None, calls: tuple[Call, ...], done: Callable[[CallsDone | None], None]
    ) -> None:
        revision, state = (0, None) if row is None else row
        self.send(Calls(self.begin(partial(self._called, target, row, calls, done)), target, revision, state, calls))

    def _called(
        self,
        target: ObjectName,
        row: Row | None,
        calls: tuple[Call, ...],
        done: Callable[[CallsDone | None], None],
        answer: CallsDone | Read | RunDone | Sent | None,
    ) -> None:
        if answer is None:
            done(None)
            return
        assert isinstance(answer, CallsDone), answer
        if answer.needs_state:
            self._call_with_state(target, row, calls, done)
            return
        if answer.state is None and row is not None:
            self.note_cached(target, row[0], answer.cache_tag)
        done(answer)

    def note_cached(self, target: ObjectName, revision: int, cache_tag: int) -> None:
        """Record that the state with this `CallsDone.cache_tag` is the object's stored state at `revision`."""
        if not cache_tag:
            return
        if len(self._cached) >= MAX_CACHED and target not in self._cached:
            del self._cached[next(iter(self._cached))]
        self._cached[target] = (revision, cache_tag)
