"""Checks two-phase commit for atomicity, serializability and termination, using the records, outcomes and tables."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter

from quorate.lab.interactive.checkers import DecisionChecker
from quorate.lab.textbook.two_phase_commit.messages import Address, Outcome, TransactionId
from quorate.lab.textbook.two_phase_commit.records import AnyRecord, Committed, Prepared, Resolved
from quorate.lab.textbook.two_phase_commit.table import IntegerTable
from quorate.simulation.runtime.violation import Violation
from tests.support.two_phase_commit.environment import COORDINATOR, Environment, require


@dataclass(slots=True)
class Version:
    """One version of a key: the transaction that wrote it, and the transactions that read it."""

    writer: int | None
    readers: list[int] = field(default_factory=list)


class TransactionChecker(DecisionChecker):
    """Observes the durable records of an environment, and verifies the run once it has ended."""

    def __init__(self, env: Environment) -> None:
        super().__init__()
        self.env = env
        self.begun: dict[int, dict[Address, bytes]] = {}
        """The operations of each transaction, by transaction number."""
        self.apply_counts: Counter[tuple[Address, int]] = Counter()
        """How many times each participant applied each transaction."""
        self.versions: dict[tuple[Address, str], list[Version]] = {}
        self._prepared: dict[tuple[Address, int], Prepared] = {}
        env.record_observers.append(self.on_record)

    # --- during the run --------------------------------------------------------------------

    def on_record(self, host: Address, record: AnyRecord) -> None:
        if isinstance(record, Committed):
            self.on_decision(host, record.number, True)
        elif isinstance(record, Prepared):
            self._on_prepared(host, record)
        elif isinstance(record, Resolved):
            number = self._number(record.transaction)
            self.on_decision(host, number, record.committed)
            prepared = self._prepared.pop((host, number), None)
            if record.committed:
                assert prepared is not None
                self.apply_counts[host, number] += 1
                for key in prepared.writes:
                    self._history(host, key).append(Version(number))

    def _on_prepared(self, host: Address, record: Prepared) -> None:
        number = self._number(record.transaction)
        self._prepared[host, number] = record
        for key in record.reads:
            self._history(host, key)[-1].readers.append(number)

    def _history(self, host: Address, key: str) -> list[Version]:
        return self.versions.setdefault((host, key), [Version(None)])

    @staticmethod
    def _number(transaction: TransactionId) -> int:
        assert transaction.coordinator == COORDINATOR
        return transaction.number

    # --- after the run, when all faults have healed ----------------------------------------

    def check(self) -> None:
        self._check_termination()
        self._check_atomicity()
        for outcome in self.env.outcomes:
            self._check_outcome(outcome)
        self._check_serializable()

    def _check_termination(self) -> None:
        require(
            not self.env.coordinator().unfinished, "termination", "the coordinator still has an unfinished transaction"
        )
        for name in self.tables():
            participant = self.env.participant(name)
            require(
                not participant.in_doubt and not len(participant.locks),
                "termination",
                f"{name} never releases its locks",
            )

    def _check_atomicity(self) -> None:
        for number, operations in self.begun.items():
            times = {name: self.apply_counts[name, number] for name in operations}
            expected = 1 if self.decisions.get(number, False) else 0
            require(
                set(times.values()) == {expected},
                "atomicity",
                f"transaction {number} was applied the wrong number of times: {times}",
            )

    def _check_outcome(self, outcome: Outcome) -> None:
        number = self._number(outcome.transaction)
        committed = self.decisions.get(number, False)
        require(
            outcome.committed == committed,
            "outcome",
            f"the client received the wrong outcome for transaction {number}: committed={outcome.committed}",
        )

    def _check_serializable(self) -> None:
        """Check that a serial execution of the committed transactions gives the same results and final values."""
        tables = {name: IntegerTable(self.env.hosts[name].initial_values) for name in self.tables()}
        results = {outcome.transaction.number: outcome.results for outcome in self.env.outcomes}
        for number in self._serial_order():
            for name, operation in self.begun[number].items():
                plan = tables[name].plan(operation)
                tables[name].apply(plan.writes)
                reported = results[number].get(name) if number in results else plan.result
                require(
                    reported == plan.result,
                    "serializability",
                    f"transaction {number} returned {reported!r} at {name}, unlike the serial execution",
                )
        for name, table in tables.items():
            require(
                table.values == self.env.hosts[name].table.values,
                "serializability",
                f"the final values at {name} differ from the serial execution",
            )

    def _serial_order(self) -> list[int]:
        """Sort the committed transactions topologically by write-read, read-write and write-write dependencies."""
        committed = {number for number, is_committed in self.decisions.items() if is_committed}
        predecessors: dict[int, set[int]] = {number: set() for number in sorted(committed)}
        for history in self.versions.values():
            for version, next_version in zip(history, [*history[1:], None], strict=True):
                readers = [reader for reader in version.readers if reader in committed]
                for reader in readers:
                    if version.writer is not None and version.writer != reader:
                        predecessors[reader].add(version.writer)
                if next_version is not None and next_version.writer is not None:
                    earlier = {*readers, *([version.writer] if version.writer is not None else [])}
                    predecessors[next_version.writer] |= earlier - {next_version.writer}
        try:
            return list(TopologicalSorter(predecessors).static_order())
        except CycleError as error:
            raise Violation("serializability", f"the transactions {error.args[1]} form a dependency cycle") from error

    def tables(self) -> list[Address]:
        return [name for name in self.env.hosts if name != COORDINATOR]
