"""Moves the jobs of a queue that are ready again: delayed jobs that are due, and the jobs of workers that have died.

The cluster does not move jobs by itself, so every consumer does this work. Each move is conditional, so that several
consumers can attempt the same one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from heapq import nsmallest
from itertools import accumulate
from math import inf
from typing import Final

from quorate.client.etcd.errors import STORAGE_ERRORS, EtcdClientError
from quorate.client.jobs.job import QueuePolicy
from quorate.client.shared.context import ClientContext
from quorate.client.shared.session import SESSIONS_PREFIX
from quorate.client.shared.values import prefix_range_end
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    KeyValue,
    RangeRequest,
    RequestOp,
    ResponseOp,
    TxnRequest,
    WatchCreateRequest,
)
from quorate.net.wire.job_records import job_id_of
from quorate.net.wire.queue_stats import count_by_session, due_end, due_ms, read_directory

MAX_TXN_BYTES: Final = 1 << 20
"""The maximum size of the jobs in one transaction. etcd accepts requests of up to 1.5 MiB."""
JOB_OVERHEAD_BYTES: Final = 16 << 10
"""Added to each job's size, so that a transaction has at most 64 jobs. etcd's limit is 128 operations."""
TAKE_BATCH_SIZE: Final = 16
POLL_INTERVAL_S: Final = 1.0
"""How often a queue is checked for jobs whose workers have died."""
MAX_SEARCH_S: Final = 0.8
"""How long a consumer that is out of time searches the remaining due jobs for the most urgent ones."""
SEARCH_PAGE_SIZE: Final = 5000


class JobUpkeep:
    """Promotes the delayed jobs of one queue, recovers the jobs of dead workers, and waits for new jobs."""

    def __init__(self, context: ClientContext, policy: QueuePolicy, is_out_of_time: Callable[[], bool]) -> None:
        """`is_out_of_time` returns whether the consumer can no longer wait for jobs that it does not need yet."""
        self._context = context
        self._policy = policy
        self._is_out_of_time = is_out_of_time
        self._waiting_prefix = policy.waiting_key(b"")
        self._delayed_prefix = policy.root + b"later/"
        self._taken_prefix = policy.root + b"taken/"
        self.read_next_due_op = RequestOp(request_range=read_directory(self._delayed_prefix, limit=1, keys_only=True))
        self.next_due_ms = 0
        """When the earliest delayed job is due, in Unix milliseconds, or 0 if there is none."""
        self._searched_until = self._searched_min_id = b""
        """The last search left no delayed job before this key whose ID is less than this one."""
        self._worker_count = 1
        self._last_recovery_s = 0.0
        self.last_move_s = -inf
        """The loop time at which the cluster last responded to a move of due or waiting jobs."""

    def is_due(self, response: ResponseOp) -> bool:
        """Record the response to `read_next_due_op`, and return whether a delayed job is due."""
        jobs = response.response_range.kvs
        self.next_due_ms = due_ms(jobs[0].key) if jobs else 0
        return bool(jobs) and self.next_due_ms <= self._policy.now_ms()

    async def move_due(self, candidates: Sequence[KeyValue]) -> None:
        """Move all due jobs to the waiting state, because the last of them may have the highest priority.

        If a caller's time runs out first, move only the most urgent of the remaining ones. The previous search for them
        is continued if it shows that the waiting `candidates` are more urgent than the jobs that it left.
        """
        key, range_end = self._delayed_prefix, due_end(self._policy.root, self._policy.now_ms())
        etcd, limit = self._context.etcd, TAKE_BATCH_SIZE
        backoff = etcd.backoff()
        while not self._is_out_of_time():
            page = await etcd.range(RangeRequest(key=key, range_end=range_end, limit=limit))
            if not (jobs := limit_to_txn_size(page.kvs)):
                return
            has_moved_last = await self._move_to_waiting(jobs)
            if len(jobs) == len(page.kvs) and not page.more:
                return
            key = jobs[-1].key + b"\0"
            if has_moved_last:
                # Few large jobs fit into a transaction, and the rest of a page is read again.
                limit = min(2 * len(jobs), MAX_TXN_BYTES // JOB_OVERHEAD_BYTES)
            else:
                # Another consumer is moving the same jobs. Sending them too would only slow it down.
                limit = 1
                await backoff.sleep()
        if candidates and job_id_of(candidates[-1]) <= self._searched_min_id:
            key = max(key, self._searched_until)
        else:
            self._searched_min_id = b"\xff"
        await self._move_most_urgent(key, range_end)

    async def _move_most_urgent(self, key: bytes, range_end: bytes) -> None:
        """Move enough delayed jobs for one take. Their keys show their order, and are much faster to read than move."""
        etcd, loop = self._context.etcd, asyncio.get_running_loop()
        until_s, urgent = loop.time() + MAX_SEARCH_S, list[KeyValue]()
        while True:
            page = await etcd.range(RangeRequest(key=key, range_end=range_end, limit=SEARCH_PAGE_SIZE, keys_only=True))
            self.last_move_s = loop.time()
            urgent = nsmallest(TAKE_BATCH_SIZE, [*urgent, *page.kvs], key=job_id_of)
            key = page.kvs[-1].key + b"\0" if page.more else range_end
            if not page.more or loop.time() >= until_s:
                break
        self._searched_until = key
        if len(urgent) == TAKE_BATCH_SIZE:
            self._searched_min_id = min(self._searched_min_id, job_id_of(urgent[-1]))
        reads = [RequestOp(request_range=RangeRequest(key=job.key)) for job in urgent]
        response = await etcd.txn(TxnRequest(success=reads))
        jobs = [job for read in response.responses for job in read.response_range.kvs]
        while batch := limit_to_txn_size(jobs):
            await self._move_to_waiting(batch)
            del jobs[: len(batch)]

    async def _move_to_waiting(self, jobs: Sequence[KeyValue]) -> bool:
        """Move delayed jobs in one transaction. Return False if another consumer has already moved the last one."""
        moves = [self._policy.promote_op(job) for job in jobs]
        response = await self._context.etcd.txn(TxnRequest(success=moves))
        self.last_move_s = asyncio.get_running_loop().time()
        return response.responses[-1].response_txn.succeeded

    async def recover_orphans(self, wanted: int, *, is_shared: bool) -> None:
        """Requeue the jobs of workers whose sessions have ended, counting their attempts as failed.

        If the work `is_shared`, the interval between checks is multiplied by the number of busy consumers. Once a
        caller's time has run out, only the `wanted` jobs of the current take are requeued.
        """
        now_s, consumers = asyncio.get_running_loop().time(), self._worker_count if is_shared else 1
        if now_s - self._last_recovery_s < consumers * POLL_INTERVAL_S:
            return
        self._last_recovery_s = now_s
        taken = await self._context.etcd.range(read_directory(self._taken_prefix, keys_only=True))
        session_ids = [*count_by_session(self._policy.root, taken)]
        self._worker_count = max(len(session_ids), 1)
        for offset in range(0, len(session_ids), TAKE_BATCH_SIZE):
            reads = [self._read_orphans_op(each) for each in session_ids[offset : offset + TAKE_BATCH_SIZE]]
            response = await self._context.etcd.txn(TxnRequest(success=reads))
            orphan_reads = [response.response_txn for response in response.responses if response.response_txn.succeeded]
            for job in (job for txn in orphan_reads for job in txn.responses[0].response_range.kvs):
                fail_op, if_full = self._policy.recover_ops(job)
                try:
                    await self._context.etcd.txn(TxnRequest(success=[fail_op]))
                except EtcdClientError as error:
                    if error.error not in STORAGE_ERRORS:
                        raise
                    await self._context.etcd.txn(TxnRequest(success=[if_full]))
                wanted -= 1
                if wanted <= 0 and self._is_out_of_time():
                    self._last_recovery_s = -inf  # The next take continues.
                    return

    def _read_orphans_op(self, session_id: bytes) -> RequestOp:
        """Return an operation that reads a session's jobs only if it has ended. A live session always has keys."""
        session_prefix, taken_prefix = SESSIONS_PREFIX + session_id + b"/", self._taken_prefix + session_id + b"/"
        has_ended = Compare(
            key=session_prefix,
            range_end=prefix_range_end(session_prefix),
            target=Compare.CREATE,
            result=Compare.EQUAL,
            create_revision=0,
        )
        jobs = read_directory(taken_prefix)
        return RequestOp(request_txn=TxnRequest(compare=[has_ended], success=[RequestOp(request_range=jobs)]))

    def next_check_s(self) -> float:
        """Return the seconds until a delayed job is due, but at most `POLL_INTERVAL_S`."""
        due_s = (self.next_due_ms - self._policy.now_ms()) / 1000 if self.next_due_ms else POLL_INTERVAL_S
        return min(max(due_s, 0), POLL_INTERVAL_S)

    async def wait_for_job(self, revision: int, timeout_s: float) -> None:
        """Wait until a job is added after `revision`, or until the timeout."""
        request = WatchCreateRequest(
            key=self._waiting_prefix,
            range_end=prefix_range_end(self._waiting_prefix),
            start_revision=revision + 1,
            filters=[WatchCreateRequest.NODELETE],
        )
        watch = self._context.etcd.watch(request)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    async for response in watch:
                        if response.events:
                            return
        finally:
            watch.cancel()


def limit_to_txn_size(jobs: Sequence[KeyValue]) -> list[KeyValue]:
    """Return the longest prefix of `jobs` that one transaction can move."""
    sizes = accumulate(len(job.value) + JOB_OVERHEAD_BYTES for job in jobs)
    return [job for job, size in zip(jobs, sizes, strict=True) if size <= MAX_TXN_BYTES]
