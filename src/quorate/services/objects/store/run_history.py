"""Records when the cron schedules of a shard have run, so that a leader can decide which clock is wrong.

If a schedule's latest run lies in the leader's future, either that run's clock was ahead or the leader's is behind.
A clock that jumps ahead skips scheduled times, and a correct clock later finds itself among those. A clock that is
behind finds itself among times that have run.

The history is derived from the commands that this replica has applied since it loaded its snapshot, so replicas may
differ. `apply` must never read it. It only informs the commands that the leader proposes (`tasks.clock_correction`).
"""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b
from typing import Final, NamedTuple

from quorate.services.objects.store.commands import Task
from quorate.services.objects.store.task_index import name_key, position_ms

CLOCK_TOLERANCE_MS: Final = 5_000
"""A stored time that is no further in the future is simply waited for."""
WRONG_CLOCK_MS: Final = 6 * 3_600_000
"""A run that lies this far after a time is assumed to have been early, and says nothing about that time."""
MAX_SCHEDULES: Final = 10_000
"""The history keeps the schedules that have run most recently, including cancelled ones."""


class Runs(NamedTuple):
    """The history of one schedule."""

    latest_ms: int = 0
    """When the latest run was due."""
    skipped_after_ms: int = 0
    skipped_until_ms: int = 0
    """The longest recent interval that a late run has skipped, and whose times have not run since."""

    def has_skipped(self, time_ms: int) -> bool:
        return self.skipped_after_ms < time_ms <= self.skipped_until_ms


class RunHistory:
    """The `Runs` of each schedule, by its origin and name."""

    def __init__(self) -> None:
        self._runs: OrderedDict[bytes, Runs] = OrderedDict()

    def of(self, task: Task) -> Runs:
        return self._runs.get(_digest(task), Runs())

    def record_attempt(self, task: Task, time_ms: int) -> None:
        """Note that a task was attempted at the store's `time_ms`. Only the current run of a schedule counts."""
        if not task.spec.cron or task.spec.is_detached:
            return
        key, due_ms = _digest(task), min(task.spec.due_ms, position_ms(task))
        _, after_ms, until_ms = self._runs.pop(key, Runs())
        after_ms, end_ms = max(after_ms, due_ms) if due_ms <= until_ms else after_ms, time_ms - CLOCK_TOLERANCE_MS
        if end_ms - due_ms > until_ms - after_ms or until_ms < time_ms - WRONG_CLOCK_MS:
            after_ms, until_ms = due_ms, max(due_ms, end_ms)
        self._runs[key] = Runs(due_ms, after_ms, until_ms)
        if len(self._runs) > MAX_SCHEDULES:
            self._runs.popitem(last=False)


def _digest(task: Task) -> bytes:
    """Return a short key for a schedule, because names can be long and the quota does not count this memory."""
    return blake2b(name_key(task), digest_size=16).digest()
