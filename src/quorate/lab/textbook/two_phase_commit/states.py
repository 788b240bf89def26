"""The durable state of the two-phase commit coordinator and participants, built by applying log records.

A running coordinator or participant changes this state only through records, so recovery simply replays the log. In a
replicated group, every replica applies the records, and a new leader starts from a copy of its state.
"""

from __future__ import annotations

from quorate.lab.textbook.two_phase_commit.messages import Address, TransactionId
from quorate.lab.textbook.two_phase_commit.records import (
    AnyRecord,
    Committed,
    Forgotten,
    IncarnationStarted,
    Prepared,
    Resolved,
)
from quorate.lab.textbook.two_phase_commit.resource import Resource


class IncarnationFence:
    """Filters two-phase commit log records so that only the latest incarnation of their writer is accepted.

    A new incarnation takes the next incarnation number and states how many records it has seen. It is rejected if
    another record was accepted in the meantime. Once it is accepted, records from earlier incarnations are ignored.
    Safety therefore does not depend on when a deposed leader finds out, or on the order of the records, as long as all
    replicas see the same order.
    """

    def __init__(self) -> None:
        self.incarnation = 0
        self.record_count = 0
        """The number of accepted records."""

    def admit(self, record: AnyRecord) -> bool:
        """Return whether `record` is valid at this point in the log, and count it if so."""
        if isinstance(record, IncarnationStarted):
            if record.incarnation != self.incarnation + 1 or record.preceding_records != self.record_count:
                return False
            self.incarnation = record.incarnation
        elif record.incarnation != self.incarnation:
            return False
        self.record_count += 1
        return True


class CoordinatorState:
    """A two-phase commit coordinator's durable state: the commits that not all participants have acknowledged.

    Aborted transactions leave no state (presumed abort).
    """

    def __init__(self) -> None:
        self.fence = IncarnationFence()
        self.committed: dict[int, tuple[Address, ...]] = {}
        """The participants of each committed transaction, by transaction number."""

    def apply(self, record: AnyRecord) -> bool:
        """Apply the next log record. Return False if the fence rejects it."""
        if not self.fence.admit(record):
            return False
        if isinstance(record, Committed):
            self.committed[record.number] = record.participants
        elif isinstance(record, Forgotten):
            del self.committed[record.number]
        return True


class ParticipantState:
    """A two-phase commit participant's durable state: prepared transactions, recent decisions and committed data.

    It takes ownership of `resource`.
    """

    def __init__(self, resource: Resource) -> None:
        self.fence = IncarnationFence()
        self.resource = resource
        self.prepared: dict[TransactionId, Prepared] = {}
        """In-doubt transactions: the participant voted yes and does not know the decision."""
        self.resolved: dict[TransactionId, bool] = {}
        """Whether each decided transaction committed, kept for as long as a delayed message may refer to it."""
        self.finished_below: dict[Address, int] = {}
        """For each coordinator, the number below which transactions have been removed from `resolved`."""

    def is_finished(self, transaction: TransactionId) -> bool:
        """Return whether the coordinator has declared the transaction finished, so its decision may be discarded.

        If such a transaction committed, this participant has already acknowledged it.
        """
        return transaction.number < self.finished_below.get(transaction.coordinator, 0)

    def apply(self, record: AnyRecord) -> bool:
        """Apply the next log record. Return False if the fence rejects it."""
        if not self.fence.admit(record):
            return False
        if isinstance(record, Prepared):
            self.prepared[record.transaction] = record
            self._discard_finished(record.transaction.coordinator, record.finished_below)
        elif isinstance(record, Resolved):
            prepared = self.prepared.pop(record.transaction, None)
            self.resolved[record.transaction] = record.committed
            if record.committed:
                assert prepared is not None, f"{record.transaction} committed without being prepared"
                self.resource.apply(prepared.writes)
        return True

    def _discard_finished(self, coordinator: Address, finished_below: int) -> None:
        if finished_below <= self.finished_below.get(coordinator, 0):
            return
        self.finished_below[coordinator] = finished_below
        self.resolved = {
            transaction: committed
            for transaction, committed in self.resolved.items()
            if not self.is_finished(transaction)
        }
