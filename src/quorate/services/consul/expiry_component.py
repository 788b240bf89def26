"""The base class of the components that time something with the shared `ExpiryManager`: sessions, checks and agents."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.common.expiry import ExpiryManager
from quorate.services.common.keepalive_batches import KeepAliveBatcher
from quorate.services.consul.backend import Backend, Component


class ExpiryComponent(Component, ABC):
    """Passes the group's events to an `ExpiryManager`, and lets requests wait for the leader to confirm a renewal.

    Implements `ExpiryHost`. A subclass says which timers exist, and which command ends them.
    """

    def __init__(self, backend: Backend, max_expiries_per_tick: int) -> None:
        super().__init__(backend)
        config = backend.config
        self._keepalives = KeepAliveBatcher()
        group = _ComponentGroup(self)
        self._expiry = ExpiryManager(
            self, group, config.scheduler, self._keepalives, config.lease_margin_ms, max_expiries_per_tick
        )
        self._renewals: dict[int, asyncio.Future[bool]] = {}
        """The renewals that wait for the leader's confirmation. Concurrent renewals of a timer share one future."""

    async def _renew(self, timer_id: int) -> bool | None:
        """Restart an existing timer. Return False if it is removed first, or None if no leader confirms in time."""
        renewal = self._start_renewal(timer_id)
        self._expiry.schedule_report()
        await asyncio.wait([renewal], timeout=self.backend.settings.request_timeout_ms / 1_000)
        return renewal.result() if renewal.done() else None

    def _start_renewal(self, timer_id: int) -> asyncio.Future[bool]:
        if timer_id not in self._renewals:
            self._renewals[timer_id] = asyncio.get_running_loop().create_future()
        self._keepalives.record_ping(timer_id)
        return self._renewals[timer_id]

    def _finish_renewal(self, timer_id: int, is_renewed: bool) -> None:
        if (renewal := self._renewals.pop(timer_id, None)) is not None:
            renewal.set_result(is_renewed)

    def _remove(self, timer_id: int) -> None:
        self._expiry.remove(timer_id)
        self._finish_renewal(timer_id, False)

    # --- ExpiryHost ------------------------------------------------------------------------------

    @abstractmethod
    def expirable_ids(self) -> Collection[int]: ...

    @abstractmethod
    def timeout_ms(self, id_: int) -> int | None: ...

    @abstractmethod
    def propose_expiries(self, ids: list[int], term: int) -> None: ...

    def on_confirmed(self, ids: list[int]) -> None:
        for timer_id in ids:
            self._finish_renewal(timer_id, True)

    # --- Component -------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        self._expiry.tick(now_ms)

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._expiry.on_leadership_change(leadership)

    def on_message(self, sender: NodeId, message: bytes) -> None:
        self._expiry.on_message(sender, message)

    def is_idle(self) -> bool:
        return self._expiry.is_idle()


class _ComponentGroup:
    """Implements `ExpiryGroup` for one component, so that its messages reach the same component on other nodes."""

    def __init__(self, component: Component) -> None:
        self._group = group = component.backend.group
        self.node_id = group.node_id
        self.read_index = group.read_index
        self.send_message = component.send_message
        self.quorum_contact_ms = group.quorum_contact_ms
        self.now_ms = group.now_ms

    @property
    def leadership(self) -> Leadership:
        return self._group.leadership
