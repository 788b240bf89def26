"""The timers of TTL checks, critical services and agents. Each submits a command unless it is renewed in time.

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

from quorate.services.consul.backend import Backend
from quorate.services.consul.expiry_component import ExpiryComponent
from quorate.services.consul.store.state import Command

MAX_EXPIRIES_PER_TICK: Final = 100


class Timer(NamedTuple):
    """A timeout and the command that the leader submits when it has passed."""

    timeout_ms: int
    command: Command


class Timers(ExpiryComponent):
    """A set of timers by name. After a restore, the owners must set their timers again."""

    message_prefix = b"t"

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend, MAX_EXPIRIES_PER_TICK)
        self._timers: dict[int, Timer] = {}

    def set(self, name: bytes, timer: Timer | None) -> None:
        """Start, replace or (with None) stop a timer. A timer that equals the current one is not restarted."""
        id_ = _id_of(name)
        if timer == self._timers.get(id_):
            return
        self._remove(id_)
        if timer is not None:
            self._timers[id_] = timer
            self._expiry.add(id_)

    def _remove(self, timer_id: int) -> None:
        self._timers.pop(timer_id, None)
        super()._remove(timer_id)

    def touch(self, name: bytes) -> None:
        """Restart a timer with the next report to the leader, which may be lost."""
        self._keepalives.active[_id_of(name)] = None

    async def renew(self, name: bytes) -> bool:
        """Restart a timer. Return False if it was stopped or replaced, or no leader confirmed the renewal in time."""
        id_ = _id_of(name)
        return id_ in self._timers and bool(await self._renew(id_))

    def renew_at_next_tick(self, name: bytes) -> asyncio.Future[bool]:
        """Like `renew` for an existing timer, but without a timeout. Many renewals share one message to the leader.

        The future may be shared, so do not cancel it.
        """
        return self._start_renewal(_id_of(name))

    def on_restored(self) -> None:
        for id_ in [*self._timers]:
            self._remove(id_)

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


def _id_of(name: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), signed=True)
