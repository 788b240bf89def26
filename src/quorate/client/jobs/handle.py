"""Handles through which a producer follows a function job: its status, its result, and its cancellation."""

from __future__ import annotations

import asyncio
import enum
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Generic, NamedTuple, TypeVar, cast

import msgspec

from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, documented_like
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.jobs.function_job import FunctionPolicy, stored_function_id
from quorate.client.kv.expiry import expiry_leases
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import prefix_range_end
from quorate.client.shared.wait_timeout import has_passed, wait_deadline
from quorate.client.shared.watch_recovery import wait_for_deletions
from quorate.common.duration import Duration, to_seconds
from quorate.errors import QuorateError
from quorate.net.wire.etcd.etcd_pb2 import Compare, KeyValue, RangeRequest, RequestOp, TxnRequest
from quorate.net.wire.job_records import CANCELLATION_TTL_S, CANCELLED, compare_unchanged, decode_record

R = TypeVar("R")
JOB_ID: Final = re.compile(r"\d{3}-\d{15}-[0-9a-f]{8}-\d+", re.ASCII)


class JobStatus(enum.StrEnum):
    """The state of a function job."""

    WAITING = "waiting"
    """A worker can take the job."""
    DELAYED = "delayed"
    """The job waits for its time, or for a retry."""
    RUNNING = "running"
    """A worker has taken the job. If that worker has died, the status remains until another recovers the job."""
    SUCCEEDED = "succeeded"
    """The job is done, and its result is kept."""
    DEAD = "dead"
    """The job is a dead letter."""
    CANCELLED = "cancelled"
    """The job was cancelled, discarded or purged in the last 24 hours."""
    FINISHED_OR_UNKNOWN = "finished_or_unknown"
    """The cluster has no record of the job, as after a success without `keep_result`."""


_PENDING: Final = (JobStatus.WAITING, JobStatus.DELAYED, JobStatus.RUNNING)


class JobFailed(QuorateError):
    """The job is a dead letter. The message has its last error, and a note has the worker's traceback."""


class JobCancelled(QuorateError):
    """The job was cancelled, discarded or purged."""


class JobPending(QuorateError, TimeoutError):
    """The cluster confirmed that the job had not finished when the timeout expired. It still runs later."""


class ResultNotKept(QuorateError):
    """The cluster has no result for the job: its function has no `keep_result`, or the result has expired."""


class JobLocation(NamedTuple):
    """The state of a function job at one revision."""

    status: JobStatus
    item: KeyValue
    """The job's key, its outcome, or its entry in the index of delayed jobs. A waiting or taken job has no value."""
    revision: int


async def locate_job(context: ClientContext, policy: FunctionPolicy, job_id: bytes) -> JobLocation:
    """Find a job in one read. Only the keys of taken jobs are searched, and the workers' slots bound their number."""
    keys = {
        JobStatus.WAITING: policy.waiting_key(job_id),
        JobStatus.DELAYED: policy.index_prefix + job_id,
        JobStatus.DEAD: policy.dead_key(job_id),
        JobStatus.SUCCEEDED: policy.outcome_prefix + job_id,
    }
    taken = policy.root + b"taken/"
    request = TxnRequest(
        compare=[Compare(key=key, target=Compare.VERSION, result=Compare.EQUAL, version=0) for key in keys.values()],
        success=[RequestOp(request_range=RangeRequest(key=taken, range_end=prefix_range_end(taken), keys_only=True))],
        failure=[
            RequestOp(request_range=RangeRequest(key=key, keys_only=status is JobStatus.WAITING))
            for status, key in keys.items()
        ],
    )
    response = await context.etcd.read(context.etcd.txn, request)
    revision = response.header.revision
    for status, read in zip([JobStatus.RUNNING] if response.succeeded else keys, response.responses, strict=True):
        for item in read.response_range.kvs:
            if item.key.endswith(job_id):
                if status is JobStatus.DELAYED and item.value <= policy.delayed_prefix(policy.now_ms()):
                    return JobLocation(JobStatus.WAITING, item, revision)
                return JobLocation(JobStatus.CANCELLED if item.value == CANCELLED else status, item, revision)
    return JobLocation(JobStatus.FINISHED_OR_UNKNOWN, KeyValue(), revision)


class AsyncJobHandle(Generic[R]):
    """Refers to a function job, for asyncio code. `AsyncQueue.submit` and `AsyncQueue.job` return it.

    Example:
        ```python
        job = await client.queue("prices").submit(add_tax, Decimal(10))
        print(await job.result(timeout=30))
        ```
    """

    def __init__(
        self, context: ClientContext, policy: FunctionPolicy, job_id: str, function: Callable[..., Any] | None
    ) -> None:
        self._context = context
        self._policy = policy
        self._id = job_id
        self._function = function

    @property
    def id(self) -> str:
        """The job's ID, with which `Queue.job` finds it again."""
        return self._id

    def __repr__(self) -> str:
        return f"job {self._id} of queue {self._policy.name!r}"

    async def status(self) -> JobStatus:
        """Return the job's current state.

        Raises:
            Unavailable: The cluster did not respond within the timeout.
        """
        return (await locate_job(self._context, self._policy, stored_function_id(self._id))).status

    async def _read(self) -> tuple[JobStatus, bytes]:
        """Return the job's state with its record or its outcome. Raises `Unavailable`."""
        etcd, job_id = self._context.etcd, stored_function_id(self._id)
        while True:
            status, item, _ = await locate_job(self._context, self._policy, job_id)
            if status not in _PENDING:
                return status, item.value
            key = item.value + job_id if item.key.startswith(self._policy.index_prefix) else item.key
            if jobs := (await etcd.read(etcd.range, RangeRequest(key=key))).kvs:
                return status, jobs[0].value

    async def wait(self, timeout: Duration | None = None) -> JobStatus:
        """Wait until the job has finished, including its retries.

        Args:
            timeout: Seconds to wait. `None` waits forever, even through outages; 0 checks once.

        Returns:
            `SUCCEEDED` if the result is kept, and otherwise `FINISHED_OR_UNKNOWN`.

        Raises:
            JobFailed: The job is a dead letter.
            JobCancelled: The job was cancelled, discarded or purged.
            JobPending: The job had not finished after the timeout.
            Unavailable: The cluster did not respond for 2 seconds after the timeout.
        """
        return (await self._wait(timeout)).status

    async def result(self, timeout: Duration | None = None) -> R:
        """Wait as `wait` does, with the same exceptions, and return the function's result.

        Args:
            timeout: Seconds to wait. `None` waits forever, even through outages; 0 checks once.

        Raises:
            ResultNotKept: The function has no `keep_result`, or the result has expired.
            ValueError: The result does not match the function's return type.
        """
        return self._decode_result(await self._read_result(timeout))

    async def _read_result(self, timeout: Duration | None) -> bytes:
        from quorate.objects.model.job_calls import job_options  # It is slow to import.

        if self._function is not None and not job_options(self._function).keep_result_s:
            raise ResultNotKept(f"{self._function.__name__} keeps no result: give its activity a `keep_result`")
        status, item, _ = await self._wait(timeout)
        if status is not JobStatus.SUCCEEDED:
            raise ResultNotKept(f"{self} has no result: it has expired or was not kept, or the job is unknown")
        return bytes(msgspec.json.decode(item.value, type=dict[str, msgspec.Raw])["result"])

    def _decode_result(self, data: bytes) -> R:
        from quorate.objects.model.job_calls import decode_job_result

        return cast(R, msgspec.json.decode(data) if self._function is None else decode_job_result(self._function, data))

    async def _wait(self, timeout: Duration | None) -> JobLocation:
        etcd = self._context.etcd
        backoff = etcd.backoff()
        async with wait_deadline(to_seconds(timeout), f"wait for {self}", etcd.failover) as deadline_s:
            while True:
                is_last_read = has_passed(deadline_s)
                try:
                    status, item, revision = location = await locate_job(
                        self._context, self._policy, stored_function_id(self._id)
                    )
                except EtcdClientError as error:
                    if not error.is_transient:
                        raise
                    await backoff.sleep()
                    continue
                if status not in _PENDING or is_last_read:
                    break
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline_s):
                        await wait_for_deletions(etcd, item.key, b"", revision)
        if status in _PENDING:
            raise JobPending(f"{self} is still {status}")
        if status is JobStatus.CANCELLED:
            raise JobCancelled(f"{self} was cancelled, discarded or purged")
        if status is JobStatus.DEAD:
            record = decode_record(item.value)
            failure = JobFailed(f"{self} failed on attempt {record.attempts}: {record.error}")
            if record.traceback:
                failure.add_note(record.traceback)
            raise failure
        return location

    async def cancel(self) -> bool:
        """Remove the job if it is waiting or delayed, which includes the time before a retry.

        Returns:
            Whether the job is cancelled now. It is not if a worker has taken it, or if it has finished.

        Raises:
            Refused: The job was not cancelled.
            OutcomeUnknown: The job may have been cancelled. It is safe to call this again.
        """
        context, policy, job_id = self._context, self._policy, stored_function_id(self._id)
        while True:
            status, item, _ = await locate_job(context, policy, job_id)
            if status not in (JobStatus.WAITING, JobStatus.DELAYED):
                return status is JobStatus.CANCELLED
            is_indexed = item.key.startswith(policy.index_prefix)
            job = KeyValue(key=item.value + job_id) if is_indexed else item
            lease = await expiry_leases(context, CANCELLATION_TTL_S).get_lease()
            changes = policy.finish_op(job, CANCELLED, lease).request_txn.success
            if (await context.etcd.txn(TxnRequest(compare=[compare_unchanged(item)], success=changes))).succeeded:
                return True


class JobHandle(SyncWrapper[AsyncJobHandle[R]]):
    """Refers to a function job, for blocking code. `Queue.submit` and `Queue.job` return it.

    Example:
        ```python
        job = client.queue("prices").submit(add_tax, Decimal(10))
        print(job.result(timeout=30))
        ```
    """

    status = blocking(AsyncJobHandle[Any].status)
    _read = blocking(AsyncJobHandle[Any]._read)
    wait = blocking(AsyncJobHandle[Any].wait)
    cancel = blocking(AsyncJobHandle[Any].cancel, is_write=True)

    @documented_like(AsyncJobHandle.result)
    def result(self, timeout: Duration | None = None) -> R:
        # Decode in the caller's thread, because validators may block, use a database connection or call the client.
        return self._wrapped._decode_result(self._current_portal.run(self._wrapped._read_result(timeout)))

    @property
    def id(self) -> str:
        """The job's ID, with which `Queue.job` finds it again."""
        return self._wrapped.id

    def __repr__(self) -> str:
        return repr(self._wrapped)
