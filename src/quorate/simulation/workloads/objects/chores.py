"""Tasks that often fail permanently, and the checks that retrying and cancelling them loses and repeats nothing.

A *chore* is a task that appends its id to a `ChoreLog`, unless it raises an `ObjectError` at random. Clients list the
tasks, and retry or cancel some. After the faults, the remaining dead letters are retried until all have run. Then:

- a chore that was scheduled and never cancelled has run ("dead letters");
- no chore has run twice ("exactly once");
- a chore whose cancellation was confirmed has not run ("cancelled tasks");
- a method whose exception was caught has left neither its log entry nor its task ("caught errors").
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from quorate.errors import ObjectError
from quorate.objects.model.object import Object
from quorate.objects.model.transaction import Transaction, transaction
from quorate.objects.protocol.task_info import TaskInfo
from quorate.simulation.workloads.objects.worker_process import current_process

CHORE_KEYS: Final = ("u", "v", "w")
FAILURE_PROBABILITY: Final = 0.6
UNDONE_PREFIX: Final = "undone-"


class ChoreLog(Object, allow_delete=True):
    """A test object that stores the ids of the chores that have run on it."""

    log: list[str] = []  # noqa: RUF012, each object gets its own copy

    def assign(self, chore: str, to: str, kind: int) -> None:
        """Schedule a chore as a call or, if `kind` is odd, as a transaction."""
        with suppress(ObjectError):
            self._change_and_fail(chore)
        if kind % 2:
            self.later().run(do_chore, to, chore)
        else:
            self.later().call(ChoreLog.do, to, chore)

    def do(self, chore: str) -> None:
        self.log.append(chore)
        if current_process().random.random() < FAILURE_PROBABILITY:
            raise ObjectError("the chore has failed")

    def _change_and_fail(self, chore: str) -> None:
        self.log.append(UNDONE_PREFIX + chore)
        self.later().call(ChoreLog.do, self.key, UNDONE_PREFIX + chore)
        raise ObjectError("the caller catches this")


@transaction
async def do_chore(t: Transaction, key: str, chore: str) -> None:
    chore_log = await t.get(ChoreLog, key)
    with suppress(ObjectError):
        chore_log._change_and_fail(chore)
    chore_log.do(chore)


@transaction
async def assign_named(t: Transaction, chore: str, to: str) -> None:
    """Schedule a chore under a name, which needs a marker once the service is sharded."""
    t.later(name=chore).call(ChoreLog.do, to, chore)


def chore_of(task: TaskInfo) -> str | None:
    """Return the id of the chore that a task runs, or None if it is another kind of task."""
    chore: str | None = task.body.get("chore") if isinstance(task.body, dict) else None
    return chore


@dataclass(slots=True)
class ChoreHistory:
    """Records what the clients of one run have done with chores."""

    scheduled: set[str] = field(default_factory=set)
    """The chores that certainly existed."""
    maybe_cancelled: set[str] = field(default_factory=set)
    cancelled: set[str] = field(default_factory=set)

    def violations(
        self, done: Sequence[str], is_excused: Callable[[str], bool] = lambda chore: False
    ) -> Iterator[tuple[str, str]]:
        """Yield (check, description) for each violation, given the chores that have run once none is left."""
        for chore in done:
            if chore.startswith(UNDONE_PREFIX):
                yield "caught errors", f"{chore} was committed, although its method raised an exception"
        for chore, count in Counter(chore for chore in done if not is_excused(chore)).items():
            if count > 1:
                yield "exactly once", f"chore {chore} ran {count} times"
            if chore in self.cancelled:
                yield "cancelled tasks", f"chore {chore} ran although it was cancelled"
        for chore in sorted(self.scheduled.difference(self.maybe_cancelled, done)):
            if not is_excused(chore):
                yield "dead letters", f"chore {chore} disappeared, although it neither ran nor was cancelled"
