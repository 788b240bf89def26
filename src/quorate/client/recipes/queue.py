"""A queue of jobs for many workers.

    client.queue("jobs").put({"resize": 7})

    for job in client.queue("jobs"):        # or: with jobs.get(timeout=5) as job
        with job:
            resize(job.value)

Promises:
- No job is lost: the cluster has it from when `put` returns until the `with` block has ended without an exception.
- Nobody else gets a job while its worker's session lives.  A worker whose session cannot be renewed is told (LockLost)
  before another one gets the job, which takes `ttl` seconds and a moment.
- Jobs of a higher priority go first, and within a priority those that were put first.  A job that comes back gets its
  old place.  Only jobs that are taken at the same moment may change places.
- After `attempts` failures, crashes included, a job becomes a dead letter.  It stays, with its last error, until
  somebody puts it back or drops it.

Not promised: that a job is done only once.  A worker can crash when the work is done and the job has not left the queue
yet.  `job.id` is the same for all attempts, and `job.token` is greater for later ones.

**Clocks.**  Only delays need one: the clock of the client that puts a job says when it is due, and those of the workers
say whether that is now.  If they disagree by a minute, it comes a minute early or late.

**Cost.**  A put and a take are one read and one change each, however many jobs and workers there are.  Those that one
client makes at the same time go together.  Workers of an empty queue stand in line: a new job wakes only the first.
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

from quorate.client.concurrency.handoff import Handoff
from quorate.client.concurrency.sync_wrapper import Face, waits
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.job import AsyncJob, Job, Record, Rules, delete, is_there, move, place_of
from quorate.client.recipes.job_transitions import LOOK_INTERVAL_S, Draft, Found, Intake, Supply
from quorate.client.recipes.lock_base import AsyncBaseLock
from quorate.client.shared.context import Core
from quorate.client.shared.values import end_of_prefix, key_text
from quorate.client.shared.wait_timeout import has_passed, wait_limit
from quorate.errors import Conflict, Refused
from quorate.wire.etcd.messages import KeyValue, RangeRequest, RequestOp, TxnRequest

LOG: Final = logging.getLogger("quorate.client.queue")
MAX_PRIORITY: Final = 99
MAX_JOB_BYTES: Final = 256 << 10


class QueueEmpty(Refused, TimeoutError, Empty):
    """The cluster confirmed that no job was waiting when the timeout expired."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A job that was given up."""

    id: str
    value: Any
    attempts: int
    error: str
    """Of the last attempt."""
    item: KeyValue = field(repr=False)


class QueueCounts(NamedTuple):
    """How many jobs a queue has."""

    waiting: int
    delayed: int
    in_flight: int
    dead: int


class AsyncQueue:
    """Made by `client.queue`.  It iterates over its jobs, waits for more, and never ends."""

    def __init__(self, core: Core, name: str, ttl: float, attempts: int, retry_after: float) -> None:
        if attempts < 1:
            raise ValueError(f"queue {name!r}: expected at least 1 attempt")
        self._core = core
        self._name = name
        self._rules = Rules(name, attempts, retry_after, core.settings.wall_clock)
        self._supply = Supply(core, self._rules, ttl)
        self._line = AsyncBaseLock(core, f"the line of queue {name!r}", self._rules.root + b"line/", ttl, None)

    async def put(self, value: Any, *, priority: int = 0, delay: float = 0.0) -> str:
        """Add a job: bytes, text, or anything that JSON can hold, up to 256 KiB.  Returns its id.

        The highest `priority` goes first; it is between -99 and 99.  Nobody gets the job before `delay` seconds have
        passed.  Raises TypeError, ValueError, Refused, OutcomeUnknown.
        """
        if abs(priority) > MAX_PRIORITY:
            raise ValueError(f"priority {priority}: expected -{MAX_PRIORITY} to {MAX_PRIORITY}")
        data = Record(value).encode()
        if len(data) > MAX_JOB_BYTES:
            raise ValueError(f"a job of {len(data)} bytes: expected {MAX_JOB_BYTES} at most; keep its data elsewhere")
        draft = Draft(self._rules.waiting(b"", delay), b"%03d" % (MAX_PRIORITY - priority), data)
        return key_text(await self._core.shared(Intake, self._rules.root).put(draft))

    # --- taking ------------------------------------------------------------------------------

    def get(self, timeout: float | None = None) -> JobRequest:
        """The first job: `async with queue.get() as job`, or `job = await queue.get()`.

        Args:
            timeout: Seconds to wait for a job.  `None` waits forever; 0 tries once.

        Raises:
            QueueEmpty: The cluster confirmed that no job was waiting after the timeout.
            Unavailable: The cluster did not answer.  This is raised at most 2 seconds after the timeout.
        """
        return JobRequest(self, timeout)

    async def next_job(self, timeout: float | None = None) -> AsyncJob:
        """As `await get(timeout)`."""
        operation = f"take a job from queue {self._name!r}"
        async with wait_limit(timeout, operation, self._core.etcd.connection_error) as deadline_s:
            found = await self._supply.take()
            if not isinstance(found, AsyncJob) and not has_passed(deadline_s):
                found = await self._take_in_line(deadline_s)
        if isinstance(found, AsyncJob):
            return found
        when = f"within {timeout:g} s" if timeout else "at once"
        raise QueueEmpty(f"queue {self._name!r} had no job {when}")

    async def _take_in_line(self, deadline_s: float | None) -> Found:
        """Wait for a job.  The deadline only ends the waiting, so an empty result always comes from a later read."""
        while True:
            try:
                async with asyncio.timeout_at(deadline_s):
                    await self._line.acquire()
            except TimeoutError:
                return await self._supply.take()
            try:
                while self._line.held:
                    is_last_attempt = has_passed(deadline_s)
                    found = await self._supply.take(first_in_line=True)
                    if isinstance(found, AsyncJob) or is_last_attempt:
                        return found
                    with suppress(TimeoutError):
                        async with asyncio.timeout_at(deadline_s):
                            await self._supply.news(found)
            finally:
                # In the background: who has a job now must not be cancelled before he is told of it.
                self._core.tasks.run(self._line.end_block(failed=True))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> AsyncJob:
        """It also waits until the cluster can be reached.  Raises Refused for what will not pass by itself."""
        while True:
            try:
                return await self.next_job()
            except EtcdClientError as error:
                if not error.is_transient:
                    raise
                LOG.warning("queue %r stands still: %s", self._name, error)
                await asyncio.sleep(LOOK_INTERVAL_S)

    # --- looking after it --------------------------------------------------------------------

    async def counts(self) -> QueueCounts:
        """Raises Refused, OutcomeUnknown."""
        prefixes = [self._rules.root + part for part in (b"waiting/", b"later/", b"taken/", b"dead/")]
        ranges = [RangeRequest(key=prefix, range_end=end_of_prefix(prefix), count_only=True) for prefix in prefixes]
        look = TxnRequest(success=[RequestOp(request_range=count) for count in ranges])
        answer = await self._core.etcd.read(self._core.etcd.txn, look)
        return QueueCounts(*(response.response_range.count for response in answer.responses))

    async def dead_letters(self, limit: int = 1000) -> list[DeadLetter]:
        """The first ones.  Raises Refused, OutcomeUnknown."""
        prefix = self._rules.dead(b"")
        first = RangeRequest(key=prefix, range_end=end_of_prefix(prefix), limit=limit)
        answer = await self._core.etcd.read(self._core.etcd.range, first)
        letters = []
        for item in answer.kvs:
            record = Record.decode(item.value)
            letters.append(DeadLetter(key_text(place_of(item)), record.value, record.attempts, record.error, item))
        return letters

    async def retry(self, letter: DeadLetter) -> None:
        """It is tried again, `attempts` times.  Raises Conflict where it is no dead letter any more."""
        job = letter.item
        await self._settle(letter, move(job, self._rules.waiting(place_of(job)), Record(letter.value)))

    async def discard(self, letter: DeadLetter) -> None:
        """Delete it.  Raises Conflict where it is no dead letter any more."""
        await self._settle(letter, delete(letter.item))

    async def _settle(self, letter: DeadLetter, change: RequestOp) -> None:
        commit = await self._core.commit([change], [is_there(letter.item)])
        if not commit.done:
            raise Conflict(f"job {letter.id} is no dead letter of queue {self._name!r} any more")


class JobRequest:
    """What `AsyncQueue.get` returns."""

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
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        assert self._job is not None
        await self._job.__aexit__(kind, error, where)


class Queue(Face[AsyncQueue]):
    """Made by `client.queue`.  It iterates over its jobs, waits for more, and never ends."""

    put = waits(AsyncQueue.put)
    counts = waits(AsyncQueue.counts)
    dead_letters = waits(AsyncQueue.dead_letters)
    retry = waits(AsyncQueue.retry)
    discard = waits(AsyncQueue.discard)

    def get(self, timeout: float | None = None) -> Job:
        """The first job: `with queue.get() as job`.

        Args:
            timeout: Seconds to wait for a job.  `None` waits forever; 0 tries once.

        Raises:
            QueueEmpty: The cluster confirmed that no job was waiting after the timeout.
            Unavailable: The cluster did not answer.  This is raised at most 2 seconds after the timeout.
        """
        return self._take(partial(AsyncQueue.next_job, timeout=timeout))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job:
        """As `AsyncQueue.__anext__`."""
        return self._take(AsyncQueue.__anext__)

    def _take(self, take: Callable[[AsyncQueue], Coroutine[Any, Any, AsyncJob]]) -> Job:
        portal, jobs = self.portal, list[Job]()
        Handoff(portal).run(
            partial(take, self._core), AsyncJob.make_releaser, lambda taken: jobs.append(Job(taken, portal, self))
        )
        return jobs[0]
