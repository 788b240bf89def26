"""Times the TTLs and lock delays of Consul sessions with the shared `ExpiryManager`, and confirms renewals.

A renewal is not written to the log. It succeeds once the leader has confirmed it, and the session then lasts for its
full timeout. The leader does not confirm a session whose expiry it has proposed, so that renewal waits for the expiry.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from quorate.consensus.api.replica import Leadership, NodeId
from quorate.services.common.expiry import ExpiryManager
from quorate.services.common.keepalive_batches import KeepAliveBatcher
from quorate.services.consul.backend import Backend, Component, ComponentGroup
from quorate.services.consul.errors import NO_LEADER, ConsulError
from quorate.services.consul.store import sessions
from quorate.services.consul.store.state import State

MAX_EXPIRIES_PER_TICK: Final = 500


class _TimerIds(Collection[int]):
    """A live view of the IDs of the store's timers."""

    def __init__(self, state: State) -> None:
        self._state = state

    def __len__(self) -> int:
        return self._state.count(sessions.TIMERS)

    def __iter__(self) -> Iterator[int]:
        return map(sessions.timer_id_of, self._state.keys(sessions.TIMERS, len(self)))

    def __contains__(self, timer_id: object) -> bool:
        return isinstance(timer_id, int) and sessions.get_timer(self._state, timer_id) is not None


class SessionTimers(Component):
    """Connects the store's `Timer` rows to an `ExpiryManager`. Implements `ExpiryHost`."""

    watched_prefixes = (sessions.TIMERS,)
    message_prefix = b"s"

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        config = backend.config
        self._ids = _TimerIds(backend.store)
        self._keepalives = KeepAliveBatcher()
        self._expiry = ExpiryManager(
            self,
            ComponentGroup(self),
            config.scheduler,
            self._keepalives,
            config.lease_margin_ms,
            MAX_EXPIRIES_PER_TICK,
        )
        self._renewals: dict[int, asyncio.Future[bool]] = {}
        """The renewals that wait for the leader, by timer. Concurrent renewals of a session share one future."""

    async def renew(self, session: sessions.Session) -> bool:
        """Restart the TTL of a session that is in the store. Return False if it ends first.

        Raises:
            ConsulError: No leader confirmed the renewal in time.
        """
        timer_id = session.create_index
        if timer_id not in self._renewals:
            self._renewals[timer_id] = asyncio.get_running_loop().create_future()
        renewal = self._renewals[timer_id]
        self._keepalives.record_ping(timer_id)
        self._expiry.schedule_report()
        await asyncio.wait([renewal], timeout=self.backend.settings.request_timeout_ms / 1_000)
        if not renewal.done():
            raise ConsulError(500, NO_LEADER)
        return renewal.result()

    def _finish_renewal(self, timer_id: int, is_renewed: bool) -> None:
        if (renewal := self._renewals.pop(timer_id, None)) is not None:
            renewal.set_result(is_renewed)

    # --- ExpiryHost ------------------------------------------------------------------------------

    def expirable_ids(self) -> Collection[int]:
        return self._ids

    def timeout_ms(self, id_: int) -> int | None:
        timer = sessions.get_timer(self.backend.store, id_)
        return None if timer is None else timer.timeout_ms

    def propose_expiries(self, ids: list[int], term: int) -> None:
        def on_result(result: Any) -> None:
            if isinstance(result, ConsulError):
                for timer_id in ids:
                    self._expiry.retry(timer_id)

        self.backend.propose(sessions.ExpireTimers(tuple(ids), self.backend.store.min_index), on_result, term)

    def on_confirmed(self, ids: list[int]) -> None:
        for timer_id in ids:
            self._finish_renewal(timer_id, True)

    # --- Hooks -----------------------------------------------------------------------------------

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            timer_id = sessions.timer_id_of(key)
            if self.backend.store.get(key) is not None:
                self._expiry.add(timer_id)
            else:
                self._expiry.remove(timer_id)
                self._finish_renewal(timer_id, False)

    def on_restored(self) -> None:
        for timer_id in list(self._renewals):
            self._keepalives.cancel_ping(timer_id)
            self._finish_renewal(timer_id, False)
        self._expiry.on_restored()

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._expiry.on_leadership_change(leadership)

    def on_message(self, sender: NodeId, message: bytes) -> None:
        self._expiry.on_message(sender, message)

    def tick(self, now_ms: int) -> None:
        self._expiry.tick(now_ms)

    def is_idle(self) -> bool:
        return self._expiry.is_idle()

    def stats(self) -> dict[str, int]:
        return {"session_timers": len(self._ids)}
