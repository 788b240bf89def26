"""Runs user code in a fast and a slow process, so that a slow method does not delay other calls.

A method cannot be interrupted, and everything sent to its process after it must wait. If the fast process stays in one
method for too long, the two processes swap roles, and the other work moves to the new fast process. For the next
minute, calls to that method go directly to the slow process.

A `FairQueue` keeps the backlog of each process small. Work with side effects goes to the `ActivityPool` instead.

Work that moves to the other process may be executed by both, and only one result is used. This module does not track
which process has cached which state. Each process checks that itself, using `CallBatch.cache_tag`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from quorate.objects.protocol.messages import (
    BatchResult,
    CallBatch,
    CancelWork,
    Catalogue,
    FromWorker,
    ObjectState,
    OutboundRequest,
    ReadObject,
    RunActivity,
    SetSchemas,
    ToWorker,
)
from quorate.objects.supervision.activity_pool import ActivityPool
from quorate.objects.supervision.supervisor import Spawn, WorkerOptions, WorkerProcess, spawn_subprocess
from quorate.services.objects.workers.fair_queue import FairQueue, MethodName, Work, method_name

SLOW_METHOD_TTL_S: Final = 60.0
RESTART_AFTER_S: Final = 0.15
"""If the slow process is not free to take over, the fast one is restarted once a call has run this long."""


class _WorkerLane:
    """The fast or the slow process of a `WorkerPair`, with its queue and the user code calls assigned to it."""

    def __init__(
        self, options: WorkerOptions, on_slow_call: Callable[[_WorkerLane, int, int, float], None], spawn: Spawn
    ) -> None:
        self.process: Final = WorkerProcess(options, partial(on_slow_call, self), spawn)
        self.assigned: dict[int, Work] = {}
        """The unfinished work assigned to this process, whether dispatched or still queued."""
        self.queue: Final = FairQueue()
        self.has_loaded = False
        """Whether the process has loaded the code at least once."""
        self.slow_work_id = 0
        """The work item that was most recently reported as slow."""

    def take_all(self) -> list[Work]:
        """Remove and return all work assigned to this process."""
        self.queue.clear()
        assigned, self.assigned = self.assigned, {}
        return [*assigned.values()]


class WorkerPair:
    """Runs user code in a fast and a slow worker process, so that a slow method does not delay other calls."""

    def __init__(self, options: WorkerOptions, spawn: Spawn = spawn_subprocess) -> None:
        self._fast = _WorkerLane(options, self._on_slow_call, spawn)
        self._slow = _WorkerLane(options, self._on_slow_call, spawn)
        self._on_message: Callable[[FromWorker], None] = lambda message: None
        self._activities: Final = ActivityPool(options, spawn, lambda result: self._on_message(result))
        self._catalogue: Catalogue | None = None
        self._schemas: SetSchemas | None = None
        self._slow_until_s: dict[MethodName, float] = {}

    async def start(self, on_message: Callable[[FromWorker], None]) -> None:
        self._on_message = on_message
        self._fast.process.start_nowait(partial(self._on_process_message, self._fast))

    @property
    def is_failing(self) -> bool:
        return self._fast.process.is_failing or self._activities.is_failing

    async def stop(self) -> None:
        for lane in (self._fast, self._slow):
            await lane.process.stop()
        await self._activities.stop()

    # --- messages from the node ------------------------------------------------------------------------

    def send(self, message: ToWorker) -> None:
        if isinstance(message, ObjectState) or isinstance(message, CancelWork):  # noqa: SIM101, a union is made each time
            for lane in (self._fast, self._slow):
                if message.work_id in lane.assigned:
                    if isinstance(message, CancelWork):
                        del lane.assigned[message.work_id]
                        lane.queue.complete(message.work_id)
                    lane.process.send(message)
                    self._fill_backlog(lane)
        elif isinstance(message, SetSchemas):
            self._schemas = message
            self._activities.set_schemas(message)
            for lane in (self._fast, self._slow):
                lane.process.send(message)
        elif isinstance(message, (RunActivity, OutboundRequest)):
            self._activities.submit(message)
        else:
            self._assign(message)

    def _assign(self, work: Work) -> None:
        """Assign work to the fast or the slow process, and send it as soon as that process's queue allows."""
        lane = self._fast
        if self._slow_until_s and self._slow.has_loaded and self._is_slow(work):
            lane = self._slow
        lane.assigned[work.work_id] = work
        if lane.queue.add(work):
            self._dispatch(lane, work)

    def _fill_backlog(self, lane: _WorkerLane) -> None:
        while (work := lane.queue.pop()) is not None:
            self._dispatch(lane, work)

    def _dispatch(self, lane: _WorkerLane, work: Work) -> None:
        if work.work_id not in lane.assigned:
            lane.queue.complete(work.work_id)  # it was cancelled while queued
        else:
            lane.process.send(work)

    def _is_slow(self, work: Work) -> bool:
        now_s = asyncio.get_running_loop().time()
        call_indexes = range(len(work.calls) if isinstance(work, CallBatch) else 1)
        return any(self._slow_until_s.get(method_name(work, call_index), 0.0) > now_s for call_index in call_indexes)

    # --- events from the processes ---------------------------------------------------------------------

    def _on_process_message(self, lane: _WorkerLane, message: FromWorker) -> None:
        if isinstance(message, Catalogue):
            self._on_loaded(lane, message)
        elif message.work_id in lane.assigned:  # otherwise it was cancelled, or moved to the other process
            if not isinstance(message, ReadObject):
                del lane.assigned[message.work_id]
                if isinstance(message, BatchResult):
                    lane.queue.complete(message.work_id, message.duration_s, len(message.state or b""))
                else:
                    lane.queue.complete(message.work_id)
            self._on_message(message)
            self._fill_backlog(lane)

    def _on_loaded(self, lane: _WorkerLane, catalogue: Catalogue) -> None:
        """Handle the start or restart of a process, which has lost all of its work."""
        lane.has_loaded = True
        if self._schemas is not None:
            lane.process.send(self._schemas)
        lost = lane.take_all()
        if self._catalogue is None or catalogue.digest != self._catalogue.digest:
            if self._catalogue is None:
                self._slow.process.start_nowait(partial(self._on_process_message, self._slow))
            if catalogue.activities:
                self._activities.start()
            self._catalogue = catalogue
            self._fast.take_all()
            self._slow.take_all()
            self._on_message(catalogue)  # the node then resends all work
            return
        for work in lost:
            self._assign(work)

    def _on_slow_call(self, lane: _WorkerLane, work_id: int, call_index: int, elapsed_s: float) -> None:
        work = lane.assigned.get(work_id)
        if work is not None:
            self._slow_until_s[method_name(work, call_index)] = asyncio.get_running_loop().time() + SLOW_METHOD_TTL_S
        lane.slow_work_id = work_id
        if lane is self._fast and self._slow.has_loaded:
            if not self._slow.assigned and not self._slow.process.is_stuck:
                self._swap_lanes()
            elif elapsed_s >= RESTART_AFTER_S:
                lane.process.restart()

    def _swap_lanes(self) -> None:
        """Make the idle slow process the fast one, and move the work that is blocked in the other process to it."""
        stuck = self._fast
        self._fast, self._slow = self._slow, stuck
        dispatched = {work for work in stuck.assigned if stuck.queue.is_dispatched(work)}
        for work in stuck.take_all():
            # A slow method would be routed back to the same process.
            if work.work_id == stuck.slow_work_id or (work.work_id in dispatched and self._is_slow(work)):
                stuck.assigned[work.work_id] = work
            else:
                stuck.process.send(CancelWork(work.work_id))
                self._assign(work)
