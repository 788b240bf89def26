"""Tracks request deadlines by polling, because a timer per request would cost as much as the rest of a short call."""

from __future__ import annotations

from typing import Final, Generic, TypeVar

Item = TypeVar("Item")

_NEVER_MS: Final = 1 << 62


class Deadlines(Generic[Item]):
    """A set of pending object requests with deadlines, which is polled on each tick to avoid a timer per request."""

    def __init__(self) -> None:
        self._deadlines_ms: dict[Item, int] = {}
        self._earliest_ms = _NEVER_MS
        """No item expires before this time."""

    def __contains__(self, item: Item) -> bool:
        return item in self._deadlines_ms

    def add(self, item: Item, deadline_ms: int) -> None:
        self._deadlines_ms[item] = deadline_ms
        self._earliest_ms = min(self._earliest_ms, deadline_ms)

    def remove(self, item: Item) -> bool:
        """Remove the item, and return whether it was present."""
        return self._deadlines_ms.pop(item, None) is not None

    def expired(self, now_ms: int) -> list[Item]:
        """Return the items whose deadlines have passed. The caller must remove them."""
        if now_ms < self._earliest_ms:
            return []
        expired = [item for item, deadline_ms in self._deadlines_ms.items() if deadline_ms <= now_ms]
        self._earliest_ms = min(
            [deadline_ms for deadline_ms in self._deadlines_ms.values() if deadline_ms > now_ms], default=_NEVER_MS
        )
        return expired
