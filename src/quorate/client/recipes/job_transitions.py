"""How jobs get into a queue, to a worker, and back: see `recipes.job` for where they are meanwhile."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from itertools import accumulate
from typing import Final, NamedTuple, TypeAlias

from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.job import AsyncJob, Record, Rules, move, place_of
from quorate.client.shared.batcher import Together
from quorate.client.shared.context import Core
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.session import SESSIONS
from quorate.client.shared.values import end_of_prefix, key_text
from quorate.errors import Refused, Unavailable
from quorate.wire.etcd.messages import (
    Compare,
    KeyValue,
    PutRequest,
    RangeRequest,
    RequestOp,
    TxnRequest,
    WatchCreateRequest,
)

LOG: Final = logging.getLogger("quorate.client.queue")
CHANGE_BYTES: Final = 1 << 20
"""Of jobs in one transaction; etcd takes requests of up to 1.5 MiB."""
JOB_OVERHEAD_BYTES: Final = 16 << 10
"""Charged for each: so a transaction has fewer than a hundred, and etcd takes 128 operations."""
TAKEN_TOGETHER: Final = 16
MAX_CHOICE: Final = 16
RETRY_DELAY_S: Final = 0.1
LOOK_INTERVAL_S: Final = 1.0
"""So often somebody looks for jobs whose workers are gone."""

Found: TypeAlias = AsyncJob | int
"""A job, or a revision as of which none was waiting."""


class Draft(NamedTuple):
    """A job that is to be put."""

    prefix: bytes
    rank: bytes
    value: bytes


class Intake:
    """Puts jobs into one queue, those of one client together."""

    def __init__(self, core: Core, root: bytes) -> None:
        self._core = core
        self._root = root
        self._puts: Together[Draft, bytes] = Together(
            core.tasks, self._put, CHANGE_BYTES, weight=lambda draft: len(draft.value) + JOB_OVERHEAD_BYTES
        )

    async def put(self, draft: Draft) -> bytes:
        """The job's place.  Raises Refused, OutcomeUnknown."""
        return await self._puts.call(draft)

    async def _put(self, drafts: Sequence[Draft]) -> Sequence[bytes]:
        # Whoever puts a job after these were put reads a greater revision.
        now = await self._revision()
        batch = self._core.random.randrange(0, 1 << 32)
        places = [b"%s/%015d-%08x-%02d" % (draft.rank, now, batch, number) for number, draft in enumerate(drafts)]
        await self._core.commit(
            RequestOp(request_put=PutRequest(key=draft.prefix + place, value=draft.value))
            for place, draft in zip(places, drafts, strict=True)
        )
        return places

    async def _revision(self) -> int:
        """The newest one of the store.  Raises Refused where no server says it as long as a call may take."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + self._core.settings.timeout_s
        while True:
            try:
                return (await self._core.etcd.range(RangeRequest(key=self._root))).header.revision
            except EtcdClientError as error:
                if not error.is_transient or loop.time() >= until_s:
                    kind = Unavailable if error.is_transient else Refused
                    raise kind(f"no job was put: {error}") from error
            await asyncio.sleep(RETRY_DELAY_S)


class Supply:
    """Takes jobs from one queue, those of one consumer together."""

    def __init__(self, core: Core, rules: Rules, ttl_s: float) -> None:
        self._core = core
        self._rules = rules
        self._ttl_s = ttl_s
        self._waiting = rules.waiting(b"")
        self._later = rules.root + b"later/"
        self._taken = rules.root + b"taken/"
        self._takes: Together[bool, Found] = Together(core.tasks, self._take, TAKEN_TOGETHER, unwanted=self._return)
        self._choice = 1
        """Out of how many jobs one is taken: more, the more rivals there are."""
        self._next_due_ms = 0
        """When the first delayed job is due; 0: there is none."""
        self._workers = 1
        self._recovered_s = 0.0

    async def take(self, *, first_in_line: bool = False) -> Found:
        """The first job, however long it takes to reach the cluster.  Raises Refused for what will not pass by itself.

        Whoever is first in line also looks after the jobs of workers that are gone.
        """
        return await self._takes.call(first_in_line)

    def _return(self, found: Found) -> None:
        """Who wanted it was cancelled."""
        if isinstance(found, AsyncJob):
            self._core.tasks.run(found.requeue())

    async def _take(self, calls: Sequence[bool]) -> Sequence[Found]:
        while True:
            try:
                await self._recover(1 if any(calls) else self._workers)
                found = await self._take_first(len(calls))
            except SessionEnded:
                continue  # what was taken, if anything, comes back with the end of that session
            except EtcdClientError as error:
                if not error.is_transient:
                    raise
                LOG.info("queue %r stands still: %s", self._rules.name, error)
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                if found:
                    return found

    async def _take_first(self, wanted: int) -> Sequence[Found]:
        """Nothing, where rivals were faster."""
        jobs, revision = await self._look(wanted + self._choice - 1)
        taken = await self._take_some_of(jobs, wanted) if jobs else []
        if jobs and not taken:
            self._choice = min(self._choice * 2, MAX_CHOICE)
            return []
        if taken:
            was_first = taken[0].id == key_text(place_of(jobs[0]))
            self._choice = max(self._choice - 1, 1) if was_first else min(self._choice + 1, MAX_CHOICE)
        return [*taken, *[revision] * (wanted - len(taken))]

    async def _look(self, limit: int) -> tuple[list[KeyValue], int]:
        """The first jobs that wait, and the revision as of which they do."""
        first = RangeRequest(key=self._waiting, range_end=end_of_prefix(self._waiting), limit=limit)
        delayed = RangeRequest(key=self._later, range_end=end_of_prefix(self._later), limit=1, keys_only=True)
        look = TxnRequest(success=[RequestOp(request_range=first), RequestOp(request_range=delayed)])
        for may_be_due in True, False:
            answer = await self._core.etcd.txn(look)
            jobs, later = (response.response_range.kvs for response in answer.responses)
            self._next_due_ms = int(later[0].key.removeprefix(self._later).split(b"/")[0]) if later else 0
            if not (may_be_due and later and self._next_due_ms <= self._rules.now_ms()):
                break
            await self._move_due()
        return _fitting(jobs), answer.header.revision

    async def _move_due(self) -> None:
        """Some delayed jobs to those that wait."""
        until = self._later + b"%015d/" % (self._rules.now_ms() + 1)
        due = (await self._core.etcd.range(RangeRequest(key=self._later, range_end=until, limit=TAKEN_TOGETHER))).kvs
        moves = [move(job, self._waiting + place_of(job), Record.decode(job.value)) for job in _fitting(due)]
        await self._core.etcd.txn(TxnRequest(success=moves))

    async def _take_some_of(self, jobs: list[KeyValue], wanted: int) -> list[AsyncJob]:
        """Up to so many; none, where rivals were faster with all.  Raises SessionEnded."""
        session = await self._core.sessions.live(self._ttl_s)
        mine = self._taken + b"%x/%d/" % (session.lease, self._core.next_number())
        takes = []
        for first in range(min(wanted, len(jobs))):
            # The first job that is still there.  Each has a choice of its own, so that no two take the same.
            take: list[RequestOp] = []
            for job in reversed(jobs[first::wanted]):
                record = Record.decode(job.value)
                take = [move(job, mine + place_of(job), record.taken(), otherwise=take)]
            takes += take
        read = RangeRequest(key=mine, range_end=end_of_prefix(mine))
        commit = await session.once.commit([*takes, RequestOp(request_range=read)])
        while not commit.responses:  # it was done, and the answer was lost
            commit = await session.once.commit([RequestOp(request_range=read)])
        return [AsyncJob(self._rules, session, job) for job in commit.responses[-1].response_range.kvs]

    # --- where there is no job ---------------------------------------------------------------

    async def news(self, revision: int) -> None:
        """Until a job was put after `revision`, or is due; at most as long as who is first in line may be idle."""
        put = WatchCreateRequest(
            key=self._waiting,
            range_end=end_of_prefix(self._waiting),
            start_revision=revision + 1,
            filters=[WatchCreateRequest.NODELETE],
        )
        due_s = (self._next_due_ms - self._rules.now_ms()) / 1000 if self._next_due_ms else LOOK_INTERVAL_S
        watch = self._core.etcd.watch(put)
        try:
            async with asyncio.timeout(min(max(due_s, 0), LOOK_INTERVAL_S)):
                async for response in watch:
                    if response.events:
                        return
        except TimeoutError:
            return
        finally:
            watch.cancel()

    async def _recover(self, consumers: int) -> None:
        """Put back the jobs of workers whose sessions have ended.  So many consumers share this work."""
        now_s = asyncio.get_running_loop().time()
        if now_s - self._recovered_s < consumers * LOOK_INTERVAL_S:
            return
        self._recovered_s = now_s
        everything = RangeRequest(key=self._taken, range_end=end_of_prefix(self._taken), keys_only=True)
        keys = (await self._core.etcd.range(everything)).kvs
        leases = [*dict.fromkeys(job.key.removeprefix(self._taken).split(b"/")[0] for job in keys)]
        self._workers = max(len(leases), 1)
        for first in range(0, len(leases), TAKEN_TOGETHER):
            looks = [self._jobs_of_ended(lease) for lease in leases[first : first + TAKEN_TOGETHER]]
            answer = await self._core.etcd.txn(TxnRequest(success=looks))
            ended = [response.response_txn for response in answer.responses if response.response_txn.succeeded]
            for job in (job for txn in ended for job in txn.responses[0].response_range.kvs):
                back = self._rules.failed(job, "its worker disappeared")
                await self._core.etcd.txn(TxnRequest(success=[back]))

    def _jobs_of_ended(self, lease: bytes) -> RequestOp:
        """Nothing, if the session lives: it has keys then."""
        session, taken = SESSIONS + lease + b"/", self._taken + lease + b"/"
        ended = Compare(
            key=session,
            range_end=end_of_prefix(session),
            target=Compare.CREATE,
            result=Compare.EQUAL,
            create_revision=0,
        )
        jobs = RangeRequest(key=taken, range_end=end_of_prefix(taken))
        return RequestOp(request_txn=TxnRequest(compare=[ended], success=[RequestOp(request_range=jobs)]))


def _fitting(jobs: list[KeyValue]) -> list[KeyValue]:
    """The first ones, as many as can be moved in one transaction."""
    sizes = accumulate(len(job.value) + JOB_OVERHEAD_BYTES for job in jobs)
    return [job for job, size in zip(jobs, sizes, strict=True) if size <= CHANGE_BYTES]
