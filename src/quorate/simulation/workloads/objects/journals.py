"""Objects with slow, nondeterministic methods and timers, and checks of every response against their stored state.

A journal is an append-only log.  Each entry contains a random number, so two executions of one request leave different
states, and each response contains a checksum of the whole log.  After the run, the stored log shows whether:

- every response came from the execution that was committed ("stored state");
- every revision that a method or a client saw identifies exactly one state ("revisions");
- a timer fired only if it had not been cancelled or replaced ("cancelled tasks").
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final
from zlib import crc32

from quorate.objects.model.object import Object
from quorate.objects.model.transaction import Transaction, transaction
from quorate.simulation.invariants.losses import RecoveryLosses
from quorate.simulation.workloads.objects.worker_process import METHOD_TIMEOUT_S, current_process

JOURNAL: Final = "journal"
APPEND, START, CANCEL, FIRE = "append", "start", "cancel", "fire"
"""The first word of an entry.  The request id and a random number follow."""
KEY_PERIOD_S: Final = 5.0
"""Clients move on to new journals this often, which keeps the states small."""
SLOW_PROBABILITY: Final = 0.03
SLOW_RANGE_S: Final = (0.06, 0.25)
"""Long enough for the node to move other work to its second process, and sometimes to restart the first."""
FAILURE_PROBABILITY: Final = 0.001
"""The probability that an execution hangs, and also that it crashes its process."""
MAX_TIMER_S: Final = 0.03


def journal_keys(now_s: float) -> list[str]:
    """Return the keys of the journals that clients use at this time."""
    return [f"{int(now_s / KEY_PERIOD_S)}{letter}" for letter in "xyz"]


def _checksum(log: Sequence[str]) -> int:
    return crc32("\n".join(log).encode())


@dataclass(frozen=True)
class Receipt:
    """The response to a journal write: the log's new length and checksum and, if requested, the prior revision."""

    length: int
    checksum: int
    revision: int | None


class Journal(Object, allow_delete=True):
    """A test object with an append-only log and one named timer."""

    log: list[str] = []  # noqa: RUF012, each object gets its own copy

    def append(self, id: str, read_revision: bool) -> Receipt:
        return self._write(APPEND, id, read_revision)

    def start_timer(self, id: str, read_revision: bool) -> Receipt:
        """Start the timer, replacing the one that is running."""
        self.later(current_process().random.uniform(0, MAX_TIMER_S), name="timer").call(Journal.fire, self.key, id)
        return self._write(START, id, read_revision)

    def cancel_timer(self, id: str, read_revision: bool) -> Receipt:
        self.later(name="timer").cancel()
        return self._write(CANCEL, id, read_revision)

    def fire(self, id: str) -> None:
        """Record that the timer which request `id` started has fired."""
        self._write(FIRE, id, read_revision=False)

    def note(self, action: str, id: str) -> Receipt:
        """Record what a transaction has done with its timer."""
        return self._write(action, id, read_revision=False)

    def _write(self, action: str, id: str, read_revision: bool) -> Receipt:
        process = current_process()
        self.log.append(f"{action} {id} {process.random.getrandbits(32)}")
        if process.random.random() < SLOW_PROBABILITY:
            process.spend(process.random.uniform(*SLOW_RANGE_S))
        if process.random.random() < FAILURE_PROBABILITY:
            process.spend(2 * METHOD_TIMEOUT_S)
        if process.random.random() < FAILURE_PROBABILITY:
            process.exit(1)
        return Receipt(len(self.log), _checksum(self.log), self.revision if read_revision else None)


@transaction
async def append_in_transaction(t: Transaction, key: str, id: str, read_revision: bool) -> Receipt:
    return (await t.get(Journal, key)).append(id, read_revision)


@transaction
async def set_timer(t: Transaction, key: str, id: str, delay_s: float | None) -> Receipt:
    """Start or, without a delay, cancel a named timer that calls the journal. Its name is in another slot."""
    timer = t.later(delay_s or 0.0, name=f"timer of {key}")
    if delay_s is None:
        timer.cancel()
    else:
        timer.call(Journal.fire, key, id)
    return (await t.get(Journal, key)).note(CANCEL if delay_s is None else START, id)


@transaction
async def recreate(t: Transaction, key: str, id: str) -> Receipt:
    """Cancel a journal's timer by deleting the journal, and create it again with the same log."""
    journal = await t.get(Journal, key)
    log = [*journal.log]
    t.delete(journal)
    return (await t.create(Journal, key, log=log)).note(CANCEL, id)


def running_timer(log: Sequence[str]) -> str | None:
    """Return the id of the request whose timer has yet to fire after these entries, if there is one."""
    for entry in reversed(log):
        action, request, _ = entry.split()
        if action != APPEND:
            return request if action == START else None
    return None


class JournalHistory:
    """Records the responses from journals during one run and checks them against the final logs."""

    def __init__(self) -> None:
        self.keys: dict[str, None] = {}
        """All journals to which a request was sent."""
        self.created_s: dict[str, float] = {}
        """For each journal, when a client first learned that it exists."""
        self._states: list[tuple[str, str, int, int]] = []
        """Each item is (key, request id, length, checksum). The id is that of the last entry's writer, or "" for a
        read.
        """
        self._revisions: list[tuple[str, int, int]] = []
        """Each item is (key, length, revision)."""

    def record_write(self, key: str, request: str, receipt: Receipt) -> None:
        self._states.append((key, request, receipt.length, receipt.checksum))
        if receipt.revision is not None:
            self._revisions.append((key, receipt.length - 1, receipt.revision))

    def record_read(self, key: str, log: Sequence[str], revision: int) -> None:
        self._states.append((key, "", len(log), _checksum(log)))
        self._revisions.append((key, len(log), revision))

    def is_excused(self, key: str, log: Sequence[str], losses: RecoveryLosses) -> bool:
        """Return whether a shard recovery has affected a journal, or the timer or result of one of its requests."""
        return losses.is_affected_after(JOURNAL, key) or any(losses.excuses(entry.split()[1]) for entry in log)

    def forget_recovery_revisions(self, losses: RecoveryLosses) -> None:
        """Drop the revisions that a shard recovery has given to states which already had one."""
        self._revisions = [seen for seen in self._revisions if not losses.is_first_revision(seen[2])]

    def violations(self, key: str, log: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield (check, description) for everything that contradicts the final `log` of one journal."""
        name = f"journal {key}"
        for _, request, length, checksum in [state for state in self._states if state[0] == key]:
            is_prefix = length <= len(log) and checksum == _checksum(log[:length])
            if not is_prefix or (request and log[length - 1].split()[1] != request):
                yield "stored state", f"{name}: {request or 'a read'} returned {length} entries that are not stored"
        observed = sorted(
            {(0, 0), *[(length, revision) for journal_key, length, revision in self._revisions if journal_key == key]}
        )
        for (length, revision), (next_length, next_revision) in pairwise(observed):
            if length == next_length or revision >= next_revision:
                first, second = f"{revision} with {length} entries", f"{next_revision} with {next_length} entries"
                yield "revisions", f"{name} had revision {first}, and revision {second}"
        for index, entry in enumerate(log):
            action, request, _ = entry.split()
            if action == FIRE and running_timer(log[:index]) != request:
                yield "cancelled tasks", f"{name}: the timer of {request} fired after it was cancelled or replaced"
