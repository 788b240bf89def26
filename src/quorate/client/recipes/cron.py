"""The cron recipe: several processes share a schedule, and one of them gets each run.

A schedule is a lock that is granted only when a run is due. Its holder records the start and the completion of the run
in the key `quorate/cron/NAME`, with writes that fail if the lock was lost.

Guarantees:

- Runs of one schedule never overlap, with the same limits as a lock: a paused process may continue before it notices
  the loss, so its writes should carry the fencing `token`.
- A run that has completed is never started again.
- A run that raises an exception or loses its process is started again with the same `scheduled_at`, up to `attempts`
  times in total. After that it is abandoned, and one client logs an error. With `attempts=1`, each run starts at most
  once. Otherwise, an attempt that a graceful shutdown interrupts does not count.
- Times that pass while no process waits, during an outage or during a long run are coalesced into one run, which starts
  as soon as possible. Times before the first use of the schedule, or of a new expression, do not count as missed.

**Clocks.** Each client compares the schedule with its own wall clock. A clock that is ahead starts runs early, but the
other clients still get the times that it has skipped. No scheduled time runs twice. `cron_state` has the rules.
"""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import datetime
from functools import partial
from math import inf
from types import TracebackType
from typing import Final, Self

from quorate.client.concurrency.shutdown_signals import ShutdownWatch
from quorate.client.etcd.errors import EtcdClientError
from quorate.client.recipes.cron_state import (
    CLOCK_TOLERANCE_MS,
    CronState,
    RunRecord,
    Status,
    expression_key,
    state_for_record,
)
from quorate.client.recipes.lock_base import RELEASE_TIMEOUT_S, AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import Claim, recipe_key, recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.exactly_once import SessionEnded
from quorate.client.shared.wait_timeout import has_passed
from quorate.common.cron import CronSchedule
from quorate.common.retry_policy import Backoff, RetryPolicy
from quorate.common.text import get_logger
from quorate.errors import QuorateError
from quorate.net.wire.etcd.etcd_pb2 import Compare, PutRequest, RangeRequest, RequestOp, TxnRequest

logger = get_logger("quorate.client.cron")

CLOCK_CHECK_INTERVAL_S: Final = 1.0
"""A waiting client reads its wall clock this often, because a timer does not notice a clock step or a suspend."""
OUTAGE_RETRY_DELAY_S: Final = 1.0
DEFAULT_CRON_BACKOFF: Final = Backoff(1, 512, jitter=False)
"""A schedule has only one attempt at a time, so there is nothing for jitter to spread out."""


def _is_held(claim: Claim) -> Compare:
    return Compare(key=claim.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=claim.token)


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
        backoff: Backoff,
        ttl: float,
        timeout: float | None,
    ) -> None:
        if attempts < 1:
            raise ValueError(f"schedule {name!r}: expected at least 1 attempt, not {attempts}")
        super().__init__(context, f"run of schedule {name!r}", recipe_prefix("cron", name), ttl, timeout)
        self._key = recipe_key("cron", name)
        self._state_key = self._key + b"%state"
        self._schedule = schedule
        self._retries = RetryPolicy(attempts, backoff)
        self._state: CronState | None = None
        """The state with which this object started its latest attempt."""

    def _init_acquisition(self) -> None:
        super()._init_acquisition()
        self._shutdown = ShutdownWatch()

    @property
    def scheduled_at(self) -> datetime:
        """When the run became due, in the schedule's time zone. It is the same in every attempt."""
        return datetime.fromtimestamp(self._latest_run().scheduled_ms / 1000, self._schedule.zone)

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self._latest_run().attempt

    def _latest_run(self) -> RunRecord:
        if self._state is None:
            raise RuntimeError(f"{self._description} is not acquired")
        return self._state.run

    # --- starting a run ----------------------------------------------------------------------

    async def _wait_for_grant(self, deadline_s: float | None) -> Claim:
        since_ms = self._now_ms()
        while True:
            try:
                # Waiting without the lock means that the crash of an idle process delays no run.
                since_ms = await self._wait_until_due(since_ms, deadline_s)
                claim = await super()._wait_for_grant(deadline_s)
                has_started = False
                try:
                    has_started = await self._start_run(claim, since_ms)
                finally:
                    if not has_started:
                        withdrawal = claim.session.spawn(claim.withdraw())
                if has_started:
                    return claim
                # The next attempt to take the lock must not find this claim, or a timeout of 0 would end it.
                await asyncio.wait([withdrawal], timeout=RELEASE_TIMEOUT_S)
            except EtcdClientError as error:
                # A client that has never connected probably has the wrong address.
                if not error.is_transient or not self._context.etcd.member:
                    raise
                logger.warning("the next %s waits for the cluster: %s", self._description, error)
                await asyncio.sleep(OUTAGE_RETRY_DELAY_S)

    async def _wait_until_due(self, since_ms: int, deadline_s: float | None) -> int:
        """Wait until a run may be due, or the state needs a write. Return since when the expression has been in use.

        Raises:
            TimeoutError: The cluster confirmed that no run was due at the deadline.
        """
        loop = asyncio.get_running_loop()
        while True:
            state, is_stored = await self._read_state(since_ms)
            # A run under another expression erases this time from the state, so it must be remembered while waiting.
            since_ms = state.used_since_ms[expression_key(self._schedule)]
            read_at_ms = self._now_ms()
            if not is_stored or self._needs_outcome(state) or (due_ms := self._due_ms(state, read_at_ms)) <= read_at_ms:
                return since_ms
            if has_passed(deadline_s):
                raise TimeoutError
            # If the clock steps back, earlier times may be due.
            while read_at_ms <= (now_ms := self._now_ms()) < due_ms and not has_passed(deadline_s):
                remaining_s = inf if deadline_s is None else deadline_s - loop.time()
                await asyncio.sleep(max(0.001, min((due_ms - now_ms) / 1000, remaining_s, CLOCK_CHECK_INTERVAL_S)))
                read_at_ms = now_ms

    async def _start_run(self, claim: Claim, since_ms: int) -> bool:
        """Bring the state up to date while holding the lock, and record the start of an attempt if one is due."""
        state, is_stored = await self._read_state(since_ms)
        if self._needs_outcome(state):
            state, is_stored = self._after_failure(state, "its process stopped or lost the lock"), False
        now_ms = self._now_ms()
        if now_ms < self._due_ms(state, now_ms):
            if not is_stored:
                await self._write(claim, *self._put_state(state))
            return False
        if state.run.started_ms > now_ms + CLOCK_TOLERANCE_MS:
            lead_s = (state.run.started_ms - now_ms) / 1000
            logger.warning("the latest %s started %.0f s in the future: check the clocks", self._description, lead_s)
        if self._needs_retry(state):
            scheduled_ms, attempt = state.run.scheduled_ms, state.run.attempt + (state.status is Status.FAILED)
        else:
            scheduled_ms, attempt = state.next_time_ms(self._schedule, now_ms), 1
        state = state.with_attempt(self._schedule, scheduled_ms, attempt, now_ms)
        if not await self._write(claim, *self._put_state(state)):
            return False
        self._state = state
        return True

    def _needs_outcome(self, state: CronState) -> bool:
        """Return whether the latest run is unfinished, and neither waits for a retry nor is known to be abandoned."""
        return not state.run.is_complete and state.status is not Status.ABANDONED and not self._needs_retry(state)

    def _needs_retry(self, state: CronState) -> bool:
        attempts = self._retries.attempts or inf
        return not state.run.is_complete and (
            (state.status is Status.FAILED and state.run.attempt < attempts)
            or (state.status is Status.INTERRUPTED and attempts > 1)
        )

    def _due_ms(self, state: CronState, now_ms: int) -> int:
        next_ms = state.next_time_ms(self._schedule, now_ms)
        return min(next_ms, state.retry_time_ms(now_ms)) if self._needs_retry(state) else next_ms

    def _after_failure(self, state: CronState, cause: str, error: BaseException | None = None) -> CronState:
        """Return the state after a failed attempt. If it was the last one, log that the run is abandoned."""
        delay_s = self._retries.delay_s(state.run.attempt, self._context.random)
        if delay_s is not None:
            return replace(state, status=Status.FAILED, retry_delay_ms=int(delay_s * 1000))
        logger.error(
            "the %s for %s is abandoned after attempt %d: %s",
            self._description,
            datetime.fromtimestamp(state.run.scheduled_ms / 1000, self._schedule.zone).isoformat(),
            state.run.attempt,
            cause,
            exc_info=error,
        )
        return replace(state, status=Status.ABANDONED)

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
            is_recorded = await self._write(claim, self._put_record(replace(self._latest_run(), is_complete=True)))
        finally:
            if self._claim is claim:
                await self._release_claim()
        if not is_recorded:
            raise self._lost_error()

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self._shutdown = ShutdownWatch()
        self._shutdown.start()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._shutdown.stop()
        await super().__aexit__(exc_type, error, traceback)

    async def _exit_block(self, error: BaseException | None) -> None:
        """Complete the run at the end of a `with` block, or leave it for another attempt if the block raised."""
        claim = self._claim
        if claim is None:
            return
        if error is None:
            await self.release()
            return
        try:
            if self.held:
                await self._record_error(claim, error)
        finally:
            if self._claim is claim:
                await self._release_claim()

    async def _record_error(self, claim: Claim, error: BaseException) -> None:
        """Record how the attempt ended. If that fails, the next holder of the lock records it as a crash."""
        etcd, unfinished = self._context.etcd, self._context.unfinished
        request = TxnRequest(compare=[_is_held(claim)], success=self._put_state(self._after_error(error)))
        # During a shutdown, another task may close the client before this one has sent the request.
        unfinished[claim.key] = partial(etcd.txn, request)
        try:
            with suppress(QuorateError, TimeoutError):
                async with asyncio.timeout(RELEASE_TIMEOUT_S):
                    await self._write(claim, *request.success)
        finally:
            unfinished.pop(claim.key, None)

    def _after_error(self, error: BaseException) -> CronState:
        assert self._state is not None
        state = replace(self._state, status_ms=self._now_ms())
        interrupted = replace(state, status=Status.INTERRUPTED)
        is_cancelled_by_signal = isinstance(error, asyncio.CancelledError) and self._shutdown.has_signal
        if (is_cancelled_by_signal or isinstance(error, KeyboardInterrupt)) and self._needs_retry(interrupted):
            return interrupted
        return self._after_failure(state, f"it raised {type(error).__name__}", error)

    # --- the stored state --------------------------------------------------------------------

    async def _read_state(self, since_ms: int) -> tuple[CronState, bool]:
        """Return the state as this client needs it, and whether the cluster already stores exactly that."""
        etcd = self._context.etcd
        reads = [RequestOp(request_range=RangeRequest(key=key)) for key in (self._key, self._state_key)]
        while True:
            response = await etcd.read(etcd.txn, TxnRequest(success=reads))
            records, states = (each.response_range.kvs for each in response.responses)
            if records:
                break
            is_missing = Compare(key=self._key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=0)
            first_use = CronState.at_first_use(self._schedule, self._now_ms())
            await etcd.txn(TxnRequest(compare=[is_missing], success=self._put_state(first_use)))
        run, now_ms = RunRecord(**json.loads(records[0].value)), self._now_ms()
        known = CronState.decode(states[0].value) if states else None
        state = state_for_record(run, known, self._schedule, now_ms).with_expression(self._schedule, since_ms, now_ms)
        return state, known is not None and replace(known, run=run) == state

    async def _write(self, claim: Claim, *puts: RequestOp) -> bool:
        """Write if the claim still holds the lock, and return whether the cluster confirmed that."""
        with suppress(SessionEnded):
            return (await claim.session.exactly_once.commit(puts, [_is_held(claim)])).succeeded
        return False

    def _put_record(self, run: RunRecord) -> RequestOp:
        return RequestOp(request_put=PutRequest(key=self._key, value=json.dumps(asdict(run)).encode()))

    def _put_state(self, state: CronState) -> list[RequestOp]:
        put = PutRequest(key=self._state_key, value=state.encode())
        return [self._put_record(state.run), RequestOp(request_put=put)]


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
