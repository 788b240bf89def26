"""The producer and consumer sides of a job queue, which batch the puts and the takes of a client.

See `quorate.client.jobs.job` for the key layout.

A put or take skips its read if it can rely on what the previous one has learned. Its write then fails if that is
outdated. The conditions need no cooperation from other clients, which may be older. They only test that ranges are
empty, because Quorate limits the rate of other range compares.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from math import inf
from typing import Final, NamedTuple, TypeAlias

from quorate.client.etcd.errors import STORAGE_ERRORS, EtcdClientError, NotExecuted
from quorate.client.jobs.job import MAX_JOB_BYTES, AsyncJob, QueuePolicy, requeue_op
from quorate.client.jobs.upkeep import MAX_TXN_BYTES, TAKE_BATCH_SIZE, JobUpkeep, limit_to_txn_size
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
from quorate.net.wire.job_records import (
    JobRecord,
    compare_unchanged,
    delete_job_op,
    job_id_of,
    move_job_op,
    without_growth,
)

LOG: Final = get_logger("quorate.client.queue")
MAX_GROUP_KEYS: Final = 100
"""The maximum number of keys that one atomic group of new jobs writes. A job's ID has two digits for its position."""
MAX_CANDIDATES: Final = 16
MAX_STRIDE: Final = 16
MAX_PEEK_BYTES: Final = MAX_CANDIDATES * MAX_JOB_BYTES
MIN_MOVING_S: Final = 0.2
"""A take with a timeout moves due and orphaned jobs for half of its remaining time, but for at least this long."""
MAX_READS_AFTER_CONFLICT: Final = 256
READ_AHEAD_BYTES: Final = 256 << 10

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
    """Return a weight that keeps a batch within both `MAX_TXN_BYTES` and `MAX_GROUP_KEYS`."""
    return sum(max(len(job.value), job.key_count * (MAX_TXN_BYTES // MAX_GROUP_KEYS)) for job in group)


def _compare_empty(key: bytes, range_end: bytes) -> Compare:
    return Compare(key=key, range_end=range_end, target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)


class _ReadSkipping:
    """Decides whether a call may skip its read. It backs off after conflicts, because a write costs more than a read.

    The pause keeps growing unless two in three attempts succeed, which is about where skipping pays off.
    """

    def __init__(self, context: ClientContext) -> None:
        self._etcd = context.etcd
        self._pause = self._reads_left = 0

    async def is_allowed(self) -> bool:
        """Count one call, and return whether it may skip its read."""
        if self._reads_left:
            self._reads_left -= 1
            return False
        return (await self._etcd.server_traits()).has_cheap_emptiness_tests

    def record(self, succeeded: bool) -> None:
        self._pause = self._pause // 2 if succeeded else min(4 * self._pause + 4, MAX_READS_AFTER_CONFLICT)
        self._reads_left = 0 if succeeded else self._pause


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
        self._skipping = _ReadSkipping(context)
        self._last_commit: CommitResult | None = None

    async def put(self, group: Sequence[NewJob]) -> list[bytes]:
        """Add one of the `atomic_groups` and return its IDs. Raises `Refused` or `OutcomeUnknown`."""
        return await self._batcher.submit(group)

    async def _put_batch(self, groups: Sequence[Sequence[NewJob]]) -> Sequence[list[bytes]]:
        jobs = [job for group in groups for job in group]
        last, self._last_commit = self._last_commit, None  # If this put fails, the next one reads first.
        if last and all(job.rank == jobs[0].rank for job in jobs) and await self._skipping.is_allowed():
            job_ids = iter(await self._commit(jobs, last.revision, self._compare_no_newer_job(last, jobs[0].rank)))
        else:
            # A put that starts after this one has completed reads a higher revision, so IDs sort in insertion order.
            job_ids = iter(await self._commit(jobs, await self._read_revision()))
        return [[*islice(job_ids, len(group))] for group in groups]

    def _compare_no_newer_job(self, last: CommitResult, rank: bytes) -> list[Compare]:
        """Return conditions under which an ID with the revision of `last` sorts after every stored job of this rank."""
        waiting, dead = self._root + b"waiting/" + rank, self._root + b"dead/" + rank
        revision = b"/%015d" % last.revision
        return [
            # A restore can lower the store's revision, and the IDs of later puts would then sort first.
            Compare(key=last.slot_key, target=Compare.MOD, result=Compare.GREATER, mod_revision=last.revision - 1),
            _compare_empty(waiting + revision, waiting + b"0"),
            _compare_empty(dead + revision, dead + b"0"),
            # The keys of delayed and taken jobs do not sort by ID, so there must be none.
            _compare_empty(self._root + b"later/", self._root + b"later0"),
            _compare_empty(self._root + b"taken/", self._root + b"taken0"),
        ]

    async def _commit(self, jobs: Sequence[NewJob], revision: int, conditions: Sequence[Compare] = ()) -> list[bytes]:
        """Add the jobs that are not duplicates, and return an ID for each job. `conditions` validate `revision`."""
        batch_id = self._context.random.randrange(0, 1 << 32)
        job_ids = [
            b"%s/%015d-%08x-%02d%b" % (job.rank, revision, batch_id, number, job.id_suffix)
            for number, job in enumerate(jobs)
        ]
        existing: dict[bytes, bytes] = {}
        while True:
            markers: dict[bytes, bytes] = {}
            puts: list[tuple[PutRequest, ExpiryLeases | None]] = []
            for job_id, job in zip(job_ids, jobs, strict=True):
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
                break
            are_unused = [Compare(key=key, target=Compare.VERSION, version=0, result=Compare.EQUAL) for key in markers]
            reads = [RequestOp(request_range=RangeRequest(key=key)) for key in markers]
            commit = await commit_expiring(self._context, puts, [*conditions, *are_unused], reads)
            if conditions:
                self._skipping.record(commit.succeeded)
            if commit.succeeded:
                self._last_commit = commit
                break
            if conditions:
                return await self._commit(jobs, commit.revision)  # The failed write has served as the read.
            existing |= {item.key: item.value for read in commit.responses for item in read.response_range.kvs}
        originals = existing | markers
        return [originals.get(job.dedup_key, job_id) for job_id, job in zip(job_ids, jobs, strict=True)]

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
        self._skipping = _ReadSkipping(context)
        self._next_jobs: list[KeyValue] = []
        """The jobs that followed the last taken one when it was read. Other consumers remain free to take them."""
        self._read_ahead = 0
        """How many `_next_jobs` a read fetches, which depends on the size of the last job."""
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
        next_jobs, self._next_jobs = self._next_jobs, []
        may_skip = count == self._candidate_count == 1 and self._read_ahead > 0 and await self._skipping.is_allowed()
        if may_skip and next_jobs and not 0 < self.upkeep.next_due_ms <= self._policy.now_ms():
            return await self._take_next(next_jobs)
        adjacent = min(self._candidate_count - 1, MAX_CANDIDATES // 2)
        spread = (self._candidate_count - 1 - adjacent) * self._stride
        limit = count + adjacent + spread
        jobs, waiting_count, revision = await self._peek(limit + (self._read_ahead if may_skip else 0))
        jobs, next_jobs = jobs[:limit], jobs[limit:]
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
            self._on_taken(jobs[0], next_jobs)
            # A claim contains the payload of every candidate, so keep only one more than this take needed.
            skipped = [*map(job_id_of, jobs)].index(job_id_of(taken[0]._item))
            wanted = min(skipped + 2, MAX_CANDIDATES) if skipped else 1
            self._candidate_count = max(self._candidate_count - 1, wanted)
            if skipped <= adjacent or not has_room:
                self._stride = max(self._stride // 2, 1)
        no_job = None if 0 < len(taken) < waiting_count else revision
        return [*taken, *[no_job] * (count - len(taken))]

    async def _take_next(self, next_jobs: list[KeyValue]) -> list[AsyncJob]:
        """Take the first of `next_jobs` without a read, unless another job precedes it by now or is due."""
        delayed_prefix = self._policy.root + b"later/"
        is_first = _compare_empty(self._waiting_prefix, next_jobs[0].key)
        is_none_due = _compare_empty(delayed_prefix, delayed_prefix + b"%015d/" % (self._policy.now_ms() + 1))
        if taken := await self._claim_jobs(next_jobs[:1], 1, [is_first, is_none_due]):
            self._on_taken(next_jobs[0], next_jobs[1:])
        self._skipping.record(bool(taken))
        return taken

    def _on_taken(self, job: KeyValue, next_jobs: list[KeyValue]) -> None:
        self.upkeep.last_move_s = asyncio.get_running_loop().time()
        self._next_jobs = next_jobs
        self._read_ahead = min(MAX_CANDIDATES, READ_AHEAD_BYTES // (len(job.value) + 1))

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

    async def _claim_jobs(self, jobs: list[KeyValue], count: int, conditions: Sequence[Compare] = ()) -> list[AsyncJob]:
        """Take up to `count` of `jobs`, skipping those that other consumers took first. Raises `SessionEnded`."""
        assert len(jobs) == 1 or not conditions
        session = await self._context.sessions.get_shared(self._ttl_s)
        own_prefix = self._taken_prefix + b"%b/%d/" % (session.id, self._context.next_sequence())
        read = RangeRequest(key=own_prefix, range_end=prefix_range_end(own_prefix))

        async def claim(encode: Callable[[KeyValue, JobRecord], bytes]) -> Sequence[KeyValue] | None:
            """Return the keys of the taken jobs, or None if the commit succeeded but its response was lost."""
            if len(jobs) == 1:  # The outcome shows which job was taken, so the write needs no nesting and no read.
                job = jobs[0]
                key, value = own_prefix + job_id_of(job), encode(job, JobRecord.decode(job.value).with_next_attempt())
                move = [delete_job_op(job), RequestOp(request_put=PutRequest(key=key, value=value))]
                commit = await session.exactly_once.commit(move, [compare_unchanged(job), *conditions])
                item = KeyValue(key=key, value=value, create_revision=commit.revision, mod_revision=commit.revision)
                return [item] if commit.succeeded else []
            takes = []
            for offset in range(min(count, len(jobs))):
                # Nested transactions take the first candidate that still exists. Each take has its own candidates, so
                # no two take the same job.
                take: list[RequestOp] = []
                for job in reversed(jobs[offset::count]):
                    value = encode(job, JobRecord.decode(job.value).with_next_attempt())
                    take = [move_job_op(job, own_prefix + job_id_of(job), value, on_failure=take)]
                takes += take
            return await commit_and_read(takes)

        async def commit_and_read(takes: list[RequestOp]) -> Sequence[KeyValue] | None:
            commit = await session.exactly_once.commit([*takes, RequestOp(request_range=read)])
            if commit.succeeded and not commit.responses:
                return None
            return commit.responses[-1].response_range.kvs if commit.succeeded else []

        # The entry remains if a shutdown cancels this task.
        self._context.unfinished[own_prefix] = partial(self._undo_claim, session, read)
        try:
            try:
                items = await claim(lambda _, record: record.encode())
            except NotExecuted as error:
                if error.error not in STORAGE_ERRORS:
                    raise
                items = await claim(without_growth)
            while items is None:
                items = await commit_and_read([])
        except Exception:
            del self._context.unfinished[own_prefix]
            raise
        del self._context.unfinished[own_prefix]
        return [AsyncJob(self._context, self._policy, session, item) for item in items]

    async def _undo_claim(self, session: Session, read: RangeRequest) -> None:
        """Requeue the jobs that an interrupted claim may have taken, without counting an attempt."""
        await session.exactly_once.fence_abandoned()
        jobs = (await self._context.etcd.range(read)).kvs
        moves = [requeue_op(job, self._waiting_prefix + job_id_of(job)) for job in jobs]
        await self._context.etcd.txn(TxnRequest(success=moves))
