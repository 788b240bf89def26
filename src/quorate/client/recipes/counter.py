"""A distributed counter that batches concurrent increments and counts each exactly once, even if responses are lost.

Guarantees:

- Every `add` that returns is counted exactly once, even if responses are lost, and returns the value immediately after
  its own increment.
- Concurrent adds from one client are batched into one write. Different clients take turns, and each turn takes about
  two round trips regardless of its batch size.
- The value is stored as decimal text in the key `quorate/counters/NAME`, where it can be read and set directly.

Not guaranteed: an `add` that raises `OutcomeUnknown` may or may not have been counted.
"""

from __future__ import annotations

from operator import index

from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking
from quorate.client.recipes.wait_queue import recipe_key
from quorate.client.shared.cas_loop import CasLoop
from quorate.client.shared.context import ClientContext
from quorate.client.shared.values import decode_key
from quorate.net.wire.etcd.etcd_pb2 import RangeRequest


class AsyncCounter:
    """A distributed integer counter with exactly-once increments, for asyncio code.

    Create it with `AsyncClient.counter`. Its initial value is 0. See `quorate.client.recipes.counter` for the
    guarantees.

    Example:
        ```python
        served = await client.counter("pages").add(1)
        ```
    """

    def __init__(self, context: ClientContext, name: str) -> None:
        self._context = context
        self._key = recipe_key("counters", name)

    async def add(self, amount: int = 1) -> int:
        """Add to the counter atomically.

        Args:
            amount: The integer to add, which may be negative.

        Returns:
            The new value.

        Raises:
            TypeError: `amount` is not an integer.
            ValueError: The counter's key holds a value that is not an integer.
            Refused: The counter was not changed, for example because the client's timeout expired before its turn.
            OutcomeUnknown: No response arrived in time, so the amount may have been added.
        """
        amount = index(amount)  # check it here, because an error in `increment` would fail the whole batch

        def increment(value: bytes) -> tuple[bytes, int]:
            total = self._parse(value) + amount
            return b"%d" % total, total

        return await self._context.get_shared(CasLoop, self._key).apply(increment)

    async def value(self) -> int:
        """Return the current value.

        Raises:
            ValueError: The counter's key holds a value that is not an integer.
            Unavailable: The cluster did not respond within the timeout.
        """
        items = (await self._context.etcd.read(self._context.etcd.range, RangeRequest(key=self._key))).kvs
        return self._parse(items[0].value) if items else 0

    def _parse(self, value: bytes) -> int:
        """Parse a stored value, treating an empty one as 0. Raises `ValueError` if it is not an integer."""
        try:
            return int(value or 0)
        except ValueError:
            raise ValueError(f"{decode_key(self._key)}: expected a number, not {value[:80]!r}") from None


class Counter(SyncWrapper[AsyncCounter]):
    """A distributed integer counter with exactly-once increments, for blocking code.

    Create it with `Client.counter`. Its initial value is 0. See `quorate.client.recipes.counter` for the guarantees.

    Example:
        ```python
        served = client.counter("pages").add(1)
        ```
    """

    add = blocking(AsyncCounter.add, is_write=True)
    value = blocking(AsyncCounter.value)
