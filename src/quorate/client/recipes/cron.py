"""The cron recipe: several processes share a schedule, and one of them gets each run.

A schedule is a lock that is granted only when a run is due. Its holder records the start and the completion of the run
in the key `quorate/cron/NAME`, with writes that fail if the lock was lost.

Guarantees:

- Runs of one schedule never overlap, with the same limits as a lock: a paused process may continue before it notices
  the loss, so its writes should carry the fencing `token`.
- A run that has completed is never started again.
- A run that raises an exception or loses its process is started again with the same `scheduled_at`, up to `attempts`
  times in total. With `attempts=1`, each run starts at most once.
- Times that pass while no process waits, during an outage or during a long run are coalesced into one run, which starts
  as soon as possible. Times before the schedule's first use do not count as missed.

**Clocks.** Each client compares the schedule with its own wall clock. A clock that is ahead starts runs early, but
clock errors cannot repeat a completed run.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from math import inf
from typing import Final

from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import Claim, recipe_key, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.wait_timeout import has_passed
from quorate.common.cron import CronSchedule
from quorate.common.text import get_logger
from quorate.net.wire.etcd.etcd_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest

logger = get_logger("quorate.client.cron")

CLOCK_CHECK_INTERVAL_S: Final = 1.0
"""A waiting client reads its wall clock this often, because a timer does not notice a clock step or a suspend."""
OUTAGE_RETRY_DELAY_S: Final = 1.0
MAX_BACKOFF_DOUBLINGS: Final = 9


@dataclass(frozen=True, slots=True)
class _RunRecord:
    """The stored state of a cron schedule, which describes its latest run."""

    scheduled_ms: int
    started_ms: int
    """When the latest attempt started. The run stands for all scheduled times until then."""
    attempt: int
    is_complete: bool


class AsyncCron(AsyncBaseLock):
    """A cron schedule that several processes share, for asyncio code.

    Create it with `AsyncClient.cron`. Entering the block waits until this client gets a run, and leaving it without an
    exception completes the run. If the run is lost, the task in the block is cancelled and the block raises `LockLost`.
    See `quorate.client.recipes.cron` for the guarantees.

    Example:
        ```python
        while True:
            async with client.cron("report", "0 3 * * *", timezone="Europe/Berlin") as run:
                await create_report(run.scheduled_at.date())
        ```
    """

    def __init__(
        self,
        context: ClientContext,
        name: str,
        schedule: CronSchedule,
        attempts: int,
        ttl: float,
        timeout: float | None,
    ) -> None:
        if attempts < 1:
            raise ValueError(f"schedule {name!r}: expected at least 1 attempt, not {attempts}")
        super().__init__(context, f"run of schedule {name!r}", recipe_prefix("cron", name), ttl, timeout)
        self._key = recipe_key("cron", name)
        self._schedule = schedule
        self._attempts = attempts
        self._run: _RunRecord | None = None

    @property
    def scheduled_at(self) -> datetime:
        """When the run became due, in the schedule's time zone. It is the same in every attempt."""
        return datetime.fromtimestamp(self._latest_run().scheduled_ms / 1000, self._schedule.zone)

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self._latest_run().attempt

    def _latest_run(self) -> _RunRecord:
        if self._run is None:
            raise RuntimeError(f"{self._description} is not acquired")
        return self._run

    # --- starting a run ----------------------------------------------------------------------

    async def _wait_for_grant(self, deadline_s: float | None) -> Claim:
        while True:
            try:
                # Waiting without the lock means that the crash of an idle process delays no run.
                await self._wait_until_due(deadline_s)
                claim = await super()._wait_for_grant(deadline_s)
                has_started = False
                try:
                    has_started = await self._start_run(claim)
                finally:
                    if not has_started:
                        claim.session.spawn(claim.withdraw())
                if has_started:
                    return claim
            except EtcdClientError as error:
                # A client that has never connected probably has the wrong address.
                if not error.is_transient or not self._context.etcd.member:
                    raise
                logger.warning("the next %s waits for the cluster: %s", self._description, error)
                await asyncio.sleep(OUTAGE_RETRY_DELAY_S)

    async def _wait_until_due(self, deadline_s: float | None) -> None:
        """Wait until a run may be due. Raises `TimeoutError` if the cluster confirms that none is at the deadline."""
        loop = asyncio.get_running_loop()
        while (due_ms := self._due_ms(await self._read_record())) > self._now_ms():
            if has_passed(deadline_s):
                raise TimeoutError
            while (wait_ms := due_ms - self._now_ms()) > 0 and not has_passed(deadline_s):
                remaining_s = inf if deadline_s is None else deadline_s - loop.time()
                await asyncio.sleep(max(0.001, min(wait_ms / 1000, remaining_s, CLOCK_CHECK_INTERVAL_S)))

    async def _start_run(self, claim: Claim) -> bool:
        """Record the start of an attempt, unless the previous holder of the lock has completed the run."""
        previous = await self._read_record()
        now_ms, due_ms = self._now_ms(), self._due_ms(previous)
        if now_ms < due_ms:
            return False
        if self._needs_retry(previous):
            run = replace(previous, started_ms=now_ms, attempt=previous.attempt + 1)
        else:
            run = _RunRecord(due_ms, now_ms, attempt=1, is_complete=False)
        if not await self._write_record(claim, run):
            return False
        if run.attempt == 1 and not previous.is_complete:
            logger.warning("the previous %s did not complete in %d attempts", self._description, previous.attempt)
        self._run = run
        return True

    def _needs_retry(self, record: _RunRecord) -> bool:
        return not record.is_complete and record.attempt < self._attempts

    def _due_ms(self, record: _RunRecord) -> int:
        next_ms = self._schedule.next_after_ms(record.started_ms)
        if self._needs_retry(record):
            return min(next_ms, record.started_ms + (1000 << min(record.attempt - 1, MAX_BACKOFF_DOUBLINGS)))
        return next_ms

    def _now_ms(self) -> int:
        return int(self._context.settings.wall_clock() * 1000)

    # --- completing a run --------------------------------------------------------------------

    async def release(self) -> None:
        """Complete the run. The end of a `with` block does this, unless the block raised an exception.

        Raises:
            LockLost: The run was lost, so another client may repeat it.
            RuntimeError: No run is acquired.
        """
        claim = self._claim
        if claim is None:
            raise RuntimeError(f"{self._description} is not acquired")
        try:
            is_recorded = await self._write_record(claim, replace(self._latest_run(), is_complete=True))
        finally:
            if self._claim is claim:
                await self._release_claim()
        if not is_recorded:
            raise self._lost_error()

    async def _end_block(self, *, failed: bool) -> None:
        """Complete the run at the end of a `with` block, or leave it for another attempt if the block `failed`."""
        if self._claim is not None:
            await (self._release_claim() if failed else self.release())

    # --- the stored record -------------------------------------------------------------------

    async def _read_record(self) -> _RunRecord:
        """Return the latest run. The first use of a schedule counts as a completed run."""
        etcd = self._context.etcd
        while not (items := (await etcd.read(etcd.range, RangeRequest(key=self._key))).kvs):
            is_missing = Compare(key=self._key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)
            first_use = _RunRecord(0, self._now_ms(), attempt=0, is_complete=True)
            await etcd.txn(TxnRequest(compare=[is_missing], success=[self._put_op(first_use)]))
        return _RunRecord(**json.loads(items[0].value))

    async def _write_record(self, claim: Claim, record: _RunRecord) -> bool:
        """Write the record if the claim still holds the lock, and return whether the cluster confirmed that."""
        is_held = Compare(key=claim.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=claim.token)
        with suppress(SessionEnded):
            return (await claim.session.exactly_once.commit([self._put_op(record)], [is_held])).succeeded
        return False

    def _put_op(self, record: _RunRecord) -> RequestOp:
        return RequestOp(request_put=PutRequest(key=self._key, value=json.dumps(asdict(record)).encode()))


class Cron(BaseLock[AsyncCron]):
    """A cron schedule that several processes share, for blocking code.

    Create it with `Client.cron`. Entering the block waits until this client gets a run, and leaving it without an
    exception completes the run, as does `release`. If the run is lost, client calls in the block and the end of the
    block raise `LockLost`. See `quorate.client.recipes.cron` for the guarantees.

    Example:
        ```python
        while True:
            with client.cron("report", "0 3 * * *", timezone="Europe/Berlin") as run:
                create_report(run.scheduled_at.date())
        ```
    """

    @property
    def scheduled_at(self) -> datetime:
        """When the run became due, in the schedule's time zone. It is the same in every attempt."""
        return self._wrapped.scheduled_at

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self._wrapped.attempt
