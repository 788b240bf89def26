"""The jobs of a queue: their keys, and the handles through which workers complete them.

A job is a single key from when it is added until it is done. Each state change moves the key in one transaction:

```text
quorate/queues/NAME/waiting/RANK/ID              ready; workers take the first key
quorate/queues/NAME/later/TIME/RANK/ID           delayed until TIME, in Unix milliseconds
quorate/queues/NAME/taken/SESSION/NUMBER/RANK/ID held by a worker while its session lives
quorate/queues/NAME/dead/RANK/ID                 a dead letter
quorate/queues/NAME/dedup/DEDUP_ID               not a job: holds a job's RANK/ID until its lease expires
```

RANK sorts by priority and ID by insertion order. Neither ever changes, so a job that returns to the queue regains its
original position. The value is JSON (see `quorate.net.wire.job_records`). If it contains pydantic models with unset
fields, the ID ends with `~` and a compressed bitmap of these. The ID is the only place for it that earlier clients
preserve and keep out of `job.value`.
"""

from __future__ import annotations

import asyncio
import binascii
import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from traceback import format_exception
from types import TracebackType
from typing import Any, Final, Self, TypeVar

from quorate.client.concurrency.cancel_scope import CancelScope
from quorate.client.concurrency.handoff import AcquisitionHandoff, Release, current_statement, tracked_exit
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.shutdown_signals import ShutdownWatch
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, documented_like
from quorate.client.etcd.errors import STORAGE_ERRORS, EtcdClientError
from quorate.client.recipes.wait_queue import REJECTED_RETRY_DELAY_S, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.session import Session
from quorate.client.shared.values import from_json_value, to_json_value
from quorate.common.duration import Duration, to_seconds
from quorate.common.retry_policy import RetryPolicy
from quorate.common.runtime.random_source import RandomSource
from quorate.common.text import get_logger
from quorate.errors import ClientClosed, LockLost, QuorateError
from quorate.net.wire.etcd.etcd_pb2 import KeyValue, RequestOp, TxnRequest
from quorate.net.wire.job_records import (
    JobRecord,
    compare_unchanged,
    delete_job_op,
    job_id_of,
    move_job_op,
    public_id,
    without_growth,
)

T = TypeVar("T")
LOG: Final = get_logger("quorate.client.queue")
WORKER_LOST: Final = "its worker disappeared"
MAX_ERROR_LENGTH: Final = 500
MAX_TRACEBACK_BYTES: Final = 3000
"""With its error, a dead letter thus usually grows by less than the 4 KiB that a full quota admits."""
MAX_NAME_LENGTH: Final = 1000
MAX_JOB_BYTES: Final = 256 << 10
"""The limit for the record of a new job, without its time."""
WATCH_DELAY_S: Final = 0.1
"""A job's key is watched only after this delay, so short jobs need no watch. This is safe because a deleted job is not
delivered to another worker.
"""


def encode_job(value: Any, ready_ms: int) -> tuple[bytes, bytes]:
    """Return a new job's record, and the suffix of its ID. Raises `TypeError` or `ValueError`."""
    has_models = False

    def convert(item: object) -> Any:
        nonlocal has_models
        plain = to_json_value(item)
        has_models |= isinstance(plain, dict | list)
        return plain

    data = JobRecord(value).encode(convert)
    if len(data) > MAX_JOB_BYTES:
        raise ValueError(f"a job of {len(data)} bytes: expected {MAX_JOB_BYTES} at most; keep its data elsewhere")
    data = b'%b,"ready_ms":%d}' % (data[:-1], ready_ms)
    if has_models:
        from quorate.values.stored_records import unset_members  # It would slow down the start of the command line.

        if bitmap := unset_members(value, JobRecord.decode(data).value, to_json_value):
            return data, b"~" + urlsafe_b64encode(zlib.compress(bitmap, wbits=-15)).rstrip(b"=")
    return data, b""


def _decode_payload(job: KeyValue, as_type: Any) -> Any:
    """Convert a job's payload to a type, and restore the unset fields of its models. Raises `ValueError`."""
    from quorate.values.stored_records import restore_unset

    plain = JobRecord.decode(job.value).value  # The caller may have changed the copy in `job.value`.
    value = from_json_value(plain, as_type)
    if suffix := job_id_of(job).partition(b"~")[2]:
        with suppress(zlib.error, binascii.Error):  # Another tool chose the ID.
            bitmap = zlib.decompressobj(-15).decompress(urlsafe_b64decode(suffix + b"=="), MAX_JOB_BYTES)
            restore_unset(value, plain, to_json_value, bitmap)
    return value


def _describe(error: BaseException) -> str:
    """Return the exception's type and message as text that can be stored and printed.  Never raises."""
    try:
        message = str(error)
    except Exception:
        message = "<exception str() failed>"
    text = f"{type(error).__name__}: {message}" if message else type(error).__name__
    return text[:MAX_ERROR_LENGTH].encode(errors="backslashreplace").decode()


def _format_traceback(error: BaseException) -> str:
    """Return the end of the exception's traceback. Never raises."""
    try:
        text = "".join(format_exception(error))
    except Exception:
        return ""
    return text.encode(errors="backslashreplace")[-MAX_TRACEBACK_BYTES:].decode(errors="ignore")


def requeue_op(job: KeyValue, key: bytes) -> RequestOp:
    """Return an operation that moves a job to `key`, and does not count its latest attempt."""
    record = JobRecord.decode(job.value)
    record = replace(record.moved_to(key), attempts=max(record.attempts - 1, 0))
    return move_job_op(job, key, without_growth(job, record))


class QueuePolicy:
    """The key layout and retry policy of one job queue."""

    def __init__(self, name: str, retries: RetryPolicy, wall_clock: Callable[[], float], random: RandomSource) -> None:
        self.name = name
        self.root = recipe_prefix("queues", name)
        if len(name) > MAX_NAME_LENGTH:  # A transaction repeats the name in hundreds of keys.
            raise ValueError(f"a queue name of {len(name)} characters: expected {MAX_NAME_LENGTH} at most")
        self._retries = retries
        self._random = random
        self._wall_clock = wall_clock
        self.format_traceback: Callable[[BaseException], str] = _format_traceback
        """The simulator replaces this, because file names would make a run depend on the machine."""

    def now_ms(self) -> int:
        return int(self._wall_clock() * 1000)

    def waiting_key(self, job_id: bytes, delay: Duration = 0.0) -> bytes:
        """Return the key for a job that becomes ready after `delay`."""
        delay_s = to_seconds(delay)
        if delay_s <= 0:
            return self.root + b"waiting/" + job_id
        return self.delayed_prefix(self.now_ms() + int(delay_s * 1000)) + job_id

    def delayed_prefix(self, ready_ms: int) -> bytes:
        return self.root + b"later/%015d/" % ready_ms

    def dead_key(self, job_id: bytes) -> bytes:
        return self.root + b"dead/" + job_id

    def promote_op(self, job: KeyValue) -> RequestOp:
        """Return an operation that moves a delayed job to the waiting state."""
        return move_job_op(job, self.waiting_key(job_id_of(job)), job.value)

    def recover_ops(self, job: KeyValue) -> tuple[RequestOp, RequestOp]:
        """Return the `fail_job_ops` for a job whose worker's session has ended."""
        return self.fail_job_ops(job, WORKER_LOST)

    def fail_job_ops(
        self, job: KeyValue, error: str, cause: BaseException | None = None
    ) -> tuple[RequestOp, RequestOp]:
        """Return two operations that each requeue a failed job, or make it a dead letter if it has no attempts left.

        The second omits the error. It is for a full quota, whose headroom cannot hold the errors of a whole backlog.
        """
        record = JobRecord.decode(job.value)
        record = JobRecord(record.value, max(record.attempts, 1), ready_ms=record.ready_ms)
        delay_s = self._retries.delay_s(record.attempts, self._random)
        key = self.dead_key(job_id_of(job)) if delay_s is None else self.waiting_key(job_id_of(job), delay_s)
        if_full = without_growth(job, record := record.moved_to(key))
        record = replace(record, error=error[:MAX_ERROR_LENGTH])
        if delay_s is None:
            traceback = "" if cause is None else self.format_traceback(cause)
            record = replace(record, failed_ms=self.now_ms(), traceback=traceback)
        return move_job_op(job, key, record.encode()), move_job_op(job, key, if_full)


class AsyncJob:
    """A job that this client has taken from a queue, for asyncio code.

    Process it in an `async with` block. The job is done when the block ends normally. If the block raises, the attempt
    counts as failed, and the job is retried or becomes a dead letter. That includes `SystemExit` and cancellation,
    as by a timeout, because the job itself may cause them every time. `KeyboardInterrupt`, and a cancellation that
    follows SIGINT or SIGTERM, return the job without counting the attempt, as `requeue` does.

    If the job is lost, the task in the block is cancelled and the block raises `LockLost`.

    Example:
        ```python
        async with client.queue("jobs").get() as job:
            await resize(job.value)
        ```
    """

    def __init__(self, context: ClientContext, policy: QueuePolicy, session: Session, item: KeyValue) -> None:
        self._context = context
        self._policy = policy
        self._session = session
        self._item = item
        self._record = JobRecord.decode(item.value)
        self._is_finished = False
        self._is_committed = False
        self._unsubscribe: Callable[[], object] = lambda: None
        self._cancel_scope = CancelScope(self._lost_error)
        self._interrupt_block: Callable[[], None] = self._cancel_scope.interrupt
        """Aborts the running `with` block when the job is lost."""
        self._is_deleted = False
        self._stop_watching = session.on_deleted(item.key, item.mod_revision, self._on_deleted, WATCH_DELAY_S)
        self._shutdown = ShutdownWatch()
        # Otherwise, closing the client before the caller has received the job would look like a crash.
        context.unfinished[item.key] = lambda: self._send(self._requeue_op())

    def _hand_over(self, shutdown: ShutdownWatch) -> None:
        """Note that the caller has received the job, and whether a signal has arrived since it asked for one."""
        self._context.unfinished.pop(self._item.key, None)
        self._shutdown = shutdown

    def _requeue_op(self, delay: Duration = 0.0) -> RequestOp:
        return requeue_op(self._item, self._policy.waiting_key(job_id_of(self._item), delay))

    async def _send(self, operation: RequestOp) -> None:
        await self._context.etcd.txn(TxnRequest(compare=[compare_unchanged(self._item)], success=[operation]))

    @property
    def value(self) -> Any:
        """The payload that was passed to `put`: bytes, text or a decoded JSON value."""
        return self._record.value

    def json(self, as_type: type[T]) -> T:
        """Return the payload converted to a type, such as `datetime`, `list[UUID]` or a dataclass.

        The fields that were unset in a pydantic model are unset again.

        Raises:
            ValueError: The payload does not match the type, or a field seems to have been renamed.
        """
        value: T = _decode_payload(self._item, as_type)
        return value

    @property
    def id(self) -> str:
        """The ID that `put` returned. It is the same for every attempt."""
        return public_id(job_id_of(self._item))

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return max(self._record.attempts, 1)  # See `without_growth`.

    @property
    def token(self) -> int:
        """The fencing token, which is greater than those of all earlier attempts."""
        return self._item.create_revision

    @property
    def held(self) -> bool:
        """Whether this client still holds the job and, by the local clock, its lease cannot have expired."""
        return not self._is_finished and not self._is_deleted and self._session.is_live

    @property
    def _is_lost(self) -> bool:
        """Whether this client lost the job before finishing it."""
        return not self._is_finished and not self.held

    def _on_deleted(self) -> None:
        self._is_deleted = True
        self._interrupt_block()

    def _lost_error(self) -> LockLost:
        """Return the exception that reports the loss of this job."""
        message = f"job {self.id} of queue {self._policy.name!r} was lost: another client may process it now"
        return LockLost(self._session.explain(message))

    # --- completion ------------------------------------------------------------------------------------

    async def done(self) -> None:
        """Mark the job as done and remove it from the queue. The end of the `with` block calls this automatically.

        If the cluster rejects the change, the client keeps retrying for as long as it holds the job.

        Raises:
            LockLost: This client no longer holds the job.
        """
        await self._finish(delete_job_op(self._item))

    async def requeue(self, delay: Duration = 0.0) -> None:
        """Return the job to the queue without counting this attempt.

        If the cluster rejects the change, the client keeps retrying for as long as it holds the job.

        Args:
            delay: Seconds, or a `timedelta`, before a worker can take the job again.

        Raises:
            LockLost: This client no longer holds the job.
        """
        await self._finish(self._requeue_op(delay))

    async def _finish(self, operation: RequestOp, if_full: RequestOp | None = None) -> None:
        """Commit `operation`, or the smaller `if_full` once the cluster has rejected it for lack of space."""
        unfinished, key = self._context.unfinished, self._item.key
        if not self.held:
            unfinished.pop(key, None)
            raise self._lost_error()
        self._is_finished = True
        self._stop_watching()
        unfinished[key] = lambda: self._send(operation)

        def forget(task: asyncio.Task[None]) -> None:
            # A shutdown cancels the task while the session lives, and closing the client then sends the operation.
            if not (task.cancelled() and self._session.is_live):
                unfinished.pop(key, None)

        async def commit_with_retries() -> None:
            nonlocal operation, if_full
            while True:
                try:
                    commit = await self._session.exactly_once.commit([operation], [compare_unchanged(self._item)])
                    self._is_committed = commit.succeeded
                    return
                except ClientClosed:
                    return
                except EtcdClientError as error:
                    if if_full is not None and error.error in STORAGE_ERRORS:
                        LOG.warning("cannot store the error of job %s in %r: %s", self.id, self._policy.name, error)
                        operation, if_full = if_full, None
                        continue
                    # Keep retrying. A full disk may be freed later, and no other worker can take the job while this
                    # session lives.
                    LOG.warning("cannot finish job %s of queue %r yet: %s", self.id, self._policy.name, error)
                await asyncio.sleep(REJECTED_RETRY_DELAY_S)

        # Use a task, so that the job is released even if the caller is cancelled.
        task = self._session.spawn(commit_with_retries())
        task.add_done_callback(forget)
        await asyncio.wait([task])
        if not self._is_committed:
            raise self._lost_error() from (None if task.cancelled() else task.exception())

    def _make_releaser(self, error: BaseException | None = None) -> Release:
        """Return a function that requeues the job if it is still held.

        With an `error`, the attempt counts as failed.
        """

        async def give_back() -> None:
            await (self.requeue() if error is None else self._end_block(error))

        return lambda: self.held and self._session.spawn(give_back())

    async def __aenter__(self) -> Self:
        self._begin_block()
        self._cancel_scope.__enter__()
        self._shutdown.start()
        return self

    def _begin_block(self) -> None:
        """Prepare to interrupt the `with` block if the session ends. Raises `LockLost` if the job is no longer held."""
        if not self.held:
            raise self._lost_error()
        self._unsubscribe = self._session.on_end(self._interrupt_block)

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._shutdown.stop()
        try:
            self._cancel_scope.__exit__(exc_type, error, traceback)
        finally:
            await self._end_block(error)

    async def _end_block(self, error: BaseException | None) -> None:
        """Complete, fail or requeue the job at the end of a `with` block, depending on the block's exception.

        Raises:
            LockLost: The job was lost. This is not raised if the block has its own `error`.
        """
        self._unsubscribe()
        if self._is_finished:
            return
        if error is None:
            await self.done()
            return
        # If this fails, the job returns to the queue when the session ends.
        with suppress(QuorateError):
            is_shutdown = isinstance(error, asyncio.CancelledError) and self._shutdown.has_signal
            if is_shutdown or isinstance(error, KeyboardInterrupt):
                await self.requeue()
            else:
                await self._finish(*self._policy.fail_job_ops(self._item, _describe(error), error))


class Job(SyncWrapper[AsyncJob]):
    """A job that this client has taken from a queue, for blocking code.

    Process it in a `with` block. The job is done when the block ends normally. If the block raises, the attempt counts
    as failed, and the job is retried or becomes a dead letter. Only `KeyboardInterrupt` returns the job without
    counting the attempt, as `requeue` does.

    If the job is lost, client calls in the block and the end of the block raise `LockLost`.

    Example:
        ```python
        with client.queue("jobs").get() as job:
            resize(job.value)
        ```
    """

    def __init__(self, wrapped: AsyncJob, portal: Portal, queue: object) -> None:
        super().__init__(wrapped, portal)
        self._queue = queue  # keeps the client from being garbage collected, which would close it

    done = blocking(AsyncJob.done)
    requeue = blocking(AsyncJob.requeue)

    @property
    def value(self) -> Any:
        """The payload that was passed to `put`: bytes, text or a decoded JSON value."""
        return self._wrapped.value

    @documented_like(AsyncJob.json)
    def json(self, as_type: type[T]) -> T:
        return self._wrapped.json(as_type)

    @property
    def id(self) -> str:
        """The ID that `put` returned. It is the same for every attempt."""
        return self._wrapped.id

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self._wrapped.attempt

    @property
    def token(self) -> int:
        """The fencing token, which is greater than those of all earlier attempts."""
        return self._wrapped.token

    @property
    def held(self) -> bool:
        """Whether this client still holds the job and its lease is guaranteed not to have expired, by the local clock.

        This is false in a forked child, because the job stays with the parent.
        """
        return self._portal.is_current_process and self._wrapped.held

    def __enter__(self) -> Self:
        portal, job = self._portal, self._wrapped
        give_back = job._make_releaser(InterruptedError("the `with` block was interrupted while it began or ended"))

        def release() -> None:
            portal.remove_guard(job)
            give_back()

        try:
            if (statement := current_statement(self)) is not None:
                AcquisitionHandoff(portal, statement).supervise(release)
            job._interrupt_block = portal.add_guard(job)
            job._begin_block()
        except BaseException:
            portal.remove_guard(job)
            portal.call_soon(give_back)
            raise
        return self

    @tracked_exit
    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._portal.remove_guard(self._wrapped)
        try:
            self._portal.run_cleanup(self._wrapped._end_block(error))
        except ClientClosed:  # the job returns to the queue when the session ends
            if error is None:
                raise
