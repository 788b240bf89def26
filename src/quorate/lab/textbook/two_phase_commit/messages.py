"""The two-phase commit messages between coordinator and participants, and the outcome that the client receives.

Messages may be lost, delayed, duplicated and reordered. Every message names its transaction and is idempotent.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

Address: TypeAlias = str
"""The name of a coordinator, participant or client. For a replicated group, it refers to the current leader."""


class TransactionId(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A globally unique two-phase commit transaction ID: the coordinator's address and a number it never reuses."""

    coordinator: Address
    number: int
    """`incarnation << 32 | counter`, so numbers keep increasing across restarts of the coordinator."""


class Message(msgspec.Struct, frozen=True, array_like=True):
    """Base class of the two-phase commit messages, which are encoded as msgpack arrays."""

    transaction: TransactionId


class Prepare(Message, frozen=True, array_like=True, tag="Prepare"):
    """Phase one: the coordinator's request that a participant acquire the locks for an operation and vote."""

    participants: tuple[Address, ...]
    """All participants, sorted. An in-doubt participant queries them in addition to the coordinator."""
    finished_below: int
    """All of this coordinator's transactions with lower numbers are finished, so their state may be discarded."""
    operation: bytes


class Vote(Message, frozen=True, array_like=True, tag="Vote"):
    """A participant's response to `Prepare`. A yes vote survives crashes, and a no vote includes a reason."""

    yes: bool
    result: bytes = b""
    """The result of the operation, if the vote is yes."""
    reason: str = ""


class Decision(Message, frozen=True, array_like=True, tag="Decision"):
    """Phase two: the commit or abort decision, sent by the coordinator or in response to an `Inquiry`."""

    committed: bool


class Acknowledgement(Message, frozen=True, array_like=True, tag="Acknowledgement"):
    """A participant's confirmation that it has made a commit durable and will send no more inquiries about it."""


class Inquiry(Message, frozen=True, array_like=True, tag="Inquiry"):
    """An in-doubt participant's request for the decision, sent to the coordinator and the other participants.

    A recipient that cannot determine the decision does not respond.
    """


class Outcome(Message, frozen=True, array_like=True, tag="Outcome"):
    """The final result of a two-phase commit transaction, sent by the coordinator to the client."""

    committed: bool
    results: dict[Address, bytes] = {}
    """The result of each participant's operation, if the transaction committed."""
    reason: str = ""
    """The reason, if the transaction aborted."""


AnyMessage: TypeAlias = Prepare | Vote | Decision | Acknowledgement | Inquiry | Outcome
