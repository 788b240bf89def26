"""Submits commits to the group with their cost, and defines the waiter that receives a command's outcome."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol, TypeAlias

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.services.api import SINGLE_FLOW, Cost, CostFunction, Flows, Group, RejectReason
from quorate.services.objects.store.state import Aborted, AbortReason, ApplyResult
from quorate.services.objects.store.store import decode_command

_log = logging.getLogger(__name__)

MAX_SIMPLE_ROWS: Final = 32
"""A commit that writes at most this many objects and tasks needs no `Cost`."""
COMMIT_FLOW: Final = "commits"
"""All commits share one flow, because a transaction may have read the writes of any earlier commit."""


class Waiter(Protocol):
    """The callbacks that receive the outcome of a command that the objects service submitted. Exactly one runs."""

    def on_applied(self, result: ApplyResult) -> None: ...

    def on_rejected(self, reason: RejectReason) -> None: ...

    def on_outcome_unknown(self) -> None: ...


Outcome: TypeAlias = ApplyResult | RejectReason | None
"""A command's result, the reason for its rejection, or None if it may or may not be applied."""


class CallbackWaiter:
    """A `Waiter` that passes the outcome of a submitted command to one function."""

    def __init__(self, on_outcome: Callable[[Outcome], None]) -> None:
        self._on_outcome = on_outcome

    def on_applied(self, result: ApplyResult) -> None:
        self._on_outcome(result)

    def on_rejected(self, reason: RejectReason) -> None:
        self._on_outcome(reason)

    def on_outcome_unknown(self) -> None:
        self._on_outcome(None)


class FutureWaiter(CallbackWaiter):
    """A `Waiter` that exposes the outcome of a submitted command as a future."""

    def __init__(self) -> None:
        self.future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        super().__init__(partial(_set_outcome, self.future))


def _set_outcome(future: asyncio.Future[Outcome], outcome: Outcome) -> None:
    if not future.done():
        future.set_result(outcome)


def submit_command(
    group: Group,
    command: bytes,
    waiter: Waiter,
    term: int | None = None,
    flows: Flows = SINGLE_FLOW,
    cost: CostFunction | None = None,
) -> None:
    """Submit a command, or abort it if it does not decode, because it would then stop every replica."""
    try:
        decode_command(command)
    except UndecodableCommandError as error:
        _log.error("a command was not submitted: %s", error)
        asyncio.get_running_loop().call_soon(waiter.on_applied, Aborted(AbortReason.INVALID_COMMAND))
    else:
        group.submit([command], [waiter], term, flows, cost)


def submit_commit(
    group: Group,
    command: bytes,
    waiter: Waiter,
    rows: int,
    term: int | None = None,
    *,
    is_dependent: bool = False,
    is_over_quota: Callable[[], bool] | None = None,
) -> None:
    """Submit a commit that writes `rows` objects and tasks. Unless it `is_dependent`, it may overtake large ones.

    If the commit has to queue, the commits ahead of it may use up the quota. It is aborted if `is_over_quota` then
    returns True. As after any abort, its request is executed again, and so meets the regular check of the quota.
    """

    def recheck(_command: bytes, _waiter: object) -> bool:
        if is_over_quota is None or not is_over_quota():
            return True
        waiter.on_applied(Aborted(AbortReason.OVER_QUOTA))
        return False

    cost = None if rows <= MAX_SIMPLE_ROWS else lambda _: Cost(rows)
    submit_command(group, command, waiter, term, Flows(_flow_of, recheck, is_ordered=is_dependent), cost)


def _flow_of(_waiter: object) -> str:
    return COMMIT_FLOW
