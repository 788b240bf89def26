"""Counts, lists, retries and removes the jobs of a queue, both plain jobs and function jobs."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from quorate._stored_names import stored_as
from quorate.client.etcd.client import EtcdClient
from quorate.client.etcd.errors import STORAGE_ERRORS, EtcdClientError
from quorate.client.jobs.function_job import FunctionPolicy, stored_function_id
from quorate.client.jobs.job import QueuePolicy
from quorate.client.jobs.upkeep import limit_to_txn_size
from quorate.client.kv.expiry import expiry_leases
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import encode_key, prefix_range_end
from quorate.errors import Conflict
from quorate.net.wire import queue_stats
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import (
    KeyValue,
    LeaseTimeToLiveRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from quorate.net.wire.job_records import (
    CANCELLATION_TTL_S,
    JobRecord,
    compare_unchanged,
    decode_record,
    discard_op,
    is_function_job,
    job_id_of,
    public_function_id,
    public_id,
    retry_op,
)
from quorate.net.wire.queue_stats import Reads, read_directory

JobState: TypeAlias = Literal["waiting", "delayed", "running", "dead"]
BATCH_SIZE: Final = 64
KEYS_PAGE_SIZE: Final = 16 * BATCH_SIZE


@stored_as("DeadLetter", module="quorate.client.recipes.queue")
@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A job that has used up its attempts or failed permanently, and is no longer delivered.

    Attributes:
        id: The ID that `put` returned, or that of the handle that `submit` returned.
        value: The job's payload, or a function's arguments by name. It is `None` if the arguments contain secrets.
        attempts: The number of attempts that were made.
        function: The name of the function, or `None` for a plain job.
        failed_at: When the last attempt failed, by its worker's clock, or `None` if that was not stored.
        traceback: The end of the last attempt's traceback, if it raised an exception and the quota had room.
    """

    id: str
    value: Any
    attempts: int
    error: str
    """The error of the last attempt. It is empty if a full storage quota left no room for it."""
    _item: KeyValue = field(repr=False)
    """The stored key, which `retry` and `discard` use to detect concurrent changes."""
    function: str | None = None
    failed_at: datetime | None = None
    traceback: str = field(default="", repr=False)


@stored_as("QueueCounts", module="quorate.client.recipes.queue")
class QueueCounts(NamedTuple):
    """The number of jobs in each state of a queue, both plain jobs and function jobs.

    Attributes:
        waiting: Jobs that are ready to be taken, including those that are due and those of workers that have died.
        delayed: Jobs whose time has not come yet.
        in_flight: Jobs that a live worker has taken.
        dead: Dead letters.
    """

    waiting: int
    delayed: int
    in_flight: int
    dead: int


class JobInfo(NamedTuple):
    """What a listing shows of a job in any state. See `DeadLetter` for the fields."""

    id: str
    function: str | None
    value: Any
    attempts: int
    ready_at: datetime | None
    failed_at: datetime | None
    error: str
    traceback: str


@dataclass(slots=True)
class ChangeCounts:
    """The progress of a change to many jobs."""

    changed: int = 0
    unmarked: int = 0
    """How many of them were function jobs for whose cancellation marker the storage quota had no room."""


async def run_reads[T](etcd: EtcdClient, reads: Reads[T]) -> T:
    """Serve a generator of `quorate.net.wire.queue_stats`, and return its result."""
    try:
        requests = next(reads)
        while True:
            requests = reads.send(await _read_batch(etcd, requests))
    except StopIteration as stop:
        result: T = stop.value
        return result


async def _read_batch(etcd: EtcdClient, requests: Sequence[RangeRequest]) -> list[RangeResponse]:
    try:
        result = await etcd.read(etcd.txn, TxnRequest(success=[RequestOp(request_range=each) for each in requests]))
    except EtcdClientError as error:
        if error.error is not EtcdError.PERMISSION_DENIED or not requests[0].key.startswith(
            queue_stats.SESSIONS_PREFIX
        ):
            raise
        # A role that covers only a queue cannot read the keys of sessions, but any user can ask for their leases.
        leases = [LeaseTimeToLiveRequest(ID=int(queue_stats.lease_of(each.key[:-1]), 16)) for each in requests]
        return [RangeResponse(count=int((await etcd.read(etcd.lease_time_to_live, each)).TTL >= 0)) for each in leases]
    return [response.response_range for response in result.responses]


class AsyncQueueAdmin:
    """The administrative methods of `AsyncQueue`. The command `quorate queue` also uses the private ones."""

    def __init__(self, context: ClientContext, policy: QueuePolicy, function_policy: FunctionPolicy) -> None:
        self._context = context
        self._policy = policy
        self._function_policy = function_policy

    async def counts(self) -> QueueCounts:
        """Return the number of jobs in each state, as of a single revision. They are true even if no worker runs.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        reads = queue_stats.read_queue_stats(self._policy.root, self._policy.now_ms(), with_age=False)
        return QueueCounts(*(await run_reads(self._context.etcd, reads))[:4])

    async def dead_letters(self, limit: int | None = None) -> list[DeadLetter]:
        """Return the dead letters in queue order.

        Args:
            limit: The maximum number to return. `None` returns all of them.

        Raises:
            ValueError: `limit` is negative.
            Unavailable: The cluster did not respond within the timeout.
        """
        if limit is not None and limit < 0:
            raise ValueError(f"limit={limit}: must not be negative")
        if limit == 0:
            return []  # To the server, 0 means no limit.
        return [
            DeadLetter(job.id, job.value, job.attempts, job.error, item, job.function, job.failed_at, job.traceback)
            for item in await self._list("dead", limit)
            for job in [self._describe(item)]
        ]

    async def retry(self, letter: DeadLetter) -> None:
        """Return a dead letter to the queue and reset its attempt count.

        Args:
            letter: An entry of `dead_letters()`.

        Raises:
            Conflict: The dead letter has already been retried or discarded.
            Refused: The queue was not changed for another reason.
            OutcomeUnknown: No response arrived in time, so the job may have been requeued.
        """
        await self._update_dead_letter(letter, retry_op(self._policy.root, letter._item, self._policy.now_ms()))

    async def discard(self, letter: DeadLetter) -> None:
        """Delete a dead letter. The handle of a function job then raises `JobCancelled`.

        Args:
            letter: An entry of `dead_letters()`.

        Raises:
            Conflict: The dead letter has already been retried or discarded.
            Refused: The queue was not changed for another reason.
            OutcomeUnknown: No response arrived in time, so the job may have been deleted.
        """
        lease = await self._marker_lease([letter._item])
        await self._update_dead_letter(letter, discard_op(self._policy.root, letter._item, lease))

    async def _update_dead_letter(self, letter: DeadLetter, operation: RequestOp) -> None:
        commit = await self._context.commit([operation], [compare_unchanged(letter._item)])
        if not commit.succeeded:
            raise Conflict(f"job {letter.id} is no longer a dead letter of queue {self._policy.name!r}")

    # --- reading -----------------------------------------------------------------------------

    def _is_function(self, job: KeyValue) -> bool:
        return is_function_job(self._policy.root, job)

    def _describe(self, job: KeyValue) -> JobInfo:
        record = decode_record(job.value) if self._is_function(job) else JobRecord.decode(job.value)
        job_id, function, value = public_id(job_id_of(job)), None, None
        if isinstance(record, JobRecord):
            value = record.value
        else:
            job_id, function = public_function_id(job_id_of(job)), record.function
            with suppress(ValueError, RecursionError):
                value = None if record.secret else json.loads(bytes(record.arguments))
        times = _to_datetime(queue_stats.due_ms(job.key) or record.ready_ms), _to_datetime(record.failed_ms)
        return JobInfo(job_id, function, value, record.attempts, *times, record.error, record.traceback)

    async def _ranges(self, state: JobState) -> list[RangeRequest]:
        """Return the key ranges that hold the jobs that `counts` assigns to a state."""
        etcd, ranges = self._context.etcd, list[RangeRequest]()
        for root in self._policy.root, self._function_policy.root:
            due_end, taken = queue_stats.due_end(root, self._policy.now_ms()), root + b"taken/"
            if state in ("dead", "delayed"):
                ranges.append(
                    read_directory(root + b"dead/") if state == "dead" else read_directory(root + b"later/", due_end)
                )
                continue
            keys = await etcd.read(etcd.range, read_directory(taken, keys_only=True))
            sessions = [*queue_stats.count_by_session(root, keys)]
            orphans = await run_reads(etcd, queue_stats.read_orphans(root, sessions))
            ranges += [
                read_directory(taken + each + b"/") for each in sessions if (each in orphans) == (state == "waiting")
            ]
            if state == "waiting":
                ranges += [RangeRequest(key=root + b"later/", range_end=due_end), read_directory(root + b"waiting/")]
        return ranges

    async def _list(self, state: JobState, limit: int | None) -> list[KeyValue]:
        """Return the first jobs in a state: delayed ones by their time, and the others in queue order."""
        etcd, jobs = self._context.etcd, list[KeyValue]()
        for request in await self._ranges(state):
            request.limit = limit or 0
            jobs += (await etcd.read(etcd.range, request)).kvs
        return sorted(jobs, key=lambda job: (state == "delayed" and queue_stats.due_ms(job.key), job_id_of(job)))[
            :limit
        ]

    async def _find_dead(self, job_id: str) -> KeyValue | None:
        keys = [self._policy.dead_key(encode_key(job_id)), self._function_policy.dead_key(stored_function_id(job_id))]
        reads = [RangeRequest(key=key, range_end=prefix_range_end(key), limit=1) for key in keys]  # See `public_id`.
        found = (job for response in await _read_batch(self._context.etcd, reads) for job in response.kvs)
        return next((job for job in found if self._describe(job).id == job_id), None)

    # --- changing ----------------------------------------------------------------------------

    async def _marker_lease(self, jobs: Sequence[KeyValue]) -> int:
        count = sum(map(self._is_function, jobs))
        return count and await expiry_leases(self._context, CANCELLATION_TTL_S).get_lease(count)

    async def _change(self, jobs: Sequence[KeyValue], counts: ChangeCounts, *, retry: bool) -> None:
        """Retry or discard those of `jobs` that are unchanged, in one write. It needs no session, and so no space."""
        etcd, is_unmarked = self._context.etcd, False
        try:
            lease = 0 if retry else await self._marker_lease(jobs)
            changes = [
                retry_op(self._policy.root, job, self._policy.now_ms())
                if retry
                else discard_op(self._policy.root, job, lease)
                for job in jobs
            ]
            result = await etcd.txn(TxnRequest(success=changes))
        except EtcdClientError as error:
            if retry or error.error not in STORAGE_ERRORS:
                raise
            result, is_unmarked = (
                await etcd.txn(TxnRequest(success=[discard_op(self._policy.root, job, 0) for job in jobs])),
                True,
            )
        changed = [job for job, each in zip(jobs, result.responses, strict=True) if each.response_txn.succeeded]
        counts.changed += len(changed)
        counts.unmarked += is_unmarked * sum(map(self._is_function, changed))

    async def _change_all(self, states: Sequence[JobState], counts: ChangeCounts, *, retry: bool) -> None:
        """Retry or discard the jobs in these states, except those that enter a range after its first read."""
        etcd = self._context.etcd
        for state in states:
            for request in await self._ranges(state):
                request.limit, request.keys_only = BATCH_SIZE if retry else KEYS_PAGE_SIZE, not retry
                revision = 0
                while (page := await etcd.read(etcd.range, request)).kvs:
                    revision = revision or page.header.revision
                    jobs = [job for job in page.kvs if job.mod_revision <= revision]
                    while batch := limit_to_txn_size(jobs[:BATCH_SIZE]) or jobs[:1]:
                        await self._change(batch, counts, retry=retry)
                        del jobs[: len(batch)]
                    if not page.more:
                        break
                    request.key = page.kvs[-1].key + b"\0"


def _to_datetime(time_ms: int) -> datetime | None:
    is_valid = 0 < time_ms < 253_402_300_800_000  # the year 10000
    return datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time_ms) if is_valid else None
