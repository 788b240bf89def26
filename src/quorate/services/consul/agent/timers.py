"""Timers that submit a command unless they are renewed in time, built on the shared `ExpiryManager`.

Every node derives the same timers from the catalog, and only the leader runs them. They inherit the guarantees of
sessions and leases: any node can renew a timer, a new leader starts each one again with its full timeout, and a stall
of the leader extends them. An election alone therefore never makes a timer fire.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Collection
from functools import partial
from typing import Final, NamedTuple

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.common.expiry import ExpiryManager
from quorate.services.common.keepalive_batches import KeepAliveBatcher
from quorate.services.consul.backend import Backend, Component, ComponentGroup
from quorate.services.consul.store.state import Command

MAX_EXPIRIES_PER_TICK: Final = 100


class Timer(NamedTuple):
    """A timeout and the command that the leader submits when it has passed."""

    timeout_ms: int
    command: Command


class Timers(Component):
    """A set of timers by name. Implements `ExpiryHost`. After a restore, the owners must set their timers again."""

    message_prefix = b"t"

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._timers: dict[int, Timer] = {}
        self._renewals: dict[int, asyncio.Future[bool]] = {}
        """The renewals that wait for the leader's confirmation. Concurrent renewals of a timer share one future."""
        self._keepalives = KeepAliveBatcher()
        config = backend.config
        self._expiry = ExpiryManager(
            self,
            ComponentGroup(self),
            config.scheduler,
            self._keepalives,
            config.lease_margin_ms,
            MAX_EXPIRIES_PER_TICK,
        )

    def set(self, name: bytes, timer: Timer | None) -> None:
        """Start, replace or (with None) stop a timer. A timer that equals the current one is not restarted."""
        id_ = _id_of(name)
        if timer == self._timers.get(id_):
            return
        self._remove(id_)
        if timer is not None:
            self._timers[id_] = timer
            self._expiry.add(id_)

    def _remove(self, id_: int) -> None:
        self._timers.pop(id_, None)
        self._expiry.remove(id_)
        if (renewal := self._renewals.pop(id_, None)) is not None:
            renewal.set_result(False)

    def touch(self, name: bytes) -> None:
        """Restart a timer with the next report to the leader, which may be lost."""
        self._keepalives.active[_id_of(name)] = None

    async def renew(self, name: bytes) -> bool:
        """Restart a timer. Return False if it was stopped or replaced, or no leader confirmed the renewal in time."""
        id_ = _id_of(name)
        if id_ not in self._timers:
            return False
        if id_ not in self._renewals:
            self._renewals[id_] = asyncio.get_running_loop().create_future()
        renewal = self._renewals[id_]
        self._keepalives.record_ping(id_)
        self._expiry.schedule_report()
        await asyncio.wait([renewal], timeout=self.backend.settings.request_timeout_ms / 1000)
        return renewal.done() and renewal.result()

    # --- Component -------------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        self._expiry.tick(now_ms)

    def on_restored(self) -> None:
        for id_ in [*self._timers]:
            self._remove(id_)

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._expiry.on_leadership_change(leadership)

    def on_message(self, sender: NodeId, message: bytes) -> None:
        self._expiry.on_message(sender, message)

    def is_idle(self) -> bool:
        return self._expiry.is_idle()

    # --- ExpiryHost ------------------------------------------------------------------------------

    def expirable_ids(self) -> Collection[int]:
        return self._timers

    def timeout_ms(self, id_: int) -> int | None:
        timer = self._timers.get(id_)
        return None if timer is None else timer.timeout_ms

    def propose_expiries(self, ids: list[int], term: int) -> None:
        for id_ in ids:
            if self._expiry.confirmed_deadlines() is None:
                self._expiry.add(id_)  # A leader that is cut off receives no renewals, so the silence proves nothing.
            else:
                self.backend.propose(self._timers[id_].command, partial(self._on_outcome, id_), term)

    def _on_outcome(self, id_: int, _result: object) -> None:
        self._expiry.retry(id_)  # This has no effect once the command has stopped or replaced the timer.

    def on_confirmed(self, ids: list[int]) -> None:
        for id_ in ids:
            if (renewal := self._renewals.pop(id_, None)) is not None:
                renewal.set_result(True)


def _id_of(name: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), signed=True)
