"""User code in two processes, so that nobody waits for a method of others that takes long.

A method cannot be interrupted, and whatever was sent to its process behind it waits.  So if the process is at one
method for long, the two change places: all else goes to the other one.  From then on, for a minute, calls of that
method go to the slow process at once.

Each process gets little at a time (`ration`).

Work that moves to the other process may be executed by both, and only one result is used.  This module does not track
which process has cached which state: a process checks that itself, by `Calls.cache_tag`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.objects.protocol.messages import (
    Calls,
    CallsDone,
    Catalogue,
    FromWorker,
    Read,
    Send,
    State,
    Stop,
    ToWorker,
)
from quorate.services.objects.workers.fair_queue import Name, Ration, Work, name_of
from quorate.services.objects.workers.supervisor import Spawn, WorkerOptions, WorkerProcess, spawn_subprocess

REMEMBERED_S: Final = 60.0
ANEW_S: Final = 0.15
"""If both processes are at something for long, the quick one is started anew after this time."""


class _Side:
    """One of the processes."""

    def __init__(self, options: WorkerOptions, is_long: Callable[[_Side, int, int, float], None], spawn: Spawn) -> None:
        self.process: Final = WorkerProcess(options, partial(is_long, self), spawn)
        self.works: dict[int, Work] = {}
        """What it is for, and has not answered: given to it, or still in the ration."""
        self.ration: Final = Ration()
        self.is_there = False
        """Its code was loaded, once at least."""
        self.long_work = 0
        """What it was found to be at for long, last."""

    def lose(self) -> list[Work]:
        """All of its works."""
        self.ration.forget()
        lost, self.works = self.works, {}
        return [*lost.values()]


class WorkerPair:
    """`quorate.objects.protocol.worker_api.Worker`."""

    def __init__(self, options: WorkerOptions, spawn: Spawn = spawn_subprocess) -> None:
        self._quick = _Side(options, self._is_long, spawn)
        self._slow = _Side(options, self._is_long, spawn)
        self._heard: Callable[[FromWorker], None] = lambda message: None
        self._catalogue: Catalogue | None = None
        self._slow_until_s: dict[Name, float] = {}

    async def start(self, heard: Callable[[FromWorker], None]) -> None:
        self._heard = heard
        self._quick.process.begin(partial(self._take, self._quick))

    async def stop(self) -> None:
        for side in (self._quick, self._slow):
            await side.process.stop()

    # --- the node's side ---------------------------------------------------------------------

    def send(self, message: ToWorker) -> None:
        if isinstance(message, State) or isinstance(message, Stop):  # noqa: SIM101, a union is made each time
            for side in (self._quick, self._slow):
                if message.work in side.works:
                    if isinstance(message, Stop):
                        del side.works[message.work]
                        side.ration.answered(message.work)
                    side.process.send(message)
                    self._feed(side)
            return
        self._give(message)

    def _give(self, work: Work) -> None:
        """To the process that it is for, once that one has little to do."""
        side = self._quick
        if self._slow_until_s and self._slow.is_there and self._is_slow(work):
            side = self._slow
        side.works[work.work] = work
        if side.ration.add(work):
            self._pass(side, work)

    def _feed(self, side: _Side) -> None:
        while (work := side.ration.next()) is not None:
            self._pass(side, work)

    def _pass(self, side: _Side, work: Work) -> None:
        if work.work not in side.works:
            side.ration.answered(work.work)  # nobody waits for it any more
        else:
            side.process.send(work)

    def _is_slow(self, work: Work) -> bool:
        now_s = asyncio.get_running_loop().time()
        calls = range(len(work.calls) if isinstance(work, Calls) else 1)
        return any(self._slow_until_s.get(name_of(work, call), 0.0) > now_s for call in calls)

    # --- the processes' side -----------------------------------------------------------------

    def _take(self, side: _Side, message: FromWorker) -> None:
        if isinstance(message, Catalogue):
            self._loaded(side, message)
        elif message.work in side.works:  # else the other one has it by now, or nobody waits
            if not isinstance(message, Read):
                del side.works[message.work]
                if isinstance(message, CallsDone):
                    side.ration.answered(message.work, message.took_s, len(message.state or b""))
                else:
                    side.ration.answered(message.work)
            self._heard(message)
            self._feed(side)

    def _loaded(self, side: _Side, catalogue: Catalogue) -> None:
        """It was started, perhaps again: whatever it was at is lost."""
        side.is_there = True
        lost = side.lose()
        if self._catalogue is None or catalogue.digest != self._catalogue.digest:
            if self._catalogue is None:
                self._slow.process.begin(partial(self._take, self._slow))
            self._catalogue = catalogue
            self._quick.lose()
            self._slow.lose()
            self._heard(catalogue)  # and all is sent again
            return
        for work in lost:
            self._give(work)

    def _is_long(self, side: _Side, work: int, call: int, ran_s: float) -> None:
        held = side.works.get(work)
        if held is not None:
            self._slow_until_s[name_of(held, call)] = asyncio.get_running_loop().time() + REMEMBERED_S
        side.long_work = work
        if side is self._quick and self._slow.is_there:
            if not self._slow.works and not self._slow.process.is_stuck:
                self._change_places()
            elif ran_s >= ANEW_S:
                side.process.start_anew()

    def _change_places(self) -> None:
        """The quick process is stuck, and the other one has nothing to do."""
        stuck = self._quick
        self._quick, self._slow = self._slow, stuck
        given = {work for work in stuck.works if stuck.ration.has_given(work)}
        for work in stuck.lose():
            # An outbound request continues in a thread.  A slow method would be routed back to the same process.
            if work.work == stuck.long_work or (work.work in given and (isinstance(work, Send) or self._is_slow(work))):
                stuck.works[work.work] = work
            else:
                stuck.process.send(Stop(work.work))
                self._give(work)
