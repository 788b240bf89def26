"""The options and results of client requests for eventually consistent objects."""

from __future__ import annotations

import enum
from collections.abc import Collection

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.messages import Problem
from quorate.objects.protocol.slot_contexts import SlotContext
from quorate.services.api import RejectReason
from quorate.services.objects.eventual.views import View
from quorate.services.objects.execution.result import rejected


class Replicas(enum.Enum):
    """How many of an object's replicas must respond to a request."""

    ONE = "one"
    QUORUM = "quorum"
    ALL = "all"

    def count(self, replica_count: int) -> int:
        """Return the number of responses that are needed, including that of the replica that runs the request."""
        if self is Replicas.ONE:
            return 1
        return replica_count if self is Replicas.ALL else replica_count // 2 + 1

    def needed(self, view: View) -> int:
        """Return the number of a view's replicas that must respond."""
        return self.count(max(1, len(view.voters) + len(view.learners) * (self is Replicas.ALL)))

    def counted(self, view: View, nodes: Collection[NodeId]) -> int:
        """Return how many of the nodes count toward `needed`. A learner is not part of any quorum."""
        return sum([node in (view.voters if self is Replicas.QUORUM else view) for node in nodes])


class EventualOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The guarantees that a client requests."""

    replicas: Replicas = Replicas.ONE
    required: tuple[SlotContext, ...] = ()
    """The session token. The request sees at least these updates, or fails."""
    timeout_s: float = 10.0


class EventualResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The return value or the error of a call, a read or a deletion."""

    value: bytes = b""
    """The return value, as JSON. For a deletion, it says whether the object existed."""
    problem: Problem | None = None
    observed: tuple[SlotContext, ...] = ()
    """The updates that the request has seen or made. The client merges them into its session token."""
    revision: int = 0
    """For a read of the fields, a hash of the state, or 0 if the object does not exist."""
    class_version: int = 0
    """See `CallResult.class_version`."""


class EventualPage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One page of a class's keys, in sorted order. It may name objects that a read then finds deleted."""

    keys: tuple[str, ...] = ()
    has_more: bool = False
    problem: Problem | None = None
    observed: tuple[SlotContext, ...] = ()


def not_executed(reason: str) -> Problem:
    return Problem("unavailable", "Unavailable", f"not executed: {reason}")


def log_full(shortage: RejectReason | None) -> Problem:
    """Return the error for a request whose data the local log cannot take."""
    if shortage is not None:
        return rejected(shortage)
    return not_executed("this node's log is not open, or too many writes await an fsync")


def outcome_unknown(reason: str) -> Problem:
    advice = "a retry could apply it twice, because eventually consistent objects do not deduplicate requests"
    return Problem("unknown", "OutcomeUnknown", f"{reason}; the request may have taken effect, and {advice}")


def session_lost() -> Problem:
    message = (
        "not executed: no member has all the updates that the session token names; they were lost with a data "
        "directory, or the cluster was restored from a backup; start a new session without the token"
    )
    return Problem("session_lost", "SessionLost", message)
