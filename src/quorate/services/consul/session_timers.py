"""Times the TTLs and lock delays of Consul sessions with the shared `ExpiryManager`, and confirms renewals.

A renewal is not written to the log. It succeeds once the leader has confirmed it, and the session then lasts for its
full timeout. The leader does not confirm a session whose expiry it has proposed, so that renewal waits for the expiry.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import NO_LEADER, ConsulError, ServerError
from quorate.services.consul.expiry_component import ExpiryComponent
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


class SessionTimers(ExpiryComponent):
    """Connects the store's `Timer` rows to an `ExpiryManager`."""

    watched_prefixes = (sessions.TIMERS,)
    message_prefix = b"s"

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend, MAX_EXPIRIES_PER_TICK)
        self._ids = _TimerIds(backend.store)

    async def renew(self, session: sessions.Session) -> bool:
        """Restart the TTL of a session that is in the store. Return False if it ends first.

        Raises:
            ConsulError: No leader confirmed the renewal in time.
        """
        is_renewed = await self._renew(session.create_index)
        if is_renewed is None:
            raise ServerError(500, NO_LEADER)
        return is_renewed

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

    # --- Component -------------------------------------------------------------------------------

    def on_rows_changed(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            timer_id = sessions.timer_id_of(key)
            if self.backend.store.get(key) is not None:
                self._expiry.add(timer_id)
            else:
                self._remove(timer_id)

    def on_restored(self) -> None:
        for timer_id in list(self._renewals):
            self._keepalives.cancel_ping(timer_id)
            self._finish_renewal(timer_id, False)
        self._expiry.on_restored()

    def stats(self) -> dict[str, int]:
        return {"session_timers": len(self._ids)}
