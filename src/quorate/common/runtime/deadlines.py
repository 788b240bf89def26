"""Tracks the deadlines of all in-flight calls with a single timer.

Most calls end long before their deadline, so adding and removing one must be cheap. Deadlines are rounded up to 10 ms
slots. A call enters and leaves its slot's dict in constant time, and only the slots are kept in a heap.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from typing import Final, Generic, TypeVar

T = TypeVar("T")
SLOTS_PER_S: Final = 100
MAX_STALE_SLOTS: Final = 256


class DeadlineQueue(Generic[T]):
    """Tracks the deadlines of in-flight calls with one timer, and passes the calls that expire to `on_expired`."""

    def __init__(self, on_expired: Callable[[list[T]], None]) -> None:
        self._on_expired = on_expired
        self._slots: dict[int, dict[T, None]] = {}
        self._slot_heap: list[int] = []
        """Min-heap of the keys of `_slots`. It may also contain stale keys of slots that were deleted."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_slot = 0

    def add(self, item: T, deadline_s: float) -> None:
        """Schedule `item` to expire at `deadline_s`, measured on the event loop's clock."""
        slot = int(deadline_s * SLOTS_PER_S) + 1
        items = self._slots.get(slot)
        if items is None:
            self._slots[slot] = items = {}
            heapq.heappush(self._slot_heap, slot)
            if self._timer is None or slot < self._timer_slot:
                self._arm_timer()
        items[item] = None

    def remove(self, item: T, deadline_s: float) -> None:
        """Remove `item`, which was added with `deadline_s`. Do nothing if it has already expired."""
        slot = int(deadline_s * SLOTS_PER_S) + 1
        items = self._slots.get(slot)
        if items is None:
            return
        items.pop(item, None)
        if not items:
            del self._slots[slot]
            # Drop stale keys. A client may give each call a different deadline that is years away.
            if len(self._slot_heap) > 2 * len(self._slots) + MAX_STALE_SLOTS:
                self._slot_heap = list(self._slots)
                heapq.heapify(self._slot_heap)

    def close(self) -> None:
        self._slots.clear()
        self._slot_heap.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _arm_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_slot = self._slot_heap[0]
        self._timer = asyncio.get_running_loop().call_at(self._timer_slot / SLOTS_PER_S, self._expire_due)

    def _expire_due(self) -> None:
        self._timer = None
        now_s = asyncio.get_running_loop().time()
        expired: list[T] = []
        while self._slot_heap and self._slot_heap[0] / SLOTS_PER_S <= now_s:
            expired.extend(self._slots.pop(heapq.heappop(self._slot_heap), ()))
        if self._slot_heap:
            self._arm_timer()
        self._on_expired(expired)
