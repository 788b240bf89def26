"""Input events and output effects of the sans-I/O two-phase commit coordinator and participant.

The design mirrors `quorate.consensus.api.replica`. `step(event, now_ms)` updates a coordinator or participant and
returns `Effects`, which the driver executes in this order:

1. Send `messages` immediately.
2. Persist `records`, after the records of all earlier tickets. Then send `messages_after_persist` and deliver
   `Persisted(ticket)`.

A record is *durable* when a single process has synced it to disk, or when a replicated group has applied it from its
log (see the package docstring). Time is passed in as milliseconds on a monotonic clock, and is not comparable between
machines.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import TypeAlias

import msgspec

from quorate.lab.textbook.two_phase_commit.messages import Address, AnyMessage
from quorate.lab.textbook.two_phase_commit.records import AnyRecord


class Tick(msgspec.Struct, frozen=True, gc=False):
    """A timer event for a two-phase commit coordinator or participant, due at `deadline_ms()`. It may be early."""


class Receive(msgspec.Struct, frozen=True):
    """An event that delivers a two-phase commit message from `sender`. Unexpected messages are ignored."""

    sender: Address
    message: AnyMessage


class Persisted(msgspec.Struct, frozen=True, gc=False):
    """An event reporting that the two-phase commit log records up to and including `ticket` are durable."""

    ticket: int


class Begin(msgspec.Struct, frozen=True):
    """A request for the two-phase commit coordinator to start a transaction, with one operation per participant.

    The coordinator sends the `Outcome` to `client`. `number` must be at least `Coordinator.next_number`. Numbers only
    increase, so a duplicate is rejected with `RejectionReason.STALE_NUMBER`, even after a restart. All requests are
    rejected until the first ticket is persisted.
    """

    number: int
    client: Address
    operations: dict[Address, bytes]


Event: TypeAlias = Tick | Receive | Persisted | Begin


class RejectionReason(enum.Enum):
    """The reason why a two-phase commit coordinator rejected a `Begin` request without contacting any participant."""

    NOT_READY = "the coordinator's incarnation is not durable yet"
    STALE_NUMBER = "the transaction number is stale"
    NUMBER_OUT_OF_RANGE = "the transaction number is outside the range of the coordinator's incarnation"
    NO_PARTICIPANTS = "a transaction needs a participant"


class BeginRejected(msgspec.Struct, frozen=True, gc=False):
    """A two-phase commit coordinator's rejection of a `Begin` request, with a reason code and a readable message."""

    reason: RejectionReason
    message: str


class Send(msgspec.Struct, frozen=True):
    """An outgoing two-phase commit message and its destination."""

    to: Address
    message: AnyMessage


@dataclass(slots=True)
class Effects:
    """The records to persist and messages to send after one two-phase commit step, each list in the given order."""

    records: list[AnyRecord] = field(default_factory=list)
    ticket: int = 0
    """Identifies `records` and `messages_after_persist` in `Persisted`. It is 0 if both are empty."""
    messages: list[Send] = field(default_factory=list)
    messages_after_persist: list[Send] = field(default_factory=list)
    rejected: BeginRejected | None = None
    """Set if this step rejected a `Begin` request."""
