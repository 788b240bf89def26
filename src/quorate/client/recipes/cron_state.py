"""The stored state of a cron schedule, and the rules that decide which time is due. It reads no clock and does no I/O.

```text
quorate/cron/NAME          the latest run, a `RunRecord`; clients of earlier releases reject any further member
quorate/cron/NAME%state    the rest of `CronState`; `%s` cannot occur in an escaped name
```

**Clocks.** A client cannot tell whether its own clock is behind or another one was ahead. The state therefore lists the
intervals whose times have never run, and each client runs those that its own clock reaches. A run that stands for
missed times leaves them in the list. Correct clocks are already past them, unless that run's clock was ahead.

**Expressions.** A time counts as missed only if it passed after its expression came into use. Each run forgets the
other expressions, so a rollback is a change like any other. The newest expression does not override the others, because
it would then outlive a cancelled rollout.
"""

from __future__ import annotations

import enum
import json
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Final, NamedTuple

from quorate.client.shared.values import encode_value, from_json_value
from quorate.common.cron import CronSchedule

FOREVER_MS: Final = 1 << 53
CLOCK_TOLERANCE_MS: Final = 5_000
"""A stored time that is no further in the future is simply waited for."""
WRONG_CLOCK_MS: Final = 6 * 3_600_000
"""A clock that is this far before a run of an earlier release assumes that the run was early. Any other clock waits,
because that release does not record which of the times in between have run."""
KEPT_INTERVALS: Final = 16
"""The state keeps this many of the longest intervals, and this many of the latest."""
KEPT_EXPRESSIONS: Final = 8


@dataclass(frozen=True, slots=True)
class RunRecord:
    """The latest run of a schedule. The first use counts as a completed run with attempt 0."""

    scheduled_ms: int
    started_ms: int
    """When the latest attempt started. The run stands for all scheduled times until then."""
    attempt: int
    is_complete: bool


class Status(enum.Enum):
    """The state of the latest attempt of a run that is not complete."""

    STARTED = "started"
    """The attempt is running if its client still holds the lock, and has crashed otherwise."""
    FAILED = "failed"
    INTERRUPTED = "interrupted"
    """A graceful shutdown ended the attempt, so it does not count."""
    ABANDONED = "abandoned"
    """No attempt is left, and a client has logged that."""


class Interval(NamedTuple):
    """The times after `after_ms`, up to and including `until_ms`."""

    after_ms: int
    until_ms: int


@dataclass(frozen=True, slots=True)
class CronState:
    """Everything that the cluster stores about a schedule."""

    run: RunRecord
    unused: tuple[Interval, ...]
    """The intervals whose times have never run, in order. The last one has no end."""
    used_since_ms: dict[str, int]
    """When each expression came into use, by `expression_key`. It is 0 for the expression of the latest run."""
    first_use_ms: int = 0
    """No earlier time has ever run. It is 0 if an earlier release created the schedule and may have run any."""
    status: Status = Status.STARTED
    status_ms: int = 0
    """The time from which `retry_delay_ms` counts: when the attempt failed, or else when it started."""
    retry_delay_ms: int = 0

    @classmethod
    def at_first_use(cls, schedule: CronSchedule, now_ms: int) -> CronState:
        run = RunRecord(0, now_ms, attempt=0, is_complete=True)
        return cls(run, (Interval(now_ms, FOREVER_MS),), {expression_key(schedule): 0}, first_use_ms=now_ms)

    def encode(self) -> bytes:
        return encode_value({**asdict(self), "status": self.status.value})

    @classmethod
    def decode(cls, data: bytes) -> CronState:
        """Decode a stored state, ignoring the members that a later release has added."""
        state: CronState = from_json_value(json.loads(data), cls)
        return state

    def with_expression(self, schedule: CronSchedule, since_ms: int, now_ms: int) -> CronState:
        """Return the state for a client that has used `schedule` since `since_ms`, and whose clock reads `now_ms`."""
        state, key = self, expression_key(schedule)
        if self.used_since_ms.get(key, FOREVER_MS) > now_ms + CLOCK_TOLERANCE_MS:
            others = [item for item in self.used_since_ms.items() if item[0] != key][1 - KEPT_EXPRESSIONS :]
            state = replace(state, used_since_ms=dict([*others, (key, min(since_ms, now_ms))]))
        if now_ms < self.first_use_ms - CLOCK_TOLERANCE_MS:
            state = replace(state, unused=(Interval(now_ms, self.first_use_ms), *self.unused), first_use_ms=now_ms)
        return state

    def next_time_ms(self, schedule: CronSchedule, now_ms: int) -> int:
        """Return the scheduled time of the next run, which is in the past if it was missed."""
        own_key = expression_key(schedule)
        since_ms = self.used_since_ms[own_key]
        times_ms = [self._first_unused_ms(schedule, since_ms, now_ms)]
        # A time that an earlier expression missed before it was replaced is still made up for.
        for key, other_since_ms in self.used_since_ms.items():
            if other_since_ms < since_ms:
                timezone, _, expression = key.partition(" ")
                with suppress(ValueError):  # This machine does not know that time zone.
                    missed_ms = self._first_unused_ms(CronSchedule(expression, timezone), other_since_ms, now_ms)
                    if missed_ms <= min(each for each in self.used_since_ms.values() if each > other_since_ms):
                        times_ms.append(missed_ms)
        return min(times_ms)

    def _first_unused_ms(self, schedule: CronSchedule, since_ms: int, now_ms: int) -> int:
        for after_ms, until_ms in self.unused:
            if now_ms < (end_ms := until_ms - CLOCK_TOLERANCE_MS):
                # A run at `until_ms` stands for the times before it. A clock that is nearer to that run than to such a
                # time is probably just behind, so it does not make up for that time again.
                time_ms = schedule.next_after_ms(max(after_ms, since_ms, 2 * now_ms - until_ms))
                if time_ms <= end_ms:
                    return time_ms
        raise AssertionError("the last interval has no end")

    def retry_time_ms(self, now_ms: int) -> int:
        """Return when the backoff ends. One that begins in the future must not delay the retry until then."""
        return now_ms if self.status_ms > now_ms + CLOCK_TOLERANCE_MS else self.status_ms + self.retry_delay_ms

    def with_attempt(self, schedule: CronSchedule, scheduled_ms: int, attempt: int, now_ms: int) -> CronState:
        """Return the state after the start of an attempt."""
        unused = _without(self.unused, Interval(scheduled_ms - 1, scheduled_ms), schedule, now_ms)
        # An earlier release runs every time after `started_ms`, so it must not lie before a time that has run.
        started_ms = next(max(after_ms, now_ms) for after_ms, until_ms in unused if until_ms > now_ms)
        run = RunRecord(scheduled_ms, started_ms, attempt, is_complete=False)
        return CronState(run, unused, {expression_key(schedule): 0}, self.first_use_ms, status_ms=now_ms)


def expression_key(schedule: CronSchedule) -> str:
    return " ".join([schedule.timezone, *schedule.expression.split()])


def state_for_record(run: RunRecord, known: CronState | None, schedule: CronSchedule, now_ms: int) -> CronState:
    """Return the state for the stored record, which an earlier release may have written without updating `known`."""
    if known is not None and replace(known.run, is_complete=run.is_complete) == run:
        return replace(known, run=run)
    if run.attempt == 0:
        return CronState.at_first_use(schedule, run.started_ms)
    if known is not None and run.scheduled_ms != known.run.scheduled_ms and run.scheduled_ms <= known.run.started_ms:
        known = None  # The schedule was deleted and created again.
    # The record shows only the last of that release's runs. The times before it have run too, unless it is far ahead.
    used_after_ms = known.run.started_ms if known is not None else 0
    unused = known.unused if known is not None else (Interval(0, FOREVER_MS),)
    used = Interval(min(used_after_ms, run.scheduled_ms - 1), run.scheduled_ms)
    if used_after_ms <= now_ms < run.scheduled_ms - WRONG_CLOCK_MS:
        unused = known.unused if known is not None else (Interval(now_ms, FOREVER_MS),)
        used = Interval(run.scheduled_ms - 1, run.scheduled_ms)
    # Nor does the record name its expression. One that has the run's time is taken to be unchanged.
    is_unchanged = schedule.next_after_ms(run.scheduled_ms - 1) == run.scheduled_ms
    return CronState(
        run,
        _without(unused, used, schedule, run.started_ms),
        {expression_key(schedule): 0} if is_unchanged else {},
        known.first_use_ms if known is not None else 0,
        status_ms=run.started_ms,
    )


def _without(
    unused: tuple[Interval, ...], used: Interval, schedule: CronSchedule, started_ms: int
) -> tuple[Interval, ...]:
    """Remove the `used` times, end an interval at the start of their run, and drop the intervals that matter least."""
    parts = [*unused]
    for cut in (used, Interval(started_ms, started_ms)):
        before = [Interval(after_ms, min(until_ms, cut.after_ms)) for after_ms, until_ms in parts]
        after = [Interval(max(after_ms, cut.until_ms), until_ms) for after_ms, until_ms in parts]
        parts = [part for part in before + after if part.after_ms < part.until_ms]
    *gaps, last = [part for part in parts if schedule.next_after_ms(part.after_ms) <= part.until_ms]
    longest = sorted(gaps, key=lambda gap: gap.until_ms - gap.after_ms)[-KEPT_INTERVALS:]
    return (*sorted({*longest, *gaps[-KEPT_INTERVALS:]}), last)
