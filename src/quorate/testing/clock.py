"""The clock of a test server, and the steps of `Server.advance_time`.

Only the node's wall clock moves. Its monotonic clock drives elections, request timeouts and sessions, whose clients
keep running in real time, so a jump would disconnect them. The objects client needs no help: its next request id is
rejected as too old, and it corrects its offset and retries, as it does on any machine with a wrong clock.

The clock moves from one due task to the next, and stands still while tasks run. A task that schedules itself every
minute therefore runs exactly 60 times in an hour, however slow the machine is.

Lease deadlines use the monotonic clock, so each step shortens them instead. A client that keeps its lease alive would
have renewed it during the skipped time, so its lease is left alone. So is the lease of a rate limiter, whose window
follows the client's clock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from quorate.client.recipes.rate_limiter import LIMITERS_PREFIX
from quorate.client.shared.session import SESSIONS_PREFIX, is_renewed_here
from quorate.common.runtime.steps import run_to_completion
from quorate.services.etcd.lease import Lessor
from quorate.services.etcd.store.store import EtcdStore
from quorate.services.objects.tasks.task_scheduler import TaskScheduler

POLL_INTERVAL_S: Final = 0.001
MAX_BLOCKED_S: Final = 0.25


class DebuggingClock:
    """A monotonic clock that stands still while its event loop is blocked, as by a breakpoint in a method.

    A server without timeouts runs on this clock, so that no deadline of a request, a task or a transaction passes.
    """

    def __init__(self) -> None:
        self._last_tick_s = time.monotonic(), time.monotonic()
        """The times of the system and of this clock. They are replaced together, because any thread can read them."""

    def now_s(self) -> float:
        system_s, own_s = self._last_tick_s
        return own_s + min(time.monotonic() - system_s, MAX_BLOCKED_S)

    def new_loop(self) -> asyncio.AbstractEventLoop:
        """Return an event loop that drives this clock, and whose timers follow it."""
        now_s = self.now_s

        class Loop(asyncio.SelectorEventLoop):
            def time(self) -> float:
                return now_s()

        self._tick(loop := Loop())
        return loop

    def _tick(self, loop: asyncio.AbstractEventLoop) -> None:
        self._last_tick_s = time.monotonic(), self.now_s()
        loop.call_later(MAX_BLOCKED_S / 5, self._tick, loop)


class ServerClock:
    """A wall clock that follows the system's clock or a `DebuggingClock`, with an offset. Any thread can read it."""

    def __init__(self, start_ms: int | None = None, source: DebuggingClock | None = None) -> None:
        self._source = source
        self._offset_ms = 0
        if start_ms or source:
            self._offset_ms = (start_ms or time.time_ns() // 1_000_000) - self._source_ms()
        self._stopped_at_ms: int | None = None
        self.start_ms = self.now_ms()

    def _source_ms(self) -> int:
        return time.time_ns() // 1_000_000 if self._source is None else int(self._source.now_s() * 1000)

    def now_ms(self) -> int:
        stopped_at_ms = self._stopped_at_ms
        return self._source_ms() + self._offset_ms if stopped_at_ms is None else stopped_at_ms

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop the clock, so that only `move_to` changes it. Afterwards it continues from the time that it shows."""
        self._stopped_at_ms = self.now_ms()
        try:
            yield
        finally:
            self._offset_ms = self.now_ms() - self._source_ms()
            self._stopped_at_ms = None

    def move_to(self, time_ms: int) -> None:
        assert self._stopped_at_ms is not None and time_ms >= self._stopped_at_ms
        self._stopped_at_ms = time_ms


async def run_tasks_for(
    duration_ms: int,
    clock: ServerClock,
    schedulers: Sequence[TaskScheduler],
    before_step: Callable[[int], Awaitable[None]],
    timeout_s: float,
    raise_if_failed: Callable[[], None],
) -> None:
    """Move the clock forward, and run each task at its due time. Raises `TimeoutError` if it cannot move on.

    `before_step` receives the milliseconds by which the clock is about to move.
    """
    with clock.stopped():
        end_ms, deadline_s = clock.now_ms() + duration_ms, time.monotonic() + timeout_s
        while True:
            raise_if_failed()
            for scheduler in schedulers:
                scheduler.tick()
            due_times_ms = [due_ms for scheduler in schedulers if (due_ms := scheduler.next_due_ms()) is not None]
            next_ms = min(due_times_ms, default=end_ms + 1)
            if next_ms <= clock.now_ms() or any(scheduler.has_running_tasks() for scheduler in schedulers):
                if time.monotonic() > deadline_s:
                    raise TimeoutError(
                        f"advance_time: the due tasks did not finish within {timeout_s:g} s; "
                        "check for a task that schedules itself without a delay, or pass a longer timeout"
                    )
                await asyncio.sleep(POLL_INTERVAL_S)
            elif clock.now_ms() < end_ms:
                next_ms = min(next_ms, end_ms)
                await before_step(next_ms - clock.now_ms())
                clock.move_to(next_ms)
                deadline_s = time.monotonic() + timeout_s
            else:
                return


async def age_leases(duration_ms: int, store: EtcdStore, lessor: Lessor, raise_if_failed: Callable[[], None]) -> None:
    """Shorten the leases that follow the server's clock, and wait until those with no time left have been revoked."""
    while (deadlines := lessor.expiry.confirmed_deadlines()) is None:
        if not store.leases:
            return
        raise_if_failed()
        await asyncio.sleep(POLL_INTERVAL_S)
    for lease_id in store.leases:
        if not _stays_in_real_time(lease_id, store, lessor):
            deadlines.shorten(lease_id, duration_ms)
    expired = [lease_id for lease_id in store.leases if lessor.local_remaining_ms(lease_id) == 0]
    while expired := [lease_id for lease_id in expired if lessor.local_remaining_ms(lease_id) == 0]:
        raise_if_failed()
        lessor.expiry.expire(expired)
        await asyncio.sleep(POLL_INTERVAL_S)


def _stays_in_real_time(lease_id: int, store: EtcdStore, lessor: Lessor) -> bool:
    """Return whether the lease belongs to a `quorate.Client` or a rate limiter, or is renewed on an open stream."""
    if is_renewed_here(lease_id) or lessor.keepalives.has_open_stream(lease_id):
        return True
    # The client of another process sends its first keep-alive only after a third of the TTL.
    keys = run_to_completion(store.lease_keys(store.leases[lease_id]))
    return any(key.startswith((SESSIONS_PREFIX, LIMITERS_PREFIX)) for key in keys)
