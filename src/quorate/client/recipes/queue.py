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

Not guaranteed: a job may be processed more than once, because a worker can crash after it has done the work but before
the job is removed. `job.id` is the same for all attempts, and `job.token` increases with each one.

**Clocks.** Only delays depend on wall clocks. The producer's clock determines when a job is due, and the workers'
clocks determine whether that time has come. If they differ by a minute, the job is delivered a minute early or late.

**Cost.** A put and a take each need one read and one write, regardless of the number of jobs and workers. Concurrent
calls from one client are batched. Workers that wait on an empty queue form a wait queue, so a new job wakes only the
first one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from quorate.client.concurrency.handoff import AcquisitionHandoff
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.job import (
    AsyncJob,
    Job,
    JobRecord,
    QueuePolicy,
    compare_unchanged,
    delete_job_op,
    job_id_of,
    move_job_op,
)
from quorate.client.recipes.job_transitions import POLL_INTERVAL_S, JobConsumer, JobProducer, NewJob, TakeResult
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import decode_key, prefix_range_end
from quorate.client.shared.wait_timeout import has_passed, wait_deadline
from quorate.errors import Conflict, Refused
from quorate.wire.etcd.etcd_pb2 import KeyValue, RangeRequest, RequestOp, TxnRequest

LOG: Final = logging.getLogger("quorate.client.queue")
MAX_PRIORITY: Final = 99
MAX_JOB_BYTES: Final = 256 << 10


class QueueEmpty(Refused, TimeoutError, Empty):
    """The cluster confirmed that no job was waiting when the timeout expired."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A job that has used up its attempts and is no longer delivered.

    Attributes:
        id: The ID that `put` returned.
        value: The job's payload.
        attempts: The number of attempts that were made.
        item: The stored key, which `retry` and `discard` use to detect concurrent changes.
    """

    id: str
    value: Any
    attempts: int
    error: str
    """The error of the last attempt."""
    item: KeyValue = field(repr=False)


class QueueCounts(NamedTuple):
    """The number of jobs in each state of a queue.

    Attributes:
        waiting: Jobs that are ready to be taken.
        delayed: Jobs that were delayed and have not been moved to `waiting` yet.
        in_flight: Jobs that a worker has taken.
        dead: Dead letters.
    """

    waiting: int
    delayed: int
    in_flight: int
    dead: int


class AsyncQueue:
    """A distributed job queue with at-least-once delivery, for asyncio code.

    Create it with `AsyncClient.queue`. Iterating over it takes one job after another and never ends. See
    `quorate.client.recipes.queue` for the guarantees.

    Example:
        ```python
        queue = client.queue("jobs")
        await queue.put({"resize": 7})
        async for job in queue:
            async with job:
                await resize(job.value)
        ```
    """

    def __init__(self, context: ClientContext, name: str, ttl: float, attempts: int, retry_after: float) -> None:
        if attempts < 1:
            raise ValueError(f"queue {name!r}: expected at least 1 attempt")
        self._context = context
        self._name = name
        self._policy = QueuePolicy(name, attempts, retry_after, context.settings.wall_clock)
        self._consumer = JobConsumer(context, self._policy, ttl)
        self._waiter_lock = AsyncBaseLock(
            context, f"the waiter lock of queue {name!r}", self._policy.root + b"line/", ttl, None
        )

    async def put(self, value: Any, *, priority: int = 0, delay: float = 0.0) -> str:
        """Add a job to the queue.

        Args:
            value: The payload: bytes, text or any JSON-serializable value, up to 256 KiB when encoded.
            priority: A number from -99 to 99. Jobs with a higher priority are delivered first.
            delay: Seconds before a worker can take the job.

        Returns:
            The job's ID.

        Raises:
            TypeError: `value` is neither bytes nor JSON-serializable.
            ValueError: `value` is too large, or `priority` is out of range.
            Refused: The job was not added.
            OutcomeUnknown: No response arrived in time, so the job may have been added.
        """
        if abs(priority) > MAX_PRIORITY:
            raise ValueError(f"priority {priority}: expected -{MAX_PRIORITY} to {MAX_PRIORITY}")
        data = JobRecord(value).encode()
        if len(data) > MAX_JOB_BYTES:
            raise ValueError(f"a job of {len(data)} bytes: expected {MAX_JOB_BYTES} at most; keep its data elsewhere")
        job = NewJob(self._policy.waiting_key(b"", delay), b"%03d" % (MAX_PRIORITY - priority), data)
        return decode_key(await self._context.get_shared(JobProducer, self._policy.root).put(job))

    # --- taking ------------------------------------------------------------------------------

    def get(self, timeout: float | None = None) -> JobRequest:
        """Take the next job, with either `async with queue.get() as job` or `job = await queue.get()`.

        Args:
            timeout: Seconds to wait for a job. `None` waits forever; 0 tries once.

        Returns:
            An awaitable that is also an asynchronous context manager. Both produce an `AsyncJob`.

        Raises:
            QueueEmpty: The cluster confirmed that no job was waiting after the timeout.
            Unavailable: The cluster did not respond. This is raised at most 2 seconds after the timeout.
        """
        return JobRequest(self, timeout)

    async def next_job(self, timeout: float | None = None) -> AsyncJob:
        """Take the next job. This is the same as `await get(timeout)`, but is a coroutine function."""
        operation = f"take a job from queue {self._name!r}"
        async with wait_deadline(timeout, operation, self._context.etcd.connection_error) as deadline_s:
            result = await self._consumer.take()
            if not isinstance(result, AsyncJob) and not has_passed(deadline_s):
                result = await self._wait_for_job(deadline_s)
        if isinstance(result, AsyncJob):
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
                return await self._consumer.take()
            try:
                while self._waiter_lock.held:
                    is_last_attempt = has_passed(deadline_s)
                    result = await self._consumer.take(is_first_waiter=True)
                    if isinstance(result, AsyncJob) or is_last_attempt:
                        return result
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(deadline_s):
                            await self._consumer.wait_for_job(result)
            finally:
                # Release in the background. Otherwise the caller could be cancelled here, after taking a job but before
                # receiving it.
                self._context.tasks.spawn(self._waiter_lock.end_block(failed=True))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncJob:
        """Wait for the next job, even through outages. Raises `Refused` if the error is not transient."""
        while True:
            try:
                return await self.next_job()
            except EtcdClientError as error:
                if not error.is_transient:
                    raise
                LOG.warning("cannot take jobs from queue %r, retrying: %s", self._name, error)
                await asyncio.sleep(POLL_INTERVAL_S)

    # --- administration --------------------------------------------------------------------------------

    async def counts(self) -> QueueCounts:
        """Return the number of jobs in each state, as of a single revision.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        prefixes = [self._policy.root + part for part in (b"waiting/", b"later/", b"taken/", b"dead/")]
        ranges = [RangeRequest(key=prefix, range_end=prefix_range_end(prefix), count_only=True) for prefix in prefixes]
        request = TxnRequest(success=[RequestOp(request_range=count) for count in ranges])
        result = await self._context.etcd.read(self._context.etcd.txn, request)
        return QueueCounts(*(response.response_range.count for response in result.responses))

    async def dead_letters(self, limit: int = 1000) -> list[DeadLetter]:
        """Return the dead letters in queue order.

        Args:
            limit: The maximum number to return.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        prefix = self._policy.dead_key(b"")
        request = RangeRequest(key=prefix, range_end=prefix_range_end(prefix), limit=limit)
        result = await self._context.etcd.read(self._context.etcd.range, request)
        letters = []
        for item in result.kvs:
            record = JobRecord.decode(item.value)
            letters.append(DeadLetter(decode_key(job_id_of(item)), record.value, record.attempts, record.error, item))
        return letters

    async def retry(self, letter: DeadLetter) -> None:
        """Return a dead letter to the queue and reset its attempt count.

        Args:
            letter: An entry of `dead_letters()`.

        Raises:
            Conflict: The dead letter has already been retried or discarded.
            Refused: The queue was not changed for another reason.
            OutcomeUnknown: No response arrived in time, so the job may have been requeued.
        """
        job = letter.item
        await self._update_dead_letter(
            letter, move_job_op(job, self._policy.waiting_key(job_id_of(job)), JobRecord(letter.value))
        )

    async def discard(self, letter: DeadLetter) -> None:
        """Delete a dead letter.

        Args:
            letter: An entry of `dead_letters()`.

        Raises:
            Conflict: The dead letter has already been retried or discarded.
            Refused: The queue was not changed for another reason.
            OutcomeUnknown: No response arrived in time, so the job may have been deleted.
        """
        await self._update_dead_letter(letter, delete_job_op(letter.item))

    async def _update_dead_letter(self, letter: DeadLetter, operation: RequestOp) -> None:
        commit = await self._context.commit([operation], [compare_unchanged(letter.item)])
        if not commit.succeeded:
            raise Conflict(f"job {letter.id} is no longer a dead letter of queue {self._name!r}")


class JobRequest:
    """The result of `AsyncQueue.get`, which takes a job when it is awaited or used in `async with`."""

    def __init__(self, queue: AsyncQueue, timeout: float | None) -> None:
        self._queue = queue
        self._timeout = timeout
        self._job: AsyncJob | None = None

    def __await__(self) -> Generator[Any, None, AsyncJob]:
        return self._queue.next_job(self._timeout).__await__()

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
    `quorate.client.recipes.queue` for the guarantees.

    Example:
        ```python
        queue = client.queue("jobs")
        queue.put({"resize": 7})
        for job in queue:
            with job:
                resize(job.value)
        ```
    """

    put = blocking(AsyncQueue.put)
    counts = blocking(AsyncQueue.counts)
    dead_letters = blocking(AsyncQueue.dead_letters)
    retry = blocking(AsyncQueue.retry)
    discard = blocking(AsyncQueue.discard)

    def get(self, timeout: float | None = None) -> Job:
        """Take the next job, for example `with queue.get() as job`.

        Args:
            timeout: Seconds to wait for a job. `None` waits forever; 0 tries once.

        Returns:
            The job, which this client holds until it is done or requeued.

        Raises:
            QueueEmpty: The cluster confirmed that no job was waiting after the timeout.
            Unavailable: The cluster did not respond. This is raised at most 2 seconds after the timeout.
        """
        return self._take(partial(AsyncQueue.next_job, timeout=timeout))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job:
        """Wait for the next job, even through outages. Raises `Refused` if the error is not transient."""
        return self._take(AsyncQueue.__anext__)

    def _take(self, take: Callable[[AsyncQueue], Coroutine[Any, Any, AsyncJob]]) -> Job:
        portal, jobs = self.portal, list[Job]()
        AcquisitionHandoff(portal).run(
            partial(take, self._wrapped), AsyncJob.make_releaser, lambda taken: jobs.append(Job(taken, portal, self))
        )
        return jobs[0]
