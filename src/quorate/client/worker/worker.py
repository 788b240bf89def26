"""The job worker: one asyncio loop that holds a session, claims jobs in batches, and shuts down gracefully.

One write at a time deletes the jobs that have succeeded, claims the next ones from one queue, and reads the candidates
for the following write. Jobs that finish meanwhile form the next batch, so batches grow with the load.

Other workers get this worker's jobs when its session has ended on the server. The session ends earlier on the client,
which then kills the running jobs. Outcomes are still written afterwards, unless the jobs have been recovered first.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf
from typing import Any, Final, NamedTuple

from quorate.client.concurrency.task_group import BackgroundTasks
from quorate.client.etcd.errors import STORAGE_ERRORS, EtcdClientError
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import CommitResult, SessionEnded
from quorate.client.shared.session import Session
from quorate.client.worker.backlog import LOG, Backlog, Choice
from quorate.client.worker.claims import MAX_OPERATIONS, claim_txn, delete_ops
from quorate.client.worker.execution import JobRunner
from quorate.client.worker.moves import Move, MoveWriter
from quorate.client.worker.periodic import submit_next_run
from quorate.client.worker.slots import PREFETCH_US, Slots
from quorate.common.retry_policy import RetryPolicy
from quorate.common.text import format_count
from quorate.errors import CannotStart, LockLost, NotAcquired, OutcomeUnknown, QuorateError, Unavailable
from quorate.net.wire.etcd.etcd_pb2 import PutRequest, RangeResponse, RequestOp, TxnRequest
from quorate.objects.protocol.messages import Catalogue, JobSchedule
from quorate.objects.supervision.activity_pool import ActivityPool
from quorate.objects.supervision.supervisor import Spawn, WorkerOptions, spawn_subprocess

LINGER_S: Final = 0.005
"""A worker with enough prefetched jobs waits this long between writes, so that they are larger."""
FLUSH_TIMEOUT_S: Final = 3.0
MAX_UNWRITTEN: Final = 1000
"""A worker takes no jobs while it has this many outcomes to write."""
PAGES_PER_TURN: Final = 8
"""A queue keeps its turn for this many pages of skipped jobs. The first is often the head, which is no progress."""
WATCH_TIMEOUT_S: Final = 1.0
WARNING_INTERVAL_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """The options of `quorate worker`."""

    queues: tuple[str, ...] = ("default",)
    concurrency: int = 16
    processes: int = 1
    grace_s: float = 25.0
    ttl_s: float = 10.0


class _Page(NamedTuple):
    """Candidates that the latest write has read. Only the next write may claim them, because they soon are outdated."""

    backlog: Backlog
    response: RangeResponse
    revision: int


class JobWorker:
    """Runs the function jobs of some queues until it is stopped. Create it on the client's event loop."""

    def __init__(
        self, context: ClientContext, settings: WorkerSettings, options: WorkerOptions, spawn: Spawn = spawn_subprocess
    ) -> None:
        self._context = context
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self._tasks = BackgroundTasks()
        self._slots = Slots(settings.concurrency)
        self._backlogs = deque(Backlog(context, name, self._slots) for name in dict.fromkeys(settings.queues))
        """The queue whose turn it is comes first."""
        self._moves = MoveWriter(context, self._spawn, self._on_moves_written)
        self._runner = JobRunner(
            context, self._slots, self._moves, partial(ActivityPool, options, spawn), self._on_room
        )
        self._catalogue: Catalogue | None = None
        self._session: Session | None = None
        """The session with which the worker may claim jobs."""
        self._numbers: Iterator[int] = count(0, 2 * MAX_OPERATIONS)
        self._is_full = False
        """Whether the next job needs a free slot, and nothing has changed since that was found."""
        self._is_writing = False
        self._claim_count = 0
        self._changed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._skips_grace = False
        self._error: Exception | None = None
        self._warned_s = -inf

    # --- starting and stopping ---------------------------------------------------------------

    async def run(self, *, until_empty: bool = False) -> None:
        """Run jobs until `stop` is called and the shutdown is complete.

        Args:
            until_empty: Submit the periodic jobs that are due, and stop when no job is ready or running.

        Raises:
            CannotStart: The code does not load. A child process has logged why.
            Refused: The cluster permanently rejects the worker's requests, for example for lack of a permission.
        """
        runner, sessions = self._runner, None
        try:
            runner.start_processes(self._settings.processes)
            await self._until(lambda: runner.is_ready or runner.is_failing or self._stopping.is_set())
            if runner.is_failing:
                raise CannotStart("the worker's code does not load")
            self._spawn(self._repeat(self._write_while_busy))
            sessions = self._spawn(self._hold_sessions(until_empty))
            await self._stopping.wait()
            if runner.running_count and not self._skips_grace:
                LOG.info("stopping: %d running jobs have %g s to finish", runner.running_count, self._settings.grace_s)
            await self._until(lambda: not runner.running_count or self._skips_grace, self._settings.grace_s)
        finally:
            self._stopping.set()
            if sessions is not None:
                sessions.cancel()
            await self._shut_down()
        if self._error is not None:
            raise self._error

    def stop(self) -> None:
        """Take no more jobs, and let the running ones finish. A second call kills them."""
        self._skips_grace = self._stopping.is_set()
        self._stopping.set()
        self._runner.return_held()

    async def _shut_down(self) -> None:
        try:
            await self._runner.kill_processes("its worker was stopped")
            if not await self._flush(FLUSH_TIMEOUT_S):
                LOG.warning("the cluster has not confirmed the outcomes of some jobs, so they may run again")
        finally:
            self._tasks.cancel()
        if self._session is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._session.close(), 1)

    async def _flush(self, timeout_s: float | None) -> bool:
        self._moves.is_urgent.set()
        is_flushed = await self._until(self._is_flushed, timeout_s)
        self._moves.is_urgent.clear()
        return is_flushed

    def _is_flushed(self) -> bool:
        return not (self._runner.finished or self._moves.unwritten or self._is_writing)

    def _spawn(self, coroutine: Coroutine[Any, Any, None], session: Session | None = None) -> asyncio.Task[None]:
        """Start a task that ends with the worker, or with a session. If it fails, the worker stops."""

        def check(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and isinstance(error := task.exception(), Exception):
                self._error = self._error or error
                self.stop()

        task = (session or self._tasks).spawn(coroutine)
        task.add_done_callback(check)
        return task

    async def _until(self, is_done: Callable[[], object], timeout_s: float | None = None) -> bool:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not is_done():
                    self._changed.clear()
                    await self._changed.wait()
        return bool(is_done())

    def _on_room(self) -> None:
        self._is_full = False
        self._changed.set()
        if (catalogue := self._runner.catalogue) is not self._catalogue and catalogue is not None:
            self._catalogue = catalogue
            retries = {name: RetryPolicy(each.attempts, each.backoff) for name, each in catalogue.activities.items()}
            for backlog in self._backlogs:
                backlog.policy.retries_by_function = retries
                backlog.restart_pass()

    def _on_moves_written(self, moves: Sequence[Move]) -> None:
        self._slots.open_gates(move.job for move in moves)
        self._changed.set()
        for backlog in self._backlogs if any(move.delay_s for move in moves) else ():
            backlog.has_new_delay.set()

    async def _repeat(self, step: Callable[[], Awaitable[object]], *, forever: bool = True) -> None:
        """Call `step` forever, or until it succeeds, and wait through outages and a full quota."""
        backoff = self._context.etcd.backoff()
        while True:
            try:
                await step()
            except QuorateError as error:
                if not _is_temporary(error):
                    raise
                if self._loop.time() - self._warned_s >= WARNING_INTERVAL_S:
                    self._warned_s = self._loop.time()
                    LOG.warning("waiting for the cluster: %s", error)
                await backoff.sleep()
            else:
                if not forever:
                    return
                backoff.reset()

    # --- the session and its tasks -----------------------------------------------------------

    async def _hold_sessions(self, until_empty: bool) -> None:
        while not self._stopping.is_set():
            await self._repeat(self._open_session, forever=False)
            session, ended = self._session, asyncio.Event()
            assert session is not None and self._catalogue is not None
            session.on_end(ended.set)
            names = ", ".join(map(repr, dict.fromkeys(self._settings.queues)))
            functions = format_count(len(self._catalogue.activities), "function")
            LOG.info("ready: running %s from the queues %s", functions, names)
            schedules = [
                (backlog, schedule)
                for backlog in self._backlogs
                for schedule in self._catalogue.schedules
                if schedule.queue == backlog.policy.name
            ]
            if until_empty:
                self._spawn(self._repeat(partial(self._stop_when_empty, schedules), forever=False), session)
            else:
                for backlog in self._backlogs:
                    self._spawn(self._repeat(partial(self._keep_up, backlog)), session)
                    self._spawn(self._repeat(partial(self._watch, backlog)), session)
                for backlog, schedule in schedules:
                    self._spawn(self._repeat(partial(self._submit_next_run, backlog, schedule, None)), session)
            self._on_room()
            await ended.wait()
            self._session = None
            self._runner.return_held()
            if self._runner.running_count:
                await self._runner.kill_processes(f"its worker lost its session: {session.end_reason}")
                self._runner.start_processes(0 if self._stopping.is_set() else self._settings.processes)
            await self._flush(None)  # Otherwise, the next session would recover these jobs, and count their attempts.

    async def _open_session(self) -> None:
        session = await self._context.sessions.open(self._settings.ttl_s)
        keys = [backlog.policy.workers_prefix + session.id for backlog in self._backlogs]
        try:
            for key in keys:
                put = PutRequest(key=key, value=self._context.owner, lease=session.lease)
                await session.exactly_once.commit([RequestOp(request_put=put)])
            if not session.is_live:
                raise SessionEnded(session.end_reason)
        except BaseException:
            self._context.tasks.spawn(session.close())
            raise
        self._session = session

    async def _keep_up(self, backlog: Backlog) -> None:
        await self._move_ready_jobs(backlog)
        with suppress(TimeoutError):
            async with asyncio.timeout(backlog.upkeep.next_check_s()):
                await backlog.has_new_delay.wait()

    async def _move_ready_jobs(self, backlog: Backlog) -> None:
        etcd, upkeep = self._context.etcd, backlog.upkeep
        backlog.has_new_delay.clear()
        await upkeep.recover_orphans(1, is_shared=not backlog.exhausted.is_set())
        response = await etcd.read(etcd.txn, TxnRequest(success=[upkeep.read_next_due_op]))
        if upkeep.is_due(response.responses[0]):
            await upkeep.move_due([])

    async def _watch(self, backlog: Backlog) -> None:
        await backlog.exhausted.wait()
        await backlog.upkeep.wait_for_job(backlog.exhausted_revision, WATCH_TIMEOUT_S)
        backlog.on_new_job(self._loop.time())
        self._changed.set()

    async def _submit_next_run(self, backlog: Backlog, schedule: JobSchedule, timeout_s: float | None) -> None:
        with suppress(NotAcquired):
            await submit_next_run(self._context, backlog.policy, schedule, self._settings.ttl_s, timeout_s)

    async def _stop_when_empty(self, schedules: list[tuple[Backlog, JobSchedule]]) -> None:
        for backlog, schedule in schedules:
            await self._submit_next_run(backlog, schedule, 0)
        claim_count = -1
        while claim_count != self._claim_count:
            await self._until(lambda: self._runner.is_idle and self._is_flushed() and not self._next_backlog(inf))
            claim_count = self._claim_count
            for backlog in [*self._backlogs]:
                await self._move_ready_jobs(backlog)
                backlog.restart_pass()
            self._changed.set()
            await self._until(lambda: not any(backlog.needs_read() for backlog in self._backlogs))
        self.stop()

    # --- the writes --------------------------------------------------------------------------

    async def _write_while_busy(self) -> None:
        now = self._loop.time
        await self._until(lambda: self._runner.finished or self._next_backlog(inf))
        # A pause can begin during that wait, and nothing signals its end.
        pause_s = min((each.paused_until_s - now() for each in self._backlogs if each.needs_read()), default=0)
        await self._until(lambda: self._runner.finished or self._next_backlog(now()), pause_s)
        page = None
        self._is_writing = True
        try:
            while page is not None or self._runner.finished or self._next_backlog(now()):
                page = await self._write(page)
                if self._slots.prefetched_us > PREFETCH_US // 2:
                    await asyncio.sleep(LINGER_S)
        finally:
            self._is_writing = False
            self._changed.set()

    def _may_take(self) -> bool:
        has_room = self._runner.is_ready and self._moves.unwritten < MAX_UNWRITTEN
        return has_room and self._session is not None and self._session.is_live and not self._stopping.is_set()

    def _next_backlog(self, now_s: float) -> Backlog | None:
        if self._is_full or not self._may_take():
            return None
        return next((each for each in self._backlogs if each.paused_until_s <= now_s and each.needs_read()), None)

    async def _write(self, page: _Page | None) -> _Page | None:
        """Delete finished jobs, claim jobs of the page, and return the next page."""
        now_s, etcd = self._loop.time(), self._context.etcd
        operations, deleted_count = delete_ops(self._runner.finished)
        choice = self._choose(page, MAX_OPERATIONS - len(operations), now_s)
        if (backlog := self._next_backlog(now_s)) is not None:
            operations.append(backlog.read_op(now_s))
        if page is not None and choice.chosen:
            commit = await self._claim(page.backlog, choice, operations)
        elif operations:
            response = await etcd.read(etcd.txn, TxnRequest(success=operations))  # Deletions are safe to resend.
            commit = CommitResult(True, response.header.revision, response.responses)
        else:
            return None
        self._slots.open_gates(self._runner.finished[:deleted_count])
        del self._runner.finished[:deleted_count]
        read = commit.responses[-1].response_range if backlog is not None and commit.responses else None
        if page is not None and not commit.succeeded:
            page.backlog.on_conflict(read, self._loop.time())
        return None if backlog is None or read is None else _Page(backlog, read, commit.revision)

    def _choose(self, page: _Page | None, max_operations: int, now_s: float) -> Choice:
        if page is None or not self._may_take() or page.backlog.paused_until_s > now_s:
            return Choice()
        choice = page.backlog.choose(page.response, page.revision, max_operations, now_s)
        chosen, is_full = choice.chosen, choice.needs_free_slot
        self._changed.set()
        # Prefetched jobs make room again before the write returns, so the next page is worth reading.
        self._is_full = is_full and not any(job.prefetch_us for job, _ in chosen)
        if chosen or not (is_full or page.backlog.searched_pages % PAGES_PER_TURN):
            self._backlogs.remove(page.backlog)
            self._backlogs.append(page.backlog)
        return choice

    async def _claim(self, backlog: Backlog, choice: Choice, operations: list[RequestOp]) -> CommitResult:
        """Take all the jobs or none, and execute the other operations in either case."""
        session, jobs, commit = self._session, [job for job, _ in choice.chosen], None
        assert session is not None
        txn = claim_txn(choice.chosen, session.id, next(self._numbers), is_range=choice.is_range)
        try:
            commit = await session.exactly_once.commit([*txn.success, *operations], txn.compare, operations)
        except QuorateError as error:
            backlog.on_conflict(None, self._loop.time())  # A smaller claim may fit into a full quota.
            if isinstance(error, OutcomeUnknown):  # Only the end of the session frees the jobs that it may have taken.
                await session.close(f"a claim's outcome is unknown: {error}")
            raise
        finally:
            if commit is None or not commit.succeeded:
                for job in jobs:
                    self._slots.release(job)
                self._slots.open_gates(jobs)
                self._is_full = False
        if commit.succeeded:
            self._claim_count += 1
            for job in jobs:
                job.revision = commit.revision
            if self._may_take():
                self._runner.hold(jobs, session)
            else:
                self._runner.give_back(jobs)
        return commit


def _is_temporary(error: QuorateError) -> bool:
    if isinstance(error, EtcdClientError):
        return error.is_transient or error.error in STORAGE_ERRORS
    return isinstance(error, SessionEnded | LockLost | Unavailable | OutcomeUnknown)
