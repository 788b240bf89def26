"""Submits the local node's membership commands to the cluster group, and notifies the node of changes.

This frontend has no sockets, because its only client is the local node.

The node submits commands with `submit` and observes changes through `change_listeners`. The listeners run before the
command's future completes, so the node is already up to date when the caller receives the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeAlias

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.consensus.api.replica import Leadership
from quorate.services.api import FrontendConfig, Group, RejectReason
from quorate.services.frontends import FutureFrontend
from quorate.services.membership.commands import AnyCommand, decode, encode
from quorate.services.membership.store import ClusterStore, MembershipResult

Waiter: TypeAlias = "asyncio.Future[MembershipResult]"


class ChangeRejectedError(Exception):
    """The group rejected a membership command, which was not applied and never will be."""

    def __init__(self, reason: RejectReason) -> None:
        self.reason = reason
        super().__init__(f"the change was not made: {reason.value}")


class OutcomeUnknownError(Exception):
    """The outcome of a membership command is unknown. It may have been applied, or may still be applied later."""

    def __init__(self) -> None:
        super().__init__("the outcome of the change is unknown because the leader was lost; check the list of members")


class ClusterFrontend(FutureFrontend[MembershipResult]):
    """Submits membership commands for the local node and notifies it of membership changes.

    It implements `quorate.services.api.Frontend`.
    """

    def __init__(self, store: ClusterStore, group: Group, config: FrontendConfig | None = None) -> None:
        super().__init__(group)
        self.store = store
        self.change_listeners: list[Callable[[], None]] = []
        """Called without arguments after a batch has changed the state, and after a snapshot has replaced it."""
        self.leadership = group.leadership
        """This node's view of the cluster group's leadership."""

    def submit(self, command: AnyCommand) -> asyncio.Future[MembershipResult]:
        """Submit a command and return a future for its result.

        A result with a `problem` means that the current membership does not allow the change. The future raises
        `ChangeRejectedError` or `OutcomeUnknownError` if there is no result. Cancelling it does not withdraw the
        command.
        """
        try:
            data = encode(command)
            decode(data)  # Encoding checks no types or ranges, and an undecodable command would stop every node.
        except (OverflowError, UnicodeEncodeError, UndecodableCommandError) as error:
            refusal: Waiter = asyncio.get_running_loop().create_future()
            refusal.set_result(MembershipResult(self.store.version, str(error)))
            return refusal
        return self._submit(data)

    # --- services.api.Frontend ---------------------------------------------------------------

    def on_applied(self, results: Sequence[MembershipResult], waiters: Sequence[Waiter] | None) -> None:
        if any(result.changed for result in results):
            self._notify_listeners()
        if waiters is not None:
            for result, waiter in zip(results, waiters, strict=True):
                self._resolve(waiter, result)

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        for waiter in waiters:
            self._fail(waiter, ChangeRejectedError(reason))

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        for waiter in waiters:
            self._fail(waiter, OutcomeUnknownError())

    def on_restored(self) -> None:
        self._notify_listeners()

    def on_leadership_change(self, leadership: Leadership) -> None:
        self.leadership = leadership

    def _notify_listeners(self) -> None:
        for callback in tuple(self.change_listeners):
            callback()
