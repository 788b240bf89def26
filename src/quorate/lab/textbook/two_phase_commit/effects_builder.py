"""Collects the effects of a two-phase commit step, and holds back messages until the records they need are durable."""

from __future__ import annotations

from quorate.lab.textbook.two_phase_commit.effects import Effects, Send
from quorate.lab.textbook.two_phase_commit.messages import Address, AnyMessage, TransactionId
from quorate.lab.textbook.two_phase_commit.records import AnyRecord, IncarnationStarted
from quorate.lab.textbook.two_phase_commit.states import CoordinatorState, ParticipantState


class EffectsBuilder:
    """Collects a two-phase commit step's records and messages, holding messages until their records are durable.

    One instance serves one incarnation of a coordinator or participant. Its first step persists the
    `IncarnationStarted` record.
    """

    def __init__(self, state: CoordinatorState | ParticipantState) -> None:
        self._state = state
        self._effects = Effects()
        self._last_ticket = 0
        self._persisted_ticket = 0
        self._pending_tickets: dict[TransactionId, int] = {}
        """The ticket of each transaction's latest record that is not yet durable, oldest first."""
        self.incarnation = state.fence.incarnation + 1
        self._append_record(IncarnationStarted(self.incarnation, state.fence.record_count))
        self._start_ticket = self._last_ticket + 1

    def needs_first_step(self) -> bool:
        """Return whether the first step, which emits the `IncarnationStarted` record, has yet to run."""
        return self._last_ticket == 0

    def is_incarnation_durable(self) -> bool:
        """Return whether the `IncarnationStarted` record is durable, which makes the incarnation number unique."""
        return self._start_ticket <= self._persisted_ticket

    def save(self, transaction: TransactionId, record: AnyRecord) -> None:
        """Apply a transaction's record to the state, and queue it to be persisted."""
        self._append_record(record)
        self._pending_tickets.pop(transaction, None)
        self._pending_tickets[transaction] = self._last_ticket + 1

    def _append_record(self, record: AnyRecord) -> None:
        accepted = self._state.apply(record)
        assert accepted, f"{record} was rejected by the local state"
        self._effects.records.append(record)

    def send(self, to: Address, message: AnyMessage) -> None:
        """Queue a message to be sent once all records of its transaction are durable.

        This is the only place that enforces the rule to persist before sending. Every message also depends on the
        `IncarnationStarted` record, because until that is durable, another incarnation with newer state may have taken
        over.
        """
        required_ticket = max(self._start_ticket, self._pending_tickets.get(message.transaction, 0))
        if required_ticket <= self._persisted_ticket:
            self._effects.messages.append(Send(to, message))
        else:
            self._effects.messages_after_persist.append(Send(to, message))

    def on_persisted(self, ticket: int) -> None:
        assert ticket <= self._last_ticket, f"ticket {ticket} was never issued"
        self._persisted_ticket = max(self._persisted_ticket, ticket)
        while self._pending_tickets:
            transaction, pending_ticket = next(iter(self._pending_tickets.items()))
            if pending_ticket > ticket:
                break
            del self._pending_tickets[transaction]

    def finish(self) -> Effects:
        """Return the effects of the current step, with a new ticket if they involve persistence."""
        effects, self._effects = self._effects, Effects()
        if effects.records or effects.messages_after_persist:
            self._last_ticket += 1
            effects.ticket = self._last_ticket
        return effects
