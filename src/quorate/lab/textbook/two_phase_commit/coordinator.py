"""The sans-I/O two-phase commit coordinator, which collects votes and logs only commits (presumed abort)."""

from __future__ import annotations

from dataclasses import dataclass, field

from quorate.lab.textbook.two_phase_commit.effects import (
    Begin,
    BeginRejected,
    Effects,
    Event,
    Persisted,
    Receive,
    RejectionReason,
    Tick,
)
from quorate.lab.textbook.two_phase_commit.effects_builder import EffectsBuilder
from quorate.lab.textbook.two_phase_commit.messages import (
    Acknowledgement,
    Address,
    Decision,
    Inquiry,
    Outcome,
    Prepare,
    TransactionId,
    Vote,
)
from quorate.lab.textbook.two_phase_commit.records import Committed, Forgotten
from quorate.lab.textbook.two_phase_commit.states import CoordinatorState


@dataclass(frozen=True, slots=True)
class CoordinatorConfig:
    """The address and timeouts of a two-phase commit coordinator."""

    name: Address
    vote_timeout_ms: int = 2_000
    """The coordinator aborts a transaction if a vote is still missing after this time."""
    resend_interval_ms: int = 200
    """The interval between retransmissions of unanswered `Prepare` and `Decision` messages."""


@dataclass(slots=True)
class VotingTransaction:
    """A two-phase commit coordinator's in-memory state for a transaction that is collecting votes (phase one)."""

    client: Address
    operations: dict[Address, bytes]
    started_ms: int
    results: dict[Address, bytes] = field(default_factory=dict)
    """The result from each participant that voted yes. A plain count would be fooled by duplicate votes."""

    @property
    def participants(self) -> tuple[Address, ...]:
        return tuple(sorted(self.operations))


class Coordinator:
    """A sans-I/O two-phase commit coordinator with presumed abort, which runs any number of transactions concurrently.

    Each transaction goes through these states:

    ```text
    voting --all vote yes--> committed --all acknowledge--> forgotten
       +--no vote or timeout--> forgotten (aborted)
    ```
    """

    def __init__(self, config: CoordinatorConfig, state: CoordinatorState, now_ms: int) -> None:
        """Start a new incarnation from the recovered `state`, and take ownership of that state.

        Transactions that earlier incarnations left in phase one are implicitly aborted.
        """
        self._config = config
        self._now_ms = now_ms
        self._state = state
        self._effects = EffectsBuilder(state)
        self.next_number = self._effects.incarnation << 32
        """The lowest transaction number that the next `Begin` may use."""
        self._voting: dict[int, VotingTransaction] = {}
        self._unacknowledged: dict[int, dict[Address, None]] = {}
        """For each committed transaction, the participants that have not acknowledged it yet."""
        self._next_resend_ms = now_ms + config.resend_interval_ms
        for number, participants in state.committed.items():
            self._announce_commit(number, participants)

    @property
    def incarnation(self) -> int:
        """Return the incarnation number of this coordinator, starting at 1."""
        return self._effects.incarnation

    @property
    def unfinished(self) -> tuple[int, ...]:
        """Return the sorted numbers of the transactions that are waiting for votes or acknowledgements."""
        return tuple(sorted([*self._voting, *self._unacknowledged]))

    def deadline_ms(self) -> int | None:
        """Return when the next `Tick` is due, or None if no timer is needed."""
        if self._effects.needs_first_step():
            return self._now_ms
        return self._next_resend_ms if self._voting or self._unacknowledged else None

    def step(self, event: Event, now_ms: int) -> Effects:
        """Process one event and return its effects.

        No message can raise an error; an `AssertionError` indicates a bug.
        """
        self._now_ms = now_ms
        rejected = None
        if isinstance(event, Begin):
            rejected = self._handle_begin(event)
        elif isinstance(event, Persisted):
            self._effects.on_persisted(event.ticket)
        elif isinstance(event, Receive):
            self._receive(event)
        else:
            assert isinstance(event, Tick), event
            self._tick()
        effects = self._effects.finish()
        effects.rejected = rejected
        return effects

    # --- Phase one -----------------------------------------------------------------------

    def _handle_begin(self, begin: Begin) -> BeginRejected | None:
        name, number_limit = self._config.name, (self.incarnation + 1) << 32
        if not self._effects.is_incarnation_durable():
            # Another replica may be starting the same incarnation and would assign the same numbers.
            return BeginRejected(
                RejectionReason.NOT_READY, f"transaction {begin.number}: {name} is still starting, try again"
            )
        if begin.number < self.next_number:
            message = f"transaction number {begin.number} is stale: the next number of {name} is {self.next_number}"
            return BeginRejected(RejectionReason.STALE_NUMBER, message)
        if begin.number >= number_limit:
            message = (
                f"transaction {begin.number}: this incarnation of {name} only accepts numbers below {number_limit}"
            )
            return BeginRejected(RejectionReason.NUMBER_OUT_OF_RANGE, message)
        if not begin.operations:
            return BeginRejected(
                RejectionReason.NO_PARTICIPANTS, f"transaction {begin.number} has no participant, expected at least one"
            )
        self.next_number = begin.number + 1
        if not (self._voting or self._unacknowledged):
            self._next_resend_ms = self._now_ms + self._config.resend_interval_ms
        self._voting[begin.number] = VotingTransaction(begin.client, dict(begin.operations), self._now_ms)
        self._send_prepares(begin.number, self._finished_below())
        return None

    def _finished_below(self) -> int:
        """Return the number below which every transaction is either aborted or fully acknowledged."""
        return min([*self._voting, *self._unacknowledged])

    def _send_prepares(self, number: int, finished_below: int) -> None:
        """Send `Prepare` to every participant that has not voted yet."""
        voting = self._voting[number]
        for participant in voting.participants:
            if participant not in voting.results:
                operation = voting.operations[participant]
                message = Prepare(self._transaction_id(number), voting.participants, finished_below, operation)
                self._effects.send(participant, message)

    def _handle_vote(self, sender: Address, vote: Vote) -> None:
        number = vote.transaction.number
        voting = self._voting.get(number)
        if voting is None:
            # The vote is late. A participant that voted yes holds locks until it learns the decision.
            if vote.yes:
                self._handle_inquiry(sender, number)
            return
        if sender not in voting.operations:
            return
        if not vote.yes:
            self._abort(number, f"{sender}: {vote.reason}", exclude=sender)
            return
        voting.results[sender] = vote.result
        if len(voting.results) == len(voting.operations):
            self._commit(number)

    # --- Decision ------------------------------------------------------------------------

    def _commit(self, number: int) -> None:
        """Commit after a unanimous yes.

        The commit point is when the record is durable, and all messages wait for it.
        """
        voting = self._voting.pop(number)
        assert voting.results.keys() == voting.operations.keys(), (number, voting)
        self._effects.save(self._transaction_id(number), Committed(self.incarnation, number, voting.participants))
        self._announce_commit(number, voting.participants)
        results = {participant: voting.results[participant] for participant in voting.participants}
        self._effects.send(voting.client, Outcome(self._transaction_id(number), True, results))

    def _abort(self, number: int, reason: str, exclude: Address | None = None) -> None:
        """Abort without writing a record, because an unknown transaction is presumed to be aborted.

        A participant that misses the decision sends an `Inquiry`.
        """
        voting = self._voting.pop(number)
        for participant in voting.participants:
            if participant != exclude:
                self._effects.send(participant, Decision(self._transaction_id(number), False))
        self._effects.send(voting.client, Outcome(self._transaction_id(number), False, reason=reason))

    # --- Phase two -----------------------------------------------------------------------

    def _announce_commit(self, number: int, participants: tuple[Address, ...]) -> None:
        self._unacknowledged[number] = dict.fromkeys(participants)
        self._send_commits(number)

    def _send_commits(self, number: int) -> None:
        for participant in self._unacknowledged[number]:
            self._effects.send(participant, Decision(self._transaction_id(number), True))

    def _handle_acknowledgement(self, sender: Address, number: int) -> None:
        pending = self._unacknowledged.get(number)
        if pending is None:
            return
        pending.pop(sender, None)
        if not pending:
            del self._unacknowledged[number]
            self._effects.save(self._transaction_id(number), Forgotten(self.incarnation, number))

    def _handle_inquiry(self, sender: Address, number: int) -> None:
        """Send the decision to an in-doubt participant. An unknown transaction is presumed to be aborted.

        There is no response while the transaction is collecting votes. There is also none for a number that is not
        assigned yet, because it may come from a later incarnation, whose decisions this one cannot know.
        """
        if number in self._voting or number >= self.next_number:
            return
        self._effects.send(sender, Decision(self._transaction_id(number), number in self._state.committed))

    # --- Dispatch and timers -------------------------------------------------------------

    def _receive(self, event: Receive) -> None:
        message = event.message
        transaction = message.transaction
        if transaction.coordinator != self._config.name:
            return
        if isinstance(message, Vote):
            self._handle_vote(event.sender, message)
        elif isinstance(message, Acknowledgement):
            self._handle_acknowledgement(event.sender, transaction.number)
        elif isinstance(message, Inquiry):
            self._handle_inquiry(event.sender, transaction.number)

    def _tick(self) -> None:
        """Abort transactions whose votes timed out, and retransmit unanswered messages."""
        if self._now_ms < self._next_resend_ms:
            return
        self._next_resend_ms = self._now_ms + self._config.resend_interval_ms
        timeout_ms = self._config.vote_timeout_ms
        for number, voting in list(self._voting.items()):
            if self._now_ms - voting.started_ms >= timeout_ms:
                missing_voters = [name for name in voting.participants if name not in voting.results]
                self._abort(number, f"no vote from {', '.join(missing_voters)} within {timeout_ms} ms")
        if self._voting:
            finished_below = self._finished_below()
            for number in self._voting:
                self._send_prepares(number, finished_below)
        for number in self._unacknowledged:
            self._send_commits(number)

    def _transaction_id(self, number: int) -> TransactionId:
        return TransactionId(self._config.name, number)
