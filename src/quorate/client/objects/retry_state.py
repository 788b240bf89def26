"""Decides what a client of replicated objects does after a failed attempt, and what it knows about the outcome.

Once an attempt may have been executed, only the request's recorded result makes the outcome known. Any other error
describes a single attempt: a node may lack the code or the token, or a proxy may reject the retry. The client then
keeps its request id and tries other nodes, and reports an unknown outcome if no recorded result arrives.

This module does no I/O, so the simulator's clients make the same decisions.
"""

from __future__ import annotations

import enum

from quorate.client.objects.errors import ProblemBody
from quorate.objects.protocol.messages import NO_DEDUPLICATION, REQUEST_REUSED
from quorate.objects.protocol.task_info import TASK_GONE


class NextStep(enum.Enum):
    """The reaction to an error response."""

    RAISE = enum.auto()
    """The error is the outcome of the request."""
    RETRY = enum.auto()
    """Send the request again with the same id."""
    CORRECT_CLOCK = enum.auto()
    """Send the request again with a new id that has the cluster's time."""
    CHANGE_PRIMARY = enum.auto()
    """Send the transaction again with a new id that names a slot on another shard."""
    GIVE_UP = enum.auto()
    """The outcome is unknown, and no retry can reveal it."""


class RetryState:
    """Tracks whether any attempt of one request for strongly consistent objects may have been executed."""

    __slots__ = ("_has_own_key", "_is_transaction", "_is_write", "may_have_executed")

    def __init__(self, *, is_write: bool, is_transaction: bool, has_own_key: bool) -> None:
        self._is_write = is_write
        self._is_transaction = is_transaction
        self._has_own_key = has_own_key
        self.may_have_executed = False
        """Whether one of this client's attempts may have taken effect, or still may."""

    @property
    def is_in_doubt(self) -> bool:
        """Whether the request may have taken effect. Another process may have sent a caller's own key before."""
        return self._is_write and (self.may_have_executed or self._has_own_key)

    def on_no_response(self, *, was_sent: bool) -> None:
        self.may_have_executed |= was_sent

    def on_problem(self, problem: ProblemBody) -> NextStep:
        if problem.recorded:
            return NextStep.RAISE
        if problem.code == "unknown":
            self.may_have_executed = True
            return NextStep.RAISE if problem.error == TASK_GONE else NextStep.RETRY
        if problem.code == "unavailable":
            can_change_primary = self._is_transaction and not self.is_in_doubt
            return NextStep.CHANGE_PRIMARY if can_change_primary and problem.shard is not None else NextStep.RETRY
        if problem.code == "too_old" and problem.now_ms:
            # This machine's clock is wrong, or no node was reachable for so long that a result would have been evicted.
            return NextStep.GIVE_UP if self.is_in_doubt else NextStep.CORRECT_CLOCK
        if problem.error in (REQUEST_REUSED, NO_DEDUPLICATION) and not self.may_have_executed:
            return NextStep.RAISE  # The caller's key cannot be used for this request.
        if problem.error == NO_DEDUPLICATION:  # The cluster's class is eventually consistent, unlike the caller's.
            return NextStep.GIVE_UP
        return NextStep.RETRY if self.is_in_doubt else NextStep.RAISE
