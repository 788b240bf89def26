"""Adds function jobs to a queue: encodes a call, and applies the options of `Queue.options`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import datetime
from math import ceil
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar, overload
from uuid import UUID

import msgspec

from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, wrapping
from quorate.client.jobs.function_job import FunctionPolicy
from quorate.client.jobs.handle import AsyncJobHandle, JobHandle
from quorate.client.jobs.job import MAX_JOB_BYTES
from quorate.client.jobs.transitions import JobProducer, NewJob
from quorate.client.kv.expiry import whole_seconds
from quorate.client.objects.tracing import with_trace_headers
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import encode_key
from quorate.common.duration import Duration, to_seconds
from quorate.net.wire.job_records import FunctionRecord, encode_record, public_function_id

P = ParamSpec("P")
R = TypeVar("R")
MAX_PRIORITY: Final = 99
MAX_DEDUP_ID_BYTES: Final = 512
DEDUP_WINDOW_S: Final = 300.0
MAX_DELAY_S: Final = 1e10

DedupId: TypeAlias = str | int | UUID
"""Identifies a job, so that a queue does not add it twice."""


def rank_of(priority: int) -> bytes:
    """Return the part of a job's key that sorts higher priorities first. Raises `ValueError`."""
    if abs(priority) > MAX_PRIORITY:
        raise ValueError(f"priority {priority}: expected -{MAX_PRIORITY} to {MAX_PRIORITY}")
    return b"%03d" % (MAX_PRIORITY - priority)


def dedup_key(root: bytes, dedup_id: DedupId | None) -> bytes:
    """Return the key that marks a deduplication ID as used, or nothing for None. Raises `TypeError` or `ValueError`."""
    if dedup_id is None:
        return b""
    if not isinstance(dedup_id, str | int | UUID):
        raise TypeError(f"dedup_id={dedup_id!r}: expected a str, an int or a UUID")
    if dedup_id == "" or len(encoded := encode_key(str(dedup_id))) > MAX_DEDUP_ID_BYTES:
        raise ValueError(f"dedup_id={dedup_id!r:.50}: expected 1 to {MAX_DEDUP_ID_BYTES} bytes")
    return root + b"dedup/" + encoded


def encode_call(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> FunctionRecord:
    """Return the record of a new job, with the caller's trace context. Raises `TypeError`."""
    from quorate.objects.model.job_calls import encode_job_call  # It would slow down the start of the command line.

    name, arguments, is_secret = encode_job_call(function, args, kwargs)
    trace = dict(with_trace_headers({})) or None
    return FunctionRecord(name, msgspec.Raw(arguments), 0, 0, 0, secret=is_secret, trace=trace)


class AsyncSubmitter:
    """Submits function jobs with the options of `AsyncQueue.options`, for asyncio code."""

    def __init__(
        self,
        context: ClientContext,
        policy: FunctionPolicy,
        priority: int = 0,
        delay: Duration = 0.0,
        at: datetime | None = None,
        dedup_id: DedupId | None = None,
        dedup_window: Duration = DEDUP_WINDOW_S,
    ) -> None:
        self._delay_s = to_seconds(delay)
        if not isinstance(self._delay_s, int | float) or not abs(self._delay_s) < MAX_DELAY_S:
            raise ValueError(f"delay={delay!r}: expected a timedelta or seconds below 1e10; pass a datetime as at=...")
        if at is not None and (self._delay_s or not isinstance(at, datetime) or at.utcoffset() is None):
            raise ValueError(f"at={at!r}: expected a datetime with a time zone, and no delay")
        self._context = context
        self._policy = policy
        self._at_ms = 0 if at is None else ceil(at.timestamp() * 1000)
        self._rank = rank_of(priority)
        self._dedup_key = dedup_key(policy.root, dedup_id)
        self._dedup_window_s = whole_seconds("dedup_window", dedup_window)

    @overload
    async def submit(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> AsyncJobHandle[R]: ...

    @overload
    async def submit(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> AsyncJobHandle[R]: ...

    async def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> AsyncJobHandle[Any]:
        """Add a job that calls `function`, as the queue's `submit` does."""
        return self._handle(await self._add(encode_call(function, args, kwargs)), function)

    def _handle(self, job_id: str, function: Callable[..., Any]) -> AsyncJobHandle[Any]:
        return AsyncJobHandle(self._context, self._policy, job_id, function)

    async def _add(self, record: FunctionRecord) -> str:
        """Add a job, and return its ID."""
        if (size := len(record.arguments)) > MAX_JOB_BYTES:
            raise ValueError(f"arguments of {size} bytes: expected {MAX_JOB_BYTES} at most; keep the data elsewhere")
        policy, now_ms = self._policy, self._policy.now_ms()
        record.ready_ms = max(now_ms, self._at_ms, now_ms + ceil(self._delay_s * 1000))
        is_delayed = record.ready_ms > now_ms
        job = NewJob(
            policy.delayed_prefix(record.ready_ms) if is_delayed else policy.waiting_key(b""),
            self._rank,
            encode_record(record),
            b"",
            self._dedup_key and self._dedup_key + b"/" + encode_key(record.function),
            self._dedup_window_s,
            policy.index_prefix if is_delayed else b"",
        )
        return public_function_id((await self._context.get_shared(JobProducer, policy.root).put([job]))[0])


class Submitter(SyncWrapper[AsyncSubmitter]):
    """Submits function jobs with the options of `Queue.options`, for blocking code."""

    _add = blocking(AsyncSubmitter._add, is_write=True)
    _handle = wrapping(JobHandle[Any], AsyncSubmitter._handle)

    @overload
    def submit(
        self, function: Callable[P, Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> JobHandle[R]: ...

    @overload
    def submit(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> JobHandle[R]: ...

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> JobHandle[Any]:
        """Add a job that calls `function`, as the queue's `submit` does."""
        # Encode in the caller's thread, because validators may block, use a database connection or call the client.
        return self._handle(self._add(encode_call(function, args, kwargs)), function)
