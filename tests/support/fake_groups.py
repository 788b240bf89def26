"""Provides a base class for fakes of the replicated group that a frontend uses."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from functools import cached_property
from typing import Any

from quorate.common.runtime.format_version import NEWEST
from quorate.common.runtime.memory import WRITES, MemoryBudget
from quorate.node.replication.admission import BACKLOG_BYTES, AdmissionController, Charge
from quorate.services.api import SINGLE_FLOW, CostFunction, Flows, ReadInfo, ReadOptions, RejectReason


class FakeGroupBase:
    """Base class for fake groups whose frontends never use consistency levels or transfer leadership.

    Commands pass through a real `AdmissionController` on their way to `append`.
    """

    followers_lagging = False
    """Whether the followers have yet to apply earlier large commands."""

    @cached_property
    def admission(self) -> AdmissionController:
        self._charges: list[tuple[Any, Charge]] = []
        return AdmissionController(
            self._admit,
            self.on_not_admitted,
            lambda: not self.followers_lagging,
            self.now_ms,
            MemoryBudget().for_use(WRITES),
        )

    def submit(
        self,
        commands: Sequence[bytes],
        waiters: Sequence[Any],
        term: int | None = None,
        flows: Flows = SINGLE_FLOW,
        cost: CostFunction | None = None,
    ) -> bool:
        return self.admission.submit(commands, waiters, term, flows, cost)

    def defer_if_backlogged(self, flow: Hashable, resume: Callable[[], None]) -> bool:
        return self.admission.defer_if_backlogged(flow, resume)

    def _admit(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None, charge: Charge) -> None:
        self._charges.append((waiters[-1], charge))
        self.append(commands, waiters, term)

    def release(self, waiters: Sequence[Any]) -> None:
        """Free the window that finished commands occupied."""
        admission, finished = self.admission, {id(waiter) for waiter in waiters}
        admission.release([charge for last, charge in self._charges if id(last) in finished])
        self._charges = [item for item in self._charges if id(item[0]) not in finished]

    def set_overloaded(self, overloaded: bool) -> None:
        """Fill the window for plain commands, or free it again."""
        self.admission._plain.in_flight_cost += BACKLOG_BYTES if overloaded else -BACKLOG_BYTES
        self.admission.flush()

    def append(self, commands: Sequence[bytes], waiters: Sequence[Any], term: int | None) -> None:
        """Receive admitted commands."""
        raise NotImplementedError

    def on_not_admitted(self, waiters: Sequence[Any], reason: RejectReason) -> None:
        raise AssertionError(f"unexpected rejection: {reason}")

    def now_ms(self) -> int:
        return 0

    def format(self) -> int:
        return NEWEST

    def storage_shortage(self) -> RejectReason:
        return RejectReason.DISK_FULL

    def has_space_for(self, size_bytes: int) -> bool:
        return True

    def expedite_commit_notifications(self) -> None:
        pass

    def read(self, options: ReadOptions, callback: Callable[[ReadInfo | None], None]) -> None:
        raise AssertionError("unexpected call to read()")

    def session_token(self) -> int:
        raise AssertionError("unexpected call to session_token()")
