"""A number that many clients add to.

    served = client.counter("pages").add(1)

Promises:
- Every `add` counts exactly once, although answers get lost, and returns what the number was right after it.
- Adds that one client makes at the same time go together in one change, so a busy program costs little.  Clients take
  turns: one counter takes a change in about the time of two messages, whatever that adds.
- The number is a key of its own, `quorate/counters/NAME`, and can be read and set there as text.

Not promised: that an `add` which raises OutcomeUnknown was done, or was not.
"""

from __future__ import annotations

from operator import index

from quorate.client.concurrency.sync_wrapper import Face, waits
from quorate.client.recipes.wait_queue import key_of
from quorate.client.shared.cas_loop import Cell
from quorate.client.shared.context import Core
from quorate.client.shared.values import key_text
from quorate.wire.etcd.messages import RangeRequest


class AsyncCounter:
    """Made by `client.counter`.  It begins with 0."""

    def __init__(self, core: Core, name: str) -> None:
        self._core = core
        self._key = key_of("counters", name)

    async def add(self, amount: int = 1) -> int:
        """The new value; `amount` may be negative.  Raises TypeError, Refused, OutcomeUnknown.

        Raises ValueError where somebody has put something else than a number there.
        """
        amount = index(amount)  # here, since an error in `step` is one of all who add at the same time

        def step(value: bytes) -> tuple[bytes, int]:
            total = self._number(value) + amount
            return b"%d" % total, total

        return await self._core.shared(Cell, self._key).change(step)

    async def value(self) -> int:
        """Raises Refused, OutcomeUnknown, and ValueError as `add`."""
        found = (await self._core.etcd.read(self._core.etcd.range, RangeRequest(key=self._key))).kvs
        return self._number(found[0].value) if found else 0

    def _number(self, value: bytes) -> int:
        """Raises ValueError."""
        try:
            return int(value or 0)
        except ValueError:
            raise ValueError(f"{key_text(self._key)}: expected a number, not {value[:80]!r}") from None


class Counter(Face[AsyncCounter]):
    """Made by `client.counter`."""

    add = waits(AsyncCounter.add)
    value = waits(AsyncCounter.value)
