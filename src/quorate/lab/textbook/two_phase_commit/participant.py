"""The sans-I/O two-phase commit participant, which locks keys, votes, and asks for the decision when in doubt."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from quorate.lab.textbook.two_phase_commit.effects import Effects, Event, Persisted, Receive, Tick
from quorate.lab.textbook.two_phase_commit.effects_builder import EffectsBuilder
from quorate.lab.textbook.two_phase_commit.messages import (
    Acknowledgement,
    Address,
    Decision,
    Inquiry,
    Prepare,
    TransactionId,
    Vote,
)
from quorate.lab.textbook.two_phase_commit.records import Prepared, Resolved
from quorate.lab.textbook.two_phase_commit.resource import OperationRejectedError
from quorate.lab.textbook.two_phase_commit.states import ParticipantState


class LockTable:
    """A two-phase commit participant's shared and exclusive key locks, which never wait and so cannot deadlock."""

    def __init__(self) -> None:
        self._exclusive: dict[str, TransactionId] = {}
        self._shared: dict[str, dict[TransactionId, None]] = {}
        self._keys_by_owner: dict[TransactionId, tuple[str, ...]] = {}

    def __len__(self) -> int:
        """Return the number of transactions that hold locks."""
        return len(self._keys_by_owner)

    def acquire(self, owner: TransactionId, reads: Collection[str], writes: Collection[str]) -> str | None:
        """Acquire all locks or none. Return None on success, or the first key that has a conflicting lock."""
        assert owner not in self._keys_by_owner, f"{owner} already holds locks"
        keys = tuple(sorted({*reads, *writes}))
        for key in keys:
            if key in self._exclusive or (key in writes and key in self._shared):
                return key
        for key in keys:
            if key in writes:
                self._exclusive[key] = owner
            else:
                self._shared.setdefault(key, {})[owner] = None
        self._keys_by_owner[owner] = keys
        return None

    def release(self, owner: TransactionId) -> None:
        """Release all locks of a transaction when it ends (strict two-phase locking)."""
        for key in self._keys_by_owner.pop(owner):
            if key in self._exclusive:
                del self._exclusive[key]
                continue
            owners = self._shared[key]
            del owners[owner]
            if not owners:
                del self._shared[key]


@dataclass(frozen=True, slots=True)
class ParticipantConfig:
    """The address and inquiry interval of a two-phase commit participant."""

    name: Address
    inquiry_interval_ms: int = 500
    """The interval at which an in-doubt participant asks the coordinator and its peers for the decision."""


class Participant:
    """A sans-I/O two-phase commit participant, which serves concurrent transactions from any number of coordinators.

    Each transaction goes through these states:

    ```text
    (unknown) --Prepare, votes yes--> prepared --Decision--> resolved --> forgotten
        +--Inquiry from a peer--> resolved (aborted)
    ```

    Between voting yes and learning the decision, the participant is *in doubt*. It keeps all locks and must not decide
    unilaterally.
    """

    def __init__(self, config: ParticipantConfig, state: ParticipantState, now_ms: int) -> None:
        """Start a new incarnation that takes ownership of `state`, and reacquire the locks of prepared transactions."""
        self._config = config
        self._now_ms = now_ms
        self._state = state
        self._effects = EffectsBuilder(state)
        self.locks = LockTable()
        self._next_inquiry_ms: dict[TransactionId, int] = {}
        """When to send the next `Inquiry` for each in-doubt transaction."""
        for transaction, prepared in state.prepared.items():
            conflict = self.locks.acquire(transaction, prepared.reads, prepared.writes)
            assert conflict is None, f"{transaction} conflicts with another prepared transaction on {conflict}"
            self._next_inquiry_ms[transaction] = now_ms

    @property
    def in_doubt(self) -> tuple[TransactionId, ...]:
        return tuple(self._state.prepared)

    def deadline_ms(self) -> int | None:
        """Return when the next `Tick` is due, or None if no timer is needed."""
        if self._effects.needs_first_step():
            return self._now_ms
        return min(self._next_inquiry_ms.values(), default=None)

    def step(self, event: Event, now_ms: int) -> Effects:
        """Process one event and return its effects.

        No message can raise an error; an `AssertionError` indicates a bug.
        """
        self._now_ms = now_ms
        if isinstance(event, Persisted):
            self._effects.on_persisted(event.ticket)
        elif isinstance(event, Receive):
            self._receive(event)
        else:
            assert isinstance(event, Tick), event
            self._send_inquiries()
        return self._effects.finish()

    # --- Phase one -----------------------------------------------------------------------

    def _handle_prepare(self, prepare: Prepare) -> None:
        """Vote on a transaction.

        The request may be a duplicate, and may even arrive after the transaction has ended.
        """
        transaction = prepare.transaction
        if self._state.is_finished(transaction):
            return
        committed = self._state.resolved.get(transaction)
        if committed:
            self._effects.send(transaction.coordinator, Acknowledgement(transaction))
            return
        if committed is not None:
            self._vote_no(transaction, "was already aborted")
            return
        if transaction not in self._state.prepared:
            self._try_prepare(prepare)
        if transaction in self._state.prepared:
            result = self._state.prepared[transaction].result
            self._effects.send(transaction.coordinator, Vote(transaction, True, result))

    def _try_prepare(self, prepare: Prepare) -> None:
        """Acquire the locks and log a `Prepared` record, or vote no.

        A no vote leaves no state behind, so a duplicate request is evaluated again and may succeed.
        """
        transaction = prepare.transaction
        try:
            plan = self._state.resource.plan(prepare.operation)
        except OperationRejectedError as error:
            self._vote_no(transaction, str(error))
            return
        conflict = self.locks.acquire(transaction, plan.reads, plan.writes)
        if conflict is not None:
            self._vote_no(transaction, f"{conflict} is locked by another transaction")
            return
        record = Prepared(
            self._effects.incarnation,
            transaction,
            prepare.participants,
            prepare.finished_below,
            tuple(sorted(plan.reads)),
            dict(plan.writes),
            plan.result,
        )
        self._effects.save(transaction, record)
        self._next_inquiry_ms[transaction] = self._now_ms + self._config.inquiry_interval_ms

    def _vote_no(self, transaction: TransactionId, reason: str) -> None:
        self._effects.send(transaction.coordinator, Vote(transaction, False, reason=reason))

    # --- Phase two -----------------------------------------------------------------------

    def _handle_decision(self, sender: Address, decision: Decision) -> None:
        transaction = decision.transaction
        prepared = self._state.prepared.get(transaction)
        if prepared is not None:
            if sender == transaction.coordinator or sender in prepared.participants:
                self._resolve(transaction, decision.committed)
        elif decision.committed and (self._state.is_finished(transaction) or self._state.resolved.get(transaction)):
            # The coordinator resent the commit because the acknowledgement was lost. An unknown transaction is not
            # acknowledged, because a later incarnation of this participant may have prepared it.
            self._effects.send(transaction.coordinator, Acknowledgement(transaction))

    def _resolve(self, transaction: TransactionId, committed: bool) -> None:
        self._effects.save(transaction, Resolved(self._effects.incarnation, transaction, committed))
        self.locks.release(transaction)
        del self._next_inquiry_ms[transaction]
        if committed:
            self._effects.send(transaction.coordinator, Acknowledgement(transaction))

    # --- Termination protocol ------------------------------------------------------------

    def _send_inquiries(self) -> None:
        """Ask the coordinator and all peers about each in-doubt transaction whose inquiry is due.

        This is the cooperative termination protocol (Bernstein, Hadzilacos and Goodman 1987, section 7.4).
        """
        for transaction, due_ms in self._next_inquiry_ms.items():
            if due_ms > self._now_ms:
                continue
            self._next_inquiry_ms[transaction] = self._now_ms + self._config.inquiry_interval_ms
            peers = self._state.prepared[transaction].participants
            for address in (transaction.coordinator, *peers):
                if address != self._config.name:
                    self._effects.send(address, Inquiry(transaction))

    def _handle_inquiry(self, sender: Address, transaction: TransactionId) -> None:
        """Send the decision to an in-doubt peer, if known.

        If this participant has not voted yes, abort unilaterally.
        """
        if transaction in self._state.prepared or self._state.is_finished(transaction):
            return
        if transaction not in self._state.resolved:
            self._effects.save(transaction, Resolved(self._effects.incarnation, transaction, False))
        self._effects.send(sender, Decision(transaction, self._state.resolved[transaction]))

    # --- Dispatch ------------------------------------------------------------------------

    def _receive(self, event: Receive) -> None:
        message = event.message
        if isinstance(message, Prepare):
            transaction = message.transaction
            is_addressed_correctly = (
                event.sender == transaction.coordinator and self._config.name in message.participants
            )
            if is_addressed_correctly and message.finished_below <= transaction.number:
                self._handle_prepare(message)
        elif isinstance(message, Decision):
            self._handle_decision(event.sender, message)
        elif isinstance(message, Inquiry):
            self._handle_inquiry(event.sender, message.transaction)
