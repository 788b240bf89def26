"""The frontend through which in-process callers submit commands to a replicated state machine and wait to read it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeAlias

from quorate.consensus.api.replica import Leadership
from quorate.errors import OutcomeUnknown, Refused
from quorate.services.api import Group, ReadInfo, ReadOptions, RejectReason
from quorate.services.frontends import FutureFrontend
from quorate.statemachine.store import CommandFailure, Result

Waiter: TypeAlias = "asyncio.Future[Result]"


class InProcessFrontend(FutureFrontend[Result]):
    """Submits in-process callers' commands and reads to a replicated `StateMachine`, and resolves their futures.

    It never reads the state of the store.
    """

    def __init__(
        self, group: Group, on_change: Callable[[], None], on_leadership: Callable[[Leadership], None]
    ) -> None:
        """Attach to `group`.

        Args:
            group: The group that replicates the state machine.
            on_change: Called after commands are applied or a snapshot is installed.
            on_leadership: Called with the new leadership whenever it changes.
        """
        super().__init__(group)
        self._on_change = on_change
        self._on_leadership = on_leadership
        self._has_capacity = asyncio.Event()
        """This event is set unless the commands are backlogged."""
        self._has_capacity.set()
        self._pending_reads: dict[asyncio.Future[ReadInfo | None], None] = {}
        self._stopped = False

    async def submit(self, command: bytes) -> Result:
        """Submit an encoded command once the group has capacity, and return its result.

        Raises the state machine's `CommandError`, `Refused` or `OutcomeUnknown`.
        """
        while not self._stopped and self.group.defer_if_backlogged(None, self._has_capacity.set):
            self._has_capacity.clear()
            await self._has_capacity.wait()
        if self._stopped:
            raise _rejection_error(RejectReason.STOPPING)
        return await self._submit(command)

    async def read(self, options: ReadOptions) -> ReadInfo | None:
        """Wait until the local state satisfies `options`. Return `None` if no leader could confirm that it does."""
        if self._stopped:
            return None
        future: asyncio.Future[ReadInfo | None] = asyncio.get_running_loop().create_future()
        self._pending_reads[future] = None
        future.add_done_callback(self._pending_reads.pop)
        self.group.read(options, lambda read_info: None if future.done() else future.set_result(read_info))
        return await future

    # --- services.api.Frontend -------------------------------------------------------------------------

    async def start(self) -> None:
        """Report the initial state, which the store has restored by now. There are no listeners to start."""
        self._on_change()

    async def stop(self) -> None:
        """Wake all waiting callers.

        The group has already resolved every command, but it silently drops pending reads.
        """
        self._stopped = True
        self._has_capacity.set()
        for future in self._pending_reads:
            if not future.done():  # a finished future is removed only in the next event loop iteration
                future.set_result(None)

    def on_applied(self, results: Sequence[Result], waiters: Sequence[Waiter] | None) -> None:
        if waiters is not None:
            for result, waiter in zip(results, waiters, strict=True):
                if isinstance(result, CommandFailure):
                    self._fail(waiter, result.error)
                else:
                    self._resolve(waiter, result)
        self._on_change()

    def on_rejected(self, waiters: Sequence[Waiter], reason: RejectReason) -> None:
        for waiter in waiters:
            self._fail(waiter, _rejection_error(reason))

    def on_outcome_unknown(self, waiters: Sequence[Waiter]) -> None:
        for waiter in waiters:
            self._fail(
                waiter,
                OutcomeUnknown(
                    "the command may or may not have been applied: the leader was lost while it was in flight"
                ),
            )

    def on_restored(self) -> None:
        self._on_change()

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._on_leadership(leadership)


def _rejection_error(reason: RejectReason) -> Refused:
    return Refused(f"the command was not applied: {reason.value}")
