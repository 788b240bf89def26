"""What a node has asked its worker for, and to whom the answers go."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from msgspec.structs import replace

from quorate.objects.protocol.messages import (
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
    without_shared_positions,
)
from quorate.objects.protocol.worker_api import Worker
from quorate.services.objects.store.table import Row

Heard: TypeAlias = Callable[[CallsDone | Read | RunDone | Sent | None], None]
"""None: the worker was started again, and what it was asked for is lost."""

MAX_CACHED: Final = 10_000


class Works:
    """Of one node."""

    def __init__(self, worker: Worker, format: Callable[[], int]) -> None:
        """`format` returns the cluster's format (`Group.format`), in which the worker's states are passed on."""
        self._format: Final = format
        self.catalogue: Catalogue | None = None
        """None until the worker has loaded the code.  What it is asked for before that waits."""
        self.loaded: Final = asyncio.Event()
        self._worker: Final = worker
        self._number = 0
        self._heard: dict[int, Heard] = {}
        self._cached: dict[ObjectName, tuple[int, int, int]] = {}
        """For each object: the last work sent for it, then the revision and cache tag of the state that this work left
        in the worker's cache.  The revision is 0 until that state is known to be the stored one."""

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
            told(message if self._format() >= 4 else _in_format_3(message))

    # --- calls, with a state that the worker may have already ----------------------------------

    def call(
        self, target: ObjectName, row: Row | None, calls: tuple[Call, ...], done: Callable[[CallsDone | None], None]
    ) -> None:
        """Run calls on the state in `row`.  `done` gets the result, or None if the worker was restarted."""
        work = self.begin(partial(self._called, target, row, calls, done))
        revision, state = (0, None) if row is None else row
        cache_tag = 0
        cached = self._cached.pop(target, None)
        if cached is None:
            if len(self._cached) >= MAX_CACHED:
                del self._cached[next(iter(self._cached))]
        elif revision and cached[1] == revision:
            state, cache_tag = None, cached[2]
        self._cached[target] = (work, 0, 0)
        self.send(Calls(work, target, revision, state, calls, cache_tag))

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
            self._cached.pop(target, None)
            self.call(target, row, calls, done)
            return
        if answer.state is None and row is not None:
            self.note_cached(target, row[0], answer)
        done(answer)

    def note_cached(self, target: ObjectName, revision: int, done: CallsDone) -> None:
        """Record that the state which this execution left in the worker's cache is the stored state at `revision`."""
        cached = self._cached.get(target)
        # Later work for the same object replaces that state, so offering its tag would only cost a round trip.
        if done.cache_tag and cached is not None and cached[0] == done.work:
            self._cached[target] = (done.work, revision, done.cache_tag)


def _in_format_3(message: CallsDone | Read | RunDone | Sent) -> CallsDone | Read | RunDone | Sent:
    """Return the message with states that the workers of the previous release can read."""
    if isinstance(message, CallsDone) and message.state:
        return replace(message, state=without_shared_positions(message.state))
    if isinstance(message, RunDone):
        writes = [replace(each, state=each.state and without_shared_positions(each.state)) for each in message.writes]
        return replace(message, writes=tuple(writes))
    return message
