"""Submits commits to the group with their cost, and defines the waiter that receives a command's outcome."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Protocol

from quorate.services.api import Cost, Flows, Group, RejectReason
from quorate.services.objects.store.store import Aborted, AbortReason, ApplyResult

MAX_SIMPLE_ROWS: Final = 32
"""A commit that writes at most this many objects and tasks needs no `Cost`."""
COMMIT_FLOW: Final = "commits"
"""All commits share one flow, because a transaction may have read the writes of any earlier commit."""


class Waiter(Protocol):
    """The callbacks that receive the outcome of a command that the objects service submitted. Exactly one runs."""

    def on_applied(self, result: ApplyResult) -> None: ...

    def on_rejected(self, reason: RejectReason) -> None: ...

    def on_outcome_unknown(self) -> None: ...


class FutureWaiter:
    """A `Waiter` that exposes the outcome of a submitted command as a future."""

    def __init__(self) -> None:
        self.future: asyncio.Future[ApplyResult | RejectReason | None] = asyncio.get_running_loop().create_future()
        """Resolves to None if the outcome is unknown."""

    def on_applied(self, result: ApplyResult) -> None:
        self._set(result)

    def on_rejected(self, reason: RejectReason) -> None:
        self._set(reason)

    def on_outcome_unknown(self) -> None:
        self._set(None)

    def _set(self, outcome: ApplyResult | RejectReason | None) -> None:
        if not self.future.done():
            self.future.set_result(outcome)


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
    group.submit([command], [waiter], term, Flows(_flow_of, recheck, is_ordered=is_dependent), cost)


def _flow_of(_waiter: object) -> str:
    return COMMIT_FLOW
