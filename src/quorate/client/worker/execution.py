"""Runs a worker's claimed jobs in its child processes, and decides what each outcome means for the job."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import ceil, inf
from typing import Final

from msgspec.structs import replace

from quorate.client.jobs.job import WORKER_LOST
from quorate.client.kv.expiry import expiry_leases
from quorate.client.shared.context import ClientContext
from quorate.client.shared.session import Session
from quorate.client.worker.moves import Move, MoveWriter
from quorate.client.worker.slots import SLOW_S, Slots, TakenJob
from quorate.common.text import get_logger
from quorate.net.wire.etcd.etcd_pb2 import KeyValue
from quorate.net.wire.job_records import FunctionRecord, delete_job_op, public_function_id
from quorate.objects.protocol.messages import NOT_STARTED, ActivityResult, Catalogue, RunActivity, TraceContext
from quorate.objects.protocol.schema_parts import NO_SCHEMA
from quorate.objects.supervision.activity_pool import ActivityPool

LOG: Final = get_logger("quorate.worker")
MAX_HOLD_S: Final = 0.1
"""A claimed job that has not started after this time returns to the queue."""
NOT_STARTED_DELAY_S: Final = 1.0
MAX_UNREADABLE_DELAY_S: Final = 60.0
MAX_UNREADABLE_S: Final = 2 * 3600
"""For this long, a job whose arguments do not match the code waits for a worker with other code."""


class JobRunner:
    """The jobs that a worker holds or runs, and the child processes that run them."""

    def __init__(
        self,
        context: ClientContext,
        slots: Slots,
        moves: MoveWriter,
        make_pool: Callable[[Callable[[ActivityResult], None]], ActivityPool],
        on_change: Callable[[], None],
    ) -> None:
        self._context = context
        self._loop = asyncio.get_running_loop()
        self._slots = slots
        self._moves = moves
        self._make_pool = make_pool
        self._on_change = on_change
        self._session: Session | None = None
        self._held: deque[TakenJob] = deque()
        self._pools: dict[ActivityPool, dict[int, TakenJob]] = {}
        """The running jobs of each pool, by their numbers."""
        self.running_count = 0
        self.catalogue: Catalogue | None = None
        self.finished: list[TakenJob] = []
        """The jobs that have succeeded, until the worker has deleted their keys."""

    # --- processes ---------------------------------------------------------------------------

    def start_processes(self, count: int) -> None:
        while len(self._pools) < count:
            running: dict[int, TakenJob] = {}
            pool = self._make_pool(partial(self._on_result, running))
            self._pools[pool] = running
            pool.on_change = partial(self._on_pool_change, pool)
            pool.start()

    @property
    def is_ready(self) -> bool:
        """Whether all processes can start jobs. Otherwise, long jobs would crowd into the others."""
        return bool(self._pools) and all(pool.is_ready for pool in self._pools)

    @property
    def is_failing(self) -> bool:
        return any(pool.is_failing for pool in self._pools)

    @property
    def is_idle(self) -> bool:
        return not self._held and not self.running_count

    def _on_pool_change(self, pool: ActivityPool) -> None:
        if pool.is_ready and pool.catalogue is not None:
            self.catalogue = pool.catalogue
            self._slots.load(pool.catalogue.activities)
        self._start_held()
        self._on_change()

    async def kill_processes(self, reason: str) -> None:
        """End all processes, and then return their jobs."""
        self.return_held()
        await asyncio.gather(*[pool.stop() for pool in self._pools])
        jobs = [job for running in self._pools.values() for job in running.values()]
        self._pools, self.running_count = {}, 0
        for job in jobs:
            self._slots.release(job)
            self._interrupt(job, job.record, reason)

    # --- starting jobs -----------------------------------------------------------------------

    def hold(self, jobs: list[TakenJob], session: Session) -> None:
        """Start the jobs of one claim as soon as they have slots."""
        self._session = session
        self._held.extend(jobs)
        self._start_held()
        if self._held:
            self._loop.call_later(MAX_HOLD_S, self._return_overdue, jobs[0].revision)

    def _start_held(self) -> None:
        held, blocked = self._held, list[TakenJob]()
        if not held or self._session is None or not self._session.is_live:
            return
        pools = [pool for pool in self._pools if pool.is_ready]
        while pools and held and self.running_count < self._slots.concurrency:
            job = held.popleft()
            if job.function.running >= job.function.limit:
                blocked.append(job)
            else:
                self._start(job, pools[0] if len(pools) == 1 else min(pools, key=lambda pool: len(self._pools[pool])))
        held.extendleft(reversed(blocked))

    def _start(self, job: TakenJob, pool: ActivityPool) -> None:
        record, options, job_id = job.record, job.function.options, public_function_id(job.id)
        if record.attempts >= (options.attempts or inf):  # A worker without the function has counted the last one.
            self._slots.release(job)
            self._report(job, replace(record, error=record.error or WORKER_LOST), None)
            self._on_change()
            return
        self._slots.start(job, self._loop.time())
        self._pools[pool][job.number] = job
        self.running_count += 1
        work = RunActivity(
            job.number,
            record.function,
            bytes(record.arguments),
            NO_SCHEMA,
            job_id,
            record.attempts + 1,
            options.timeout_s,
            options.keep_result_s > 0,
            (record.trace and TraceContext.from_headers(record.trace)) or None,
            record.isolated,
            f"job {job_id} of queue {job.policy.name!r}",
            is_job=True,
            token=job.revision,
        )
        pool.submit(work)

    def _return_overdue(self, revision: int) -> None:
        overdue = list[TakenJob]()
        while self._held and self._held[0].revision <= revision:
            overdue.append(job := self._held.popleft())
            job.function.duration_s = inf  # The estimate was wrong, so prefetch nothing until the next measurement.
        self.give_back(overdue)

    def return_held(self) -> None:
        held, self._held = self._held, deque()
        self.give_back(held)

    def give_back(self, jobs: Iterable[TakenJob]) -> None:
        """Return jobs that have not started to their places, without counting an attempt."""
        for job in jobs:
            self._slots.release(job)
            self._move(job, job.record, 0.0)
        self._on_change()

    # --- outcomes ----------------------------------------------------------------------------

    def _on_result(self, running: dict[int, TakenJob], result: ActivityResult) -> None:
        job = running.pop(result.work_id)
        self.running_count -= 1
        self._slots.release(job)
        assert job.started_s is not None
        if (duration_s := self._loop.time() - job.started_s) > SLOW_S or result.problem is None:
            job.function.measure(duration_s)  # A crash can end an attempt of a slow function at once.
        if result.problem is not None:
            self._on_failure(job, result)
        elif keep_result_s := job.function.options.keep_result_s:
            item, leases = _item_of(job), expiry_leases(self._context, ceil(keep_result_s))
            finish = job.policy.finish_op(item, b'{"result":%b}' % result.value, 0)
            self._moves.add(Move(job, finish, delete_job_op(item), leases=leases))
        else:
            self.finished.append(job)
        self._start_held()
        self._on_change()

    def _on_failure(self, job: TakenJob, result: ActivityResult) -> None:
        record, policy = job.record, job.policy
        assert result.problem is not None
        if result.problem.code == NOT_STARTED:
            self._move(job, record, NOT_STARTED_DELAY_S)
        elif result.has_crashed and not record.isolated:  # Any job of that process may be the cause.
            self._interrupt(job, replace(record, isolated=True), result.error)
        elif result.is_unreadable:
            now_ms = policy.now_ms()
            since_ms = record.unreadable_ms or now_ms
            waited_s = (now_ms - since_ms) / 1000
            is_final = waited_s >= MAX_UNREADABLE_S or (record.unchecked and result.problem.code == "invalid")
            record = replace(
                record, error=result.error, error_class="", traceback="", failed_ms=now_ms, unreadable_ms=since_ms
            )
            self._report(job, record, None if is_final else min(max(waited_s, 1.0), MAX_UNREADABLE_DELAY_S))
        else:
            record = replace(record, isolated=result.has_crashed, unreadable_ms=0)
            record = policy.count_failure(record, result.error, result.traceback, result.error_class)
            self._report(job, record, None if result.is_final else policy.retry_delay_s(record))

    def _interrupt(self, job: TakenJob, record: FunctionRecord, reason: str) -> None:
        """Return a job that has started without counting the attempt, unless it must never start twice."""
        if job.function.options.attempts == 1:
            self._report(job, job.policy.count_failure(record, reason), None)
        else:
            LOG.warning("%s returns to the queue uncounted: %s", _describe(job), reason)
            self._move(job, record, 0.0)

    def _report(self, job: TakenJob, record: FunctionRecord, delay_s: float | None) -> None:
        """Log a failure, and delay the job, or make it a dead letter if `delay_s` is None."""
        failure = f"failed on attempt {record.attempts}" if record.attempts > job.record.attempts else "cannot start"
        if delay_s is None:
            LOG.error("%s %s, and is now a dead letter: %s", _describe(job), failure, record.error)
        else:
            LOG.warning("%s %s, retrying in %.1f s: %s", _describe(job), failure, delay_s, record.error)
        self._move(job, record, delay_s)

    def _move(self, job: TakenJob, record: FunctionRecord, delay_s: float | None) -> None:
        self._moves.add(Move(job, *job.policy.move_ops(_item_of(job), record, delay_s), delay_s or 0.0))


def _item_of(job: TakenJob) -> KeyValue:
    return KeyValue(key=job.key, mod_revision=job.revision)


def _describe(job: TakenJob) -> str:
    return f"job {public_function_id(job.id)} of queue {job.policy.name!r} ({job.record.function})"
