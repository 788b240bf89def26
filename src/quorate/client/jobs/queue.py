"""A distributed job queue with priorities, delays, retries and dead letters.

Guarantees:

- No job is lost. The cluster keeps a job from when `put` returns until a worker's `with` block ends without an
  exception.
- No other worker gets a job while its worker's session lives. A worker that cannot renew its session gets `LockLost`
  before the job is redelivered, which takes slightly more than `ttl` seconds.
- Jobs are delivered by priority, and in FIFO order within a priority. A job that returns to the queue regains its
  original position. Only jobs that are taken concurrently may be reordered.
- After `attempts` failures, including crashes, a job becomes a dead letter. It is kept with its last error until a
  client retries or discards it.
- Of the puts with the same `dedup_id`, only the first adds a job until its `dedup_window` has passed, even if that job
  is done by then. The cluster then deletes the ID, so the IDs use memory only in proportion to the window.

Not guaranteed: a job may be processed more than once, because a worker can crash after it has done the work but before
the job is removed. `job.id` is the same for all attempts, and `job.token` increases with each one.

**Clocks.** Only delays depend on wall clocks. The producer's clock determines when a job is due, and the workers'
clocks determine whether that time has come. If they differ by a minute, the job is delivered a minute early or late.

**Cost.** A put and a take each need at most one read and one write, regardless of the number of jobs. On Quorate, they
skip the read, and conditions in the write keep the order. A put can do that while no job is delayed or taken, and no
job remains that another client has added since the previous put. Consecutive takes from one queue object read once for
up to 17 jobs, but claim one at a time. If a condition fails, that write is wasted, and up to 256 calls read first.

While other clients take jobs too, a take's write contains up to 16 candidate jobs, and the take is repeated if all of
them are gone. A deduplication ID adds one lease request. Concurrent calls from one client are batched. Workers that
wait on an empty queue form a wait queue, so a new job wakes only the first one. A take first moves the delayed jobs
that are due to the waiting state, up to 64 per write. If half of its timeout is not enough, it moves only the most
urgent of the rest, which it searches for at most 0.8 seconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from functools import cached_property, partial
from queue import Empty
from types import TracebackType
from typing import Any, Final, ParamSpec, Self, TypeVar, overload

from quorate.client.concurrency.handoff import AcquisitionHandoff
from quorate.client.concurrency.shutdown_signals import ShutdownWatch
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, documented_like, wrapping
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.jobs.administration import AsyncQueueAdmin
from quorate.client.jobs.function_job import FunctionPolicy
from quorate.client.jobs.handle import JOB_ID, AsyncJobHandle, JobHandle
from quorate.client.jobs.job import AsyncJob, Job, QueuePolicy, encode_job
from quorate.client.jobs.submission import DEDUP_WINDOW_S, AsyncSubmitter, DedupId, Submitter, dedup_key, rank_of
from quorate.client.jobs.transitions import (
    JobConsumer,
    JobProducer,
    NewJob,
    TakeResult,
    atomic_groups,
)
from quorate.client.jobs.upkeep import POLL_INTERVAL_S
from quorate.client.kv.expiry import whole_seconds
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.client.shared.context import ClientContext
from quorate.client.shared.wait_timeout import has_passed, wait_deadline
from quorate.common.duration import Duration, to_seconds
from quorate.common.retry_policy import RetryPolicy
from quorate.common.text import get_logger
from quorate.errors import OutcomeUnknown, QuorateError, Refused
from quorate.net.wire.job_records import public_id
from quorate.net.wire.queue_stats import due_ms

P = ParamSpec("P")
R = TypeVar("R")
LOG: Final = get_logger("quorate.client.queue")
ENCODE_BATCH_SIZE: Final = 100
"""`put_many` lets other tasks, such as lease renewals, run after it has encoded this many jobs."""


class QueueEmpty(Refused, TimeoutError, Empty):
    """The cluster confirmed that no job was waiting when the timeout expired."""


class PartiallyEnqueued(OutcomeUnknown):
    """`put_many` failed after it had added some of its jobs.

    Attributes:
        ids: The IDs of the first jobs, which were added. If `__cause__` is a `Refused`, no other job was. Otherwise,
            the next atomic group may have been added too.
    """

    def __init__(self, message: str, ids: Iterable[str] = ()) -> None:
        super().__init__(message)
        self.ids: list[str] = [*ids]


class AsyncQueue(AsyncQueueAdmin):
    """A distributed job queue with at-least-once delivery, for asyncio code.

    Create it with `AsyncClient.queue`. Iterating over it takes one job after another and never ends. See
    `quorate.client.jobs.queue` for the guarantees.

    Example:
        ```python
        queue = client.queue("jobs")
        await queue.put({"resize": 7})
        async for job in queue:
            async with job:
                await resize(job.value)
        ```
    """

    def __init__(self, context: ClientContext, name: str, ttl: float, retries: RetryPolicy) -> None:
        clock, random = context.settings.wall_clock, context.random
        super().__init__(context, QueuePolicy(name, retries, clock, random), FunctionPolicy(name, clock, random))
        self._name = name
        self._consumer = JobConsumer(context, self._policy, ttl)
        self._waiter_lock = AsyncBaseLock(
            context, f"the waiter lock of queue {name!r}", self._policy.root + b"line/", ttl, None
        )

    async def put(
        self,
        value: Any,
        *,
        priority: int = 0,
        delay: Duration = 0.0,
        dedup_id: DedupId | None = None,
        dedup_window: Duration = DEDUP_WINDOW_S,
    ) -> str:
        """Add a job to the queue.

        Args:
            value: The payload: bytes, text or any JSON-serializable value, up to 256 KiB when encoded.
            priority: A number from -99 to 99. Jobs with a higher priority are delivered first.
            delay: Seconds, or a `timedelta`, before a worker can take the job.
            dedup_id: If a job was added to this queue with the same ID within its window, add nothing. This makes it
                safe to call `put` again after `OutcomeUnknown`. IDs are compared as text.
            dedup_window: For how many seconds, or which `timedelta`, the cluster remembers `dedup_id`. Duplicates do
                not extend the window. Like the `ttl` of a key, it can last longer.

        Returns:
            The job's ID. For a duplicate, this is the ID of the original job.

        Raises:
            TypeError: `value` is neither bytes nor JSON-serializable.
            ValueError: `value` is too large, or another argument is out of range.
            Refused: The job was not added.
            OutcomeUnknown: No response arrived in time, so the job may have been added.
        """
        job_ids = await self.put_many(
            [value], priority=priority, delay=delay, dedup_ids=[dedup_id], dedup_window=dedup_window
        )
        return job_ids[0]

    async def put_many(
        self,
        values: Iterable[Any],
        *,
        priority: int = 0,
        delay: Duration = 0.0,
        dedup_ids: Iterable[DedupId | None] | None = None,
        dedup_window: Duration = DEDUP_WINDOW_S,
    ) -> list[str]:
        """Add several jobs, which are delivered in the given order.

        Up to 100 jobs with a total of 1 MiB are added atomically; a job with a deduplication ID counts twice. A longer
        list is split into such groups, which are added one after another, so a failure leaves a prefix of the list in
        the queue. All jobs are validated first.

        Args:
            values: The payloads, as in `put`.
            priority: The priority of all the jobs.
            delay: Seconds, or a `timedelta`, before a worker can take the jobs.
            dedup_ids: A deduplication ID or `None` for each value. With IDs, a failed call can safely be repeated.
            dedup_window: How long the cluster remembers the IDs, as in `put`.

        Returns:
            One job ID for each value.

        Raises:
            TypeError: A value is neither bytes nor JSON-serializable. No job was added.
            ValueError: A value is too large, or another argument is invalid. No job was added.
            Refused: No job was added.
            OutcomeUnknown: The first group may have been added.
            PartiallyEnqueued: A later group failed. This is a subclass of `OutcomeUnknown`.
        """
        values = _to_list("values", values)
        dedup_ids = [None] * len(values) if dedup_ids is None else _to_list("dedup_ids", dedup_ids)
        if len(dedup_ids) != len(values):
            raise ValueError(f"{len(dedup_ids)} dedup_ids: expected one for each of the {len(values)} values")
        prefix, rank = self._policy.waiting_key(b"", delay), rank_of(priority)
        window_s = whole_seconds("dedup_window", dedup_window)
        jobs, ready_ms = list[NewJob](), due_ms(prefix + b"/") or self._policy.now_ms()
        for value, dedup_id in zip(values, dedup_ids, strict=True):
            jobs.append(
                NewJob(prefix, rank, *encode_job(value, ready_ms), dedup_key(self._policy.root, dedup_id), window_s)
            )
            if len(jobs) % ENCODE_BATCH_SIZE == 0:
                await asyncio.sleep(0)
        producer, job_ids = self._context.get_shared(JobProducer, self._policy.root), list[str]()
        try:
            for group in atomic_groups(jobs):
                job_ids += map(public_id, await producer.put(group))
        except QuorateError as error:
            if not job_ids:
                raise
            message = f"queue {self._name!r} confirmed only the first {len(job_ids)} of {len(jobs)} jobs: {error}"
            raise PartiallyEnqueued(message, job_ids) from error
        return job_ids

    # --- function jobs -----------------------------------------------------------------------

    @overload
    async def submit(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncJobHandle[R]: ...

    @overload
    async def submit(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> AsyncJobHandle[R]: ...

    async def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> AsyncJobHandle[Any]:
        """Add a job that calls a function in `quorate worker`. Use `options` for a delay or a priority.

        Args:
            function: A blocking or async function that is decorated with `@quorate.activity`.
            *args: Positional arguments for the function.
            **kwargs: Keyword arguments for the function.

        Returns:
            A handle for the job's status and result.

        Raises:
            TypeError: The function is not an activity, or the arguments do not match its annotations.
            ValueError: The arguments exceed 256 KiB when encoded.
            Refused: The job was not added.
            OutcomeUnknown: No response arrived in time, so the job may have been added.
        """
        return await self._submitter.submit(function, *args, **kwargs)

    @cached_property
    def _submitter(self) -> AsyncSubmitter:
        return self.options()

    def options(
        self,
        *,
        priority: int = 0,
        delay: Duration = 0.0,
        at: datetime | None = None,
        dedup_id: DedupId | None = None,
        dedup_window: Duration = DEDUP_WINDOW_S,
    ) -> AsyncSubmitter:
        """Return an object whose `submit` adds function jobs with these options.

        Args:
            priority: A number from -99 to 99. Jobs with a higher priority start first.
            delay: Seconds, or a `timedelta`, before a worker can take the job.
            at: The time from which a worker can take the job, instead of `delay`. It needs a time zone.
            dedup_id: If the same function was submitted to this queue with this ID within its window, add nothing, and
                return the handle of that job.
            dedup_window: How long the cluster remembers `dedup_id`, as in `put`.

        Raises:
            ValueError: An option is out of range.
        """
        return AsyncSubmitter(self._context, self._function_policy, priority, delay, at, dedup_id, dedup_window)

    def job(self, id: str, function: Callable[..., Any] | None = None) -> AsyncJobHandle[Any]:
        """Return the handle of a function job, without contacting the cluster.

        Args:
            id: The `id` of the handle that `submit` returned.
            function: The job's function. Without it, `result` returns plain JSON values.

        Raises:
            ValueError: `id` does not have the form of a job's ID.
        """
        if not isinstance(id, str) or not JOB_ID.fullmatch(id):
            raise ValueError(f"{id!r:.100} is not the ID of a job, which looks like 099-000000000001234-0a1b2c3d-00")
        return AsyncJobHandle(self._context, self._function_policy, id, function)

    # --- taking ------------------------------------------------------------------------------

    def get(self, timeout: Duration | None = None) -> JobRequest:
        """Take the next job, with either `async with queue.get() as job` or `job = await queue.get()`.

        Args:
            timeout: Seconds to wait for a job. `None` waits forever; 0 tries once.

        Returns:
            An awaitable that is also an asynchronous context manager. Both produce an `AsyncJob`.

        Raises:
            QueueEmpty: The cluster confirmed that no job was waiting after the timeout.
            Unavailable: The cluster did not respond for 2 seconds after the timeout.
        """
        return JobRequest(self, timeout)

    async def _next_job(self, timeout: Duration | None = None) -> AsyncJob:
        """Take the next job. This is the same as `await get(timeout)`, but is a coroutine function."""
        timeout = to_seconds(timeout)
        operation = f"take a job from queue {self._name!r}"
        failover = self._context.etcd.failover
        shutdown = ShutdownWatch()
        shutdown.start()
        try:
            async with wait_deadline(
                timeout, operation, failover, lambda: self._consumer.upkeep.last_move_s
            ) as deadline_s:
                result = await self._consumer.take(deadline_s)
                if not isinstance(result, AsyncJob) and not has_passed(deadline_s):
                    result = await self._wait_for_job(deadline_s)
        finally:
            shutdown.stop()
        if isinstance(result, AsyncJob):
            result._hand_over(shutdown)
            return result
        time_limit = f"within {timeout:g} s" if timeout else "ready"
        raise QueueEmpty(f"queue {self._name!r} had no job {time_limit}")

    async def _wait_for_job(self, deadline_s: float | None) -> TakeResult:
        """Wait for a job.  The deadline only ends the waiting, so an empty result always comes from a later read."""
        while True:
            try:
                async with asyncio.timeout_at(deadline_s):
                    await self._waiter_lock.acquire()
            except TimeoutError:
                return await self._consumer.take(deadline_s)
            try:
                while self._waiter_lock.held:
                    is_last_attempt = has_passed(deadline_s)
                    result = await self._consumer.take(deadline_s, is_first_waiter=True)
                    if isinstance(result, AsyncJob) or is_last_attempt:
                        return result
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(deadline_s):
                            await self._consumer.upkeep.wait_for_job(result, self._consumer.upkeep.next_check_s())
            finally:
                # Release in the background. Otherwise the caller could be cancelled here, after taking a job but before
                # receiving it.
                self._context.tasks.spawn(self._waiter_lock._end_block(failed=True))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncJob:
        """Wait for the next job, even through outages. Raises `Refused` if the error is not transient."""
        while True:
            try:
                return await self._next_job()
            except EtcdClientError as error:
                if not error.is_transient:
                    raise
                LOG.warning("cannot take jobs from queue %r, retrying: %s", self._name, error)
                await asyncio.sleep(POLL_INTERVAL_S)


def _to_list(name: str, items: Iterable[Any]) -> list[Any]:
    """Return the items of an argument of `put_many`. Raises `TypeError` for an iterable that looks like one payload."""
    if isinstance(items, str | bytes | bytearray | Mapping):
        raise TypeError(f"{name}: expected a list with one item for each job, not a {type(items).__name__}")
    return [*items]


class JobRequest:
    """The result of `AsyncQueue.get`, which takes a job when it is awaited or used in `async with`."""

    def __init__(self, queue: AsyncQueue, timeout: Duration | None) -> None:
        self._queue = queue
        self._timeout = timeout
        self._job: AsyncJob | None = None

    def __await__(self) -> Generator[Any, None, AsyncJob]:
        return self._queue._next_job(self._timeout).__await__()

    async def __aenter__(self) -> AsyncJob:
        self._job = await self
        return await self._job.__aenter__()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        assert self._job is not None
        await self._job.__aexit__(exc_type, error, traceback)


class Queue(SyncWrapper[AsyncQueue]):
    """A distributed job queue with at-least-once delivery, for blocking code.

    Create it with `Client.queue`. Iterating over it takes one job after another and never ends. See
    `quorate.client.jobs.queue` for the guarantees.

    Example:
        ```python
        queue = client.queue("jobs")
        queue.put({"resize": 7})
        for job in queue:
            with job:
                resize(job.value)
        ```
    """

    put = blocking(AsyncQueue.put, is_write=True)
    _put_many = blocking(AsyncQueue.put_many, is_write=True)
    counts = blocking(AsyncQueue.counts)
    dead_letters = blocking(AsyncQueue.dead_letters)
    retry = blocking(AsyncQueue.retry, is_write=True)
    discard = blocking(AsyncQueue.discard, is_write=True)
    options = wrapping(Submitter, AsyncQueue.options)
    job = wrapping(JobHandle[Any], AsyncQueue.job)

    @overload
    def submit(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> JobHandle[R]: ...

    @overload
    def submit(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]: ...

    @documented_like(AsyncQueue.submit)
    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> JobHandle[Any]:
        return self.options().submit(function, *args, **kwargs)

    @documented_like(AsyncQueue.put_many)
    def put_many(
        self,
        values: Iterable[Any],
        *,
        priority: int = 0,
        delay: Duration = 0.0,
        dedup_ids: Iterable[DedupId | None] | None = None,
        dedup_window: Duration = DEDUP_WINDOW_S,
    ) -> list[str]:
        # Iterate in the caller's thread, because a generator may block, use a database connection or call the client.
        values = _to_list("values", values)
        dedup_ids = None if dedup_ids is None else _to_list("dedup_ids", dedup_ids)
        return self._put_many(values, priority=priority, delay=delay, dedup_ids=dedup_ids, dedup_window=dedup_window)

    def get(self, timeout: Duration | None = None) -> Job:
        """Take the next job, for example `with queue.get() as job`.

        Args:
            timeout: Seconds to wait for a job. `None` waits forever; 0 tries once.

        Returns:
            The job, which this client holds until it is done or requeued.

        Raises:
            QueueEmpty: The cluster confirmed that no job was waiting after the timeout.
            Unavailable: The cluster did not respond for 2 seconds after the timeout.
        """
        return self._take(partial(AsyncQueue._next_job, timeout=timeout))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job:
        """Wait for the next job, even through outages. Raises `Refused` if the error is not transient."""
        return self._take(AsyncQueue.__anext__)

    def _take(self, take: Callable[[AsyncQueue], Coroutine[Any, Any, AsyncJob]]) -> Job:
        portal, jobs = self._current_portal, list[Job]()
        AcquisitionHandoff(portal).run(
            partial(take, self._wrapped), AsyncJob._make_releaser, lambda taken: jobs.append(Job(taken, portal, self))
        )
        return jobs[0]
