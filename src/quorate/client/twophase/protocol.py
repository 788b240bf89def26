"""Two-phase commit with its decisions in a consensus log (Gray and Lamport, "Consensus on Transaction Commit").

This module does no I/O, logs nothing and reads no clock. Its coroutines await only the `Log` and the participants that
they are given, so they run unchanged on an event loop, in a blocking thread and in the simulator.

The manager that starts a transaction is its *owner*, and holds a leased *owner key*, which is never recreated. The log
writes a commit or abort *record* only while that key exists and the transaction has no record. The safety rules are:

1. The owner asks for the commit record only after every branch has prepared, and only once. A delayed duplicate could
   bring back a record whose proofs are gone.
2. A prepared branch commits only if there is a commit record. A participant may itself use both phases for a
   transaction's only branch, without a record, if it lets no other process finish that branch meanwhile.
3. A prepared branch rolls back only if a commit is impossible: the request for its record was never executed, or there
   is an abort record, or one read shows neither an owner key nor a record. A timeout is no reason.
4. A commit record is deleted only if every branch has a visible *marker*, which the branch itself has written. Rule 3
   then finds nothing to roll back. Neither a crash nor a failover can undo a listed marker. Markers are deleted after
   their record. A read-only branch has no marker, so the record omits it, and it is never prepared.
5. While the owner key exists, only the owner deletes its commit records, once it no longer needs them. Abort records
   end with its lease. So the owner can learn an outcome for as long as it has its key.
6. Branches and records of another log are never touched, because this log knows nothing about them.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol, TypeAlias
from zlib import crc32

from quorate.client.twophase.participant import Branch, Participant
from quorate.errors import OutcomeUnknown, Refused

LOG_NAME: Final = "quorate.twophase"
LAST_CALL_S: Final = 1.0
"""The time that each step of a commit or rollback still gets after the transaction's deadline."""
Failures: TypeAlias = dict[str, Exception]
"""The last error of each participant, from steps that recovery repeats."""

# --- ids -------------------------------------------------------------------------------------
# An xid is `quorate-MANAGER LOG-OWNER-TIME-SEQUENCE.PARTICIPANT`, without the space. The ids of the log, the owner and
# the transaction are prefixes of it. A transaction's id has 64 characters, which is the limit of XA.

PARTICIPANT_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,23}")
XID: Final = re.compile(
    rf"quorate-[0-9a-f]{{20}}-[0-9a-f]{{16}}-[0-9a-f]{{8}}-[0-9a-f]{{9}}\.{PARTICIPANT_NAME.pattern}"
)


def manager_prefix(name: str) -> str:
    """Return the prefix of all logs that the managers with this name have had."""
    return f"quorate-{crc32(name.encode()):08x}"


def owner_of(transaction: str) -> str:
    return transaction.rsplit("-", 2)[0]


def start_time_s(transaction: str) -> int:
    """Return the Unix time at which a transaction began, by its owner's clock. Only operators use it."""
    return int(transaction.split("-")[3], 16)


def branch_id(transaction: str, participant: str) -> str:
    return f"{transaction}.{participant}"


def transactions_of(xids: Iterable[str], prefix: str, participant: str) -> list[str]:
    """Return the transactions of those xids that start with `prefix` and belong to the participant (rule 6)."""
    parts = [xid.split(".") for xid in xids if xid.startswith(prefix) and XID.fullmatch(xid)]
    return sorted(transaction for transaction, name in parts if name == participant)


# --- the log and the participants ------------------------------------------------------------


class Decision(enum.Enum):
    """The state of a transaction in the log, according to one linearizable request."""

    UNDECIDED = "the owner key exists, and there is no record"
    COMMIT = "there is a commit record"
    ABORT = "there is an abort record, or the only request for a commit record has failed"
    NO_OWNER = "there is neither an owner key nor a record"


class DecisionWriter(Protocol):
    """The conditional writes of the decision log. After an exception, a write may still take effect."""

    async def try_commit(self, transaction: str, participants: Sequence[str]) -> Decision:
        """Ask once for a commit record. Raises `TransactionAborted` if that request was not executed."""

    async def try_abort(self, transaction: str) -> Decision:
        """Create an abort record if the transaction is undecided, and return the resulting decision."""


class Log(DecisionWriter, Protocol):
    """The operations of the decision log that recovery needs. All of them are linearizable."""

    async def read(self, transaction: str) -> Decision: ...

    async def list_commits(self, prefix: str) -> Mapping[str, Sequence[str]]:
        """Return the participants of each transaction that starts with `prefix` and has a commit record."""

    async def list_owners(self, prefix: str) -> Collection[str]: ...

    async def delete_commits(self, transactions: Sequence[str]) -> None: ...


class Call(Protocol):
    """Runs a method of a participant or branch: directly, in a thread or as a coroutine."""

    def __call__[R, *Args](self, method: Callable[[*Args], Awaitable[R] | R], /, *arguments: *Args) -> Awaitable[R]: ...


class Member(NamedTuple):
    """A participant of a manager, with its name and the way to call it."""

    name: str
    participant: Participant
    call: Call


def describe(error: BaseException) -> str:
    """Return the first line of an error. SQLAlchemy's further lines contain the statement's parameters."""
    return str(error).partition("\n")[0] or type(error).__name__


@contextmanager
def record_failure(failures: Failures, participant: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        failures[participant] = error


# --- the owner -------------------------------------------------------------------------------


class Outcome(enum.StrEnum):
    """The end of a transaction, as far as the process that ran it knows.

    Attributes:
        COMMITTED: Every participant has committed, or will do so through recovery.
        ABORTED: No participant has committed, and none will.
        UNKNOWN: Either all participants commit or none does, but this process could not learn which. It is also
            the outcome if a database reports that its rollback was incomplete.
    """

    COMMITTED = "committed"
    ABORTED = "aborted"
    UNKNOWN = "unknown"


class TransactionAborted(Refused):
    """The transaction changed no participant and never will, so it is safe to run it again."""


class PartlyCommitted(OutcomeUnknown):
    """A branch's rollback has left some of its changes, so the transaction must not be reported as aborted."""


class Coordinator:
    """The owner's side of one transaction. `outcome` is true at every moment, so any step may be interrupted."""

    def __init__(self, transaction: str, log: DecisionWriter) -> None:
        self.id: Final = transaction
        self.branches: Final[dict[str, tuple[Branch, Call]]] = {}
        self.failures: Final[Failures] = {}
        self.outcome = Outcome.ABORTED
        self._log = log

    async def decide(self) -> None:
        """Run the first phase. Raises `TransactionAborted` or `OutcomeUnknown` unless the transaction commits."""
        if len(self.branches) <= 1:
            await self._commit_directly()
            return
        for name, (branch, call) in self.branches.items():
            try:
                await call(branch.prepare)
            except Exception as error:
                raise self.aborted(f"{name} could not prepare: {describe(error)}") from error
        writers = [name for name, (branch, _) in self.branches.items() if not branch._is_read_only]
        self.outcome = Outcome.UNKNOWN
        try:
            decision = await self._log.try_commit(self.id, writers) if writers else Decision.COMMIT
        except TransactionAborted as error:
            raise self.aborted(str(error)) from error.__cause__
        except Exception as error:
            decision = await self._learn_decision(error)
        if decision is not Decision.COMMIT:
            raise self.aborted("the decision did not reach the cluster in time")
        self.outcome = Outcome.COMMITTED

    async def _commit_directly(self) -> None:
        for name, (branch, call) in self.branches.items():
            self.outcome = Outcome.UNKNOWN
            try:
                await call(branch.commit, True)
            except Refused as error:
                raise self.aborted(f"{name} could not commit: {describe(error)}") from error.__cause__ or error
            except Exception as error:
                raise self._unknown(f"{name} did not confirm the commit: {describe(error)}") from error
        self.outcome = Outcome.COMMITTED

    async def _learn_decision(self, cause: Exception) -> Decision:
        """Find the commit record, or make sure that the unanswered request can no longer create it."""
        try:
            decision = await self._log.try_abort(self.id)
        except Exception as error:
            raise self._unknown(describe(error)) from error
        if decision is Decision.NO_OWNER:
            # Recovery may have committed every branch, and deleted the record.
            raise self._unknown("the manager lost its lease while it waited for the decision") from cause
        return decision

    async def finish(self) -> None:
        """Run the second phase, and close the branches. Recovery finishes any that remain prepared."""
        try:
            for name, (branch, call) in self.branches.items():
                with record_failure(self.failures, name):
                    if self.outcome is Outcome.ABORTED:
                        await call(branch.rollback)
                    elif self.outcome is Outcome.COMMITTED and len(self.branches) > 1:
                        await call(branch.commit, False)
        finally:
            kept = [f"{name}: {error}" for name, error in self.failures.items() if isinstance(error, PartlyCommitted)]
            for name, (branch, call) in self.branches.items():
                with record_failure(self.failures, name):
                    await call(branch.close)
        if kept:
            self.outcome = Outcome.UNKNOWN
            raise OutcomeUnknown(f"transaction {self.id} was only partly rolled back, so repair its data. {kept[0]}")

    def aborted(self, reason: str) -> TransactionAborted:
        """Record that a commit is impossible, and return the error for the caller."""
        self.outcome = Outcome.ABORTED
        return TransactionAborted(f"transaction {self.id} was rolled back: {reason}")

    def _unknown(self, reason: str) -> OutcomeUnknown:
        return OutcomeUnknown(f"transaction {self.id} commits everywhere or nowhere, but which is unknown: {reason}")


# --- recovery --------------------------------------------------------------------------------


async def recover_branch(log: Log, member: Member, transaction: str, *, is_overdue: bool) -> Decision:
    """Finish a prepared branch if its transaction is decided. An overdue one is first aborted, unless it committed."""
    decision = await (log.try_abort(transaction) if is_overdue else log.read(transaction))
    if decision is Decision.COMMIT:
        await member.call(member.participant.commit_prepared, branch_id(transaction, member.name))
    elif decision is not Decision.UNDECIDED:
        await member.call(member.participant.rollback_prepared, branch_id(transaction, member.name))
    return decision


async def list_markers(members: Iterable[Member], prefix: str, failures: Failures) -> dict[str, set[str]]:
    """Return the transactions that each reachable participant has provably committed."""
    markers = {}
    for name, participant, call in members:
        with record_failure(failures, name):
            markers[name] = {*transactions_of(await call(participant.list_committed, prefix), prefix, name)}
    return markers


async def clean_up(log: Log, members: Sequence[Member], prefix: str, has_ended_here: Callable[[str], bool]) -> Failures:
    """Delete the commit records and markers of the completed transactions that start with `prefix` (rules 4 and 5).

    The order of the reads matters. An owner key is older than its records, and a record is older than its markers. So
    if a later read misses the older one, it was deleted, and cannot be yet to come.

    Args:
        log: The log, whose id is a prefix of `prefix`.
        members: The participants to ask. A record that names another one remains.
        prefix: The id of the log, or of one of its owners.
        has_ended_here: Returns whether this manager owns a transaction, and no longer waits for its outcome.
    """
    failures: Failures = {}
    markers = await list_markers(members, prefix, failures)
    if not any(markers.values()):
        return failures
    records = await log.list_commits(prefix)
    owners = await log.list_owners(prefix)
    completed = [
        transaction
        for transaction, participants in records.items()
        if all(transaction in markers.get(name, ()) for name in participants)
        and (has_ended_here(transaction) or owner_of(transaction) not in owners)
    ]
    await log.delete_commits(completed)
    remaining = records.keys() - completed
    for name, participant, call in members:
        if unneeded := markers.get(name, set()) - remaining:
            with record_failure(failures, name):
                await call(participant.forget, [branch_id(transaction, name) for transaction in sorted(unneeded)])
    return failures
