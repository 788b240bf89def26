"""Until when callers wait.  A timer for each would cost as much as the rest of a short call."""

from __future__ import annotations

from typing import Final, Generic, TypeVar

Waiting = TypeVar("Waiting")

_NEVER_MS: Final = 1 << 62


class Deadlines(Generic[Waiting]):
    """To be looked at with each tick."""

    def __init__(self) -> None:
        self._until_ms: dict[Waiting, int] = {}
        self._next_ms = _NEVER_MS
        """Nobody is late before this."""

    def __contains__(self, waiting: Waiting) -> bool:
        return waiting in self._until_ms

    def add(self, waiting: Waiting, until_ms: int) -> None:
        self._until_ms[waiting] = until_ms
        self._next_ms = min(self._next_ms, until_ms)

    def remove(self, waiting: Waiting) -> bool:
        """False where it does not wait any more."""
        return self._until_ms.pop(waiting, None) is not None

    def late(self, now_ms: int) -> list[Waiting]:
        """They still wait."""
        if now_ms < self._next_ms:
            return []
        late = [waiting for waiting, until_ms in self._until_ms.items() if until_ms <= now_ms]
        self._next_ms = min([until_ms for until_ms in self._until_ms.values() if until_ms > now_ms], default=_NEVER_MS)
        return late
