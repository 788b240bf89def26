"""The producer and consumer sides of a job queue, which batch the puts and the takes of a client.

See `quorate.client.jobs.job` for the key layout.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Final, NamedTuple, TypeAlias

from quorate.client.etcd.errors import STORAGE_ERRORS, EtcdClientError, NotExecuted
from quorate.client.jobs.job import (
    MAX_JOB_BYTES,
    AsyncJob,
    JobRecord,
    QueuePolicy,
    job_id_of,
    move_job_op,
    requeue_op,
    without_growth,
)
from quorate.client.jobs.upkeep import JOB_OVERHEAD_BYTES, MAX_TXN_BYTES, TAKE_BATCH_SIZE, JobUpkeep, limit_to_txn_size
from quorate.client.kv.expiry import ExpiryLeases, commit_expiring, expiry_leases
from quorate.client.shared.batcher import Batcher
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import CommitResult, SessionEnded
from quorate.client.shared.session import Session
from quorate.client.shared.values import prefix_range_end
from quorate.common.text import get_logger
from quorate.errors import Refused, Unavailable
from quorate.net.wire.etcd.etcd_pb2 import (
    Compare,
    KeyValue,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
)

LOG: Final = get_logger("quorate.client.queue")
MAX_GROUP_KEYS: Final = 100
"""The maximum number of keys that one atomic group of new jobs writes. A job's ID has two digits for its position."""
MAX_CANDIDATES: Final = 16
MAX_STRIDE: Final = 16
MAX_PEEK_BYTES: Final = MAX_CANDIDATES * MAX_JOB_BYTES
MIN_MOVING_S: Final = 0.2
"""A take with a timeout moves due and orphaned jobs for half of its remaining time, but for at least this long."""

TakeResult: TypeAlias = AsyncJob | int
"""A job, or the revision at which the queue was found empty."""


class NewJob(NamedTuple):
    """A job that has not been written yet: its key prefix, its priority as a sortable rank, and its encoded value."""

    prefix: bytes
    rank: bytes
    value: bytes
    id_suffix: bytes
    dedup_key: bytes
    """The key that marks the job's deduplication ID as used, or empty if the job has none."""
    dedup_window_s: int
    index_prefix: bytes = b""
    """If set, the key `index_prefix + ID` is written with the job. It holds `prefix`, so the ID locates the job."""

    @property
    def key_count(self) -> int:
        return 1 + bool(self.dedup_key) + bool(self.index_prefix)


def atomic_groups(jobs: Sequence[NewJob]) -> Iterator[list[NewJob]]:
    """Split jobs, in order, into the longest groups that one transaction can add."""
    group: list[NewJob] = []
    keys = size = 0
    for job in jobs:
        if keys + job.key_count > MAX_GROUP_KEYS or size + len(job.value) > MAX_TXN_BYTES:
            yield group
            group, keys, size = [], 0, 0
        group.append(job)
        keys += job.key_count
        size += len(job.value)
    if group:
        yield group


def _group_weight(group: Sequence[NewJob]) -> int:
    return sum(len(job.value) + job.key_count * JOB_OVERHEAD_BYTES for job in group)


class JobProducer:
    """Adds jobs to one queue, batching the concurrent puts of a client into one transaction.

    A job with a deduplication ID is written together with a marker key, on the condition that the marker is missing. If
    the condition fails, the producer drops the duplicates and commits the other jobs. A transaction thus adds all its
    jobs or none, and their IDs are known even if its response is lost.
    """

    def __init__(self, context: ClientContext, root: bytes) -> None:
        self._context = context
        self._root = root
        self._batcher: Batcher[Sequence[NewJob], list[bytes]] = Batcher(
            context, self._put_batch, MAX_TXN_BYTES, weight=_group_weight
        )

    async def put(self, group: Sequence[NewJob]) -> list[bytes]:
        """Add one of the `atomic_groups` and return its IDs. Raises `Refused` or `OutcomeUnknown`."""
        return await self._batcher.submit(group)

    async def _put_batch(self, groups: Sequence[Sequence[NewJob]]) -> Sequence[list[bytes]]:
        # A put that starts after this one has completed reads a higher revision, so IDs sort in insertion order.
        revision = await self._read_revision()
        batch_id = self._context.random.randrange(0, 1 << 32)
        jobs = [job for group in groups for job in group]
        job_ids = [
            b"%s/%015d-%08x-%02d%b" % (job.rank, revision, batch_id, number, job.id_suffix)
            for number, job in enumerate(jobs)
        ]
        originals = await self._commit(dict(zip(job_ids, jobs, strict=True)))
        results = (originals.get(job.dedup_key, job_id) for job_id, job in zip(job_ids, jobs, strict=True))
        return [[next(results) for _ in group] for group in groups]

    async def _commit(self, jobs: dict[bytes, NewJob]) -> dict[bytes, bytes]:
        """Add the jobs that are not duplicates, and return the job ID that each of the marker keys holds."""
        existing: dict[bytes, bytes] = {}
        while True:
            markers: dict[bytes, bytes] = {}
            puts: list[tuple[PutRequest, ExpiryLeases | None]] = []
            for job_id, job in jobs.items():
                if job.dedup_key in existing or job.dedup_key in markers:
                    continue
                puts.append((PutRequest(key=job.prefix + job_id, value=job.value), None))
                if job.index_prefix:
                    puts.append((PutRequest(key=job.index_prefix + job_id, value=job.prefix), None))
                if job.dedup_key:
                    markers[job.dedup_key] = job_id
                    leases = expiry_leases(self._context, job.dedup_window_s)
                    puts.append((PutRequest(key=job.dedup_key, value=job_id), leases))
            if not puts:
                return existing
            are_unused = [Compare(key=key, target=Compare.VERSION, version=0, result=Compare.EQUAL) for key in markers]
            reads = [RequestOp(request_range=RangeRequest(key=key)) for key in markers]
            commit = await commit_expiring(self._context, puts, are_unused, reads)
            if commit.succeeded:
                return existing | markers
            existing |= {item.key: item.value for read in commit.responses for item in read.response_range.kvs}

    async def _read_revision(self) -> int:
        """Return the store's current revision. Raises `Refused` if it cannot be read within the client's timeout."""
        etcd = self._context.etcd
        try:
            return (await etcd.read(etcd.range, RangeRequest(key=self._root))).header.revision
        except EtcdClientError as error:
            error_type = Unavailable if error.is_transient else Refused
            raise error_type(f"the job was not added: {error}") from error


class JobConsumer:
    """Takes plain jobs from one queue, batching the concurrent takes of a client into one transaction."""

    def __init__(self, context: ClientContext, policy: QueuePolicy, ttl_s: float) -> None:
        self._context = context
        self._policy = policy
        self._ttl_s = ttl_s
        self._waiting_prefix = policy.waiting_key(b"")
        self._taken_prefix = policy.root + b"taken/"
        self._batcher: Batcher[bool, TakeResult | None] = Batcher(
            context, self._take_batch, TAKE_BATCH_SIZE, on_abandoned=self._requeue_abandoned
        )
        self._candidate_count = 1
        """How many jobs each take may choose from. It grows with the contention from other consumers."""
        self._stride = 1
        """The distance between the later candidates. It grows if other consumers take even `MAX_CANDIDATES` jobs
        between a take's read and its write, because the take would otherwise lose every time.
        """
        self._move_until_s: list[float] = []
        """For each waiting caller, the loop time until which it can wait for jobs to be moved."""
        self.upkeep = JobUpkeep(context, policy, self._is_out_of_time)

    async def take(self, deadline_s: float | None = None, *, is_first_waiter: bool = False) -> TakeResult:
        """Take the first ready job, or return the revision at which there was none.

        Transient errors are retried indefinitely, and other errors raise `Refused`. The first waiter of an empty queue
        checks for orphaned jobs more often than other consumers. `deadline_s` limits the time for moving other jobs.
        """
        now_s = asyncio.get_running_loop().time()
        until_s = inf if deadline_s is None else now_s + max((deadline_s - now_s) / 2, MIN_MOVING_S)
        self._move_until_s.append(until_s)
        try:
            while (result := await self._batcher.submit(is_first_waiter)) is None:
                pass
        finally:
            self._move_until_s.remove(until_s)
        return result

    def _is_out_of_time(self) -> bool:
        return asyncio.get_running_loop().time() >= min(self._move_until_s, default=0.0)

    def _requeue_abandoned(self, result: TakeResult | None) -> None:
        """Requeue a job whose caller was cancelled before it received the job."""
        if isinstance(result, AsyncJob):
            self._context.tasks.spawn(result.requeue())

    async def _take_batch(self, first_waiter_flags: Sequence[bool]) -> Sequence[TakeResult | None]:
        backoff = self._context.etcd.backoff()
        while True:
            try:
                await self.upkeep.recover_orphans(len(first_waiter_flags), is_shared=not any(first_waiter_flags))
                results = await self._try_take(len(first_waiter_flags))
            except SessionEnded:
                continue  # any jobs that were taken are recovered as orphans of that session
            except EtcdClientError as error:
                if not error.is_transient:
                    raise
                LOG.info("cannot take jobs from queue %r, retrying: %s", self._policy.name, error)
                await backoff.sleep()
            else:
                if results:
                    return results

    async def _try_take(self, count: int) -> Sequence[TakeResult | None]:
        """Return `count` results, or an empty list if other consumers took all candidates first.

        A result is `None` if its caller must try again, because it got no job although some may still be waiting.
        """
        adjacent = min(self._candidate_count - 1, MAX_CANDIDATES // 2)
        spread = (self._candidate_count - 1 - adjacent) * self._stride
        jobs, waiting_count, revision = await self._peek(count + adjacent + spread)
        has_room = 2 * sum(len(job.value) for job in jobs) <= MAX_PEEK_BYTES
        later = jobs[count + adjacent :]
        first_gap = later[1] if self._stride > 1 and len(later) > 1 else None
        jobs = limit_to_txn_size([*jobs[: count + adjacent], *later[:: self._stride]])
        taken = await self._claim_jobs(jobs, count) if jobs else []
        if jobs and not taken:
            if self._candidate_count == MAX_CANDIDATES and has_room:
                self._stride = min(self._stride * 2, MAX_STRIDE)
            self._candidate_count = min(self._candidate_count * 2, MAX_CANDIDATES)
            return []
        if first_gap and taken and not (taken := await self._return_overtaking(taken, first_gap, revision)):
            self._stride = 1  # The burst has ended.
            return []
        if taken:
            self.upkeep.last_move_s = asyncio.get_running_loop().time()
            # A claim contains the payload of every candidate, so keep only one more than this take needed.
            skipped = [*map(job_id_of, jobs)].index(job_id_of(taken[0]._item))
            wanted = min(skipped + 2, MAX_CANDIDATES) if skipped else 1
            self._candidate_count = max(self._candidate_count - 1, wanted)
            if skipped <= adjacent or not has_room:
                self._stride = max(self._stride // 2, 1)
        no_job = None if 0 < len(taken) < waiting_count else revision
        return [*taken, *[no_job] * (count - len(taken))]

    async def _return_overtaking(self, taken: list[AsyncJob], first_gap: KeyValue, revision: int) -> list[AsyncJob]:
        """Requeue the jobs that were taken ahead of one that has been waiting since `revision`, and return the others.

        During a burst, other consumers have taken the jobs between the candidates by now. Jobs before `first_gap`
        were all candidates.
        """
        last_key = self._waiting_prefix + job_id_of(taken[-1]._item)
        if last_key < first_gap.key:
            return taken
        read = RangeRequest(key=first_gap.key, range_end=last_key, max_mod_revision=revision, limit=1, keys_only=True)
        first_waiting = first_gap  # If the read fails, assume the worst.
        with suppress(EtcdClientError):
            if not (waiting := (await self._context.etcd.range(read)).kvs):
                return taken
            first_waiting = waiting[0]
        kept = [job for job in taken if job_id_of(job._item) < job_id_of(first_waiting)]
        # A job that is lost meanwhile is recovered as an orphan.
        await asyncio.gather(*[job.requeue() for job in taken[len(kept) :]], return_exceptions=True)
        return kept

    async def _peek(self, limit: int) -> tuple[list[KeyValue], int, int]:
        """Promote due jobs, and return up to `limit` ready jobs, the number of all ready jobs, and the revision."""
        read_waiting = RangeRequest(
            key=self._waiting_prefix, range_end=prefix_range_end(self._waiting_prefix), limit=limit
        )
        request = TxnRequest(success=[RequestOp(request_range=read_waiting), self.upkeep.read_next_due_op])
        for may_be_due in True, False:
            response = await self._context.etcd.txn(request)
            jobs = response.responses[0].response_range.kvs
            if not (self.upkeep.is_due(response.responses[1]) and may_be_due):
                break
            await self.upkeep.move_due(jobs)
        return [*jobs], response.responses[0].response_range.count, response.header.revision

    async def _claim_jobs(self, jobs: list[KeyValue], count: int) -> list[AsyncJob]:
        """Take up to `count` of `jobs`, skipping those that other consumers took first. Raises `SessionEnded`."""
        session = await self._context.sessions.get_shared(self._ttl_s)
        own_prefix = self._taken_prefix + b"%b/%d/" % (session.id, self._context.next_sequence())
        read = RangeRequest(key=own_prefix, range_end=prefix_range_end(own_prefix))

        async def claim(encode: Callable[[KeyValue, JobRecord], bytes]) -> CommitResult:
            takes = []
            for offset in range(min(count, len(jobs))):
                # Nested transactions take the first candidate that still exists. Each take has its own candidates, so
                # no two take the same job.
                take: list[RequestOp] = []
                for job in reversed(jobs[offset::count]):
                    value = encode(job, JobRecord.decode(job.value).with_next_attempt())
                    take = [move_job_op(job, own_prefix + job_id_of(job), value, on_failure=take)]
                takes += take
            return await session.exactly_once.commit([*takes, RequestOp(request_range=read)])

        # The entry remains if a shutdown cancels this task.
        self._context.unfinished[own_prefix] = partial(self._undo_claim, session, read)
        try:
            try:
                commit = await claim(lambda _, record: record.encode())
            except NotExecuted as error:
                if error.error not in STORAGE_ERRORS:
                    raise
                commit = await claim(without_growth)
            while not commit.responses:  # the commit succeeded, but its response was lost
                commit = await session.exactly_once.commit([RequestOp(request_range=read)])
        except Exception:
            del self._context.unfinished[own_prefix]
            raise
        del self._context.unfinished[own_prefix]
        return [AsyncJob(self._context, self._policy, session, job) for job in commit.responses[-1].response_range.kvs]

    async def _undo_claim(self, session: Session, read: RangeRequest) -> None:
        """Requeue the jobs that an interrupted claim may have taken, without counting an attempt."""
        await session.exactly_once.fence_abandoned()
        jobs = (await self._context.etcd.range(read)).kvs
        moves = [requeue_op(job, self._waiting_prefix + job_id_of(job)) for job in jobs]
        await self._context.etcd.txn(TxnRequest(success=moves))
