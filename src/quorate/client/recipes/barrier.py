"""A distributed gate that any client can close or open, and that blocks its waiters while it is closed.

Guarantees:

- `wait` returns once the barrier is open, even if it was open only briefly. A barrier that was never closed is open.
- The barrier stays closed until some client opens it, even if the client that closed it exits.
- `close` and `open` take effect at most once even if responses are lost, so a retry never undoes a later change by
  another client.
"""

from __future__ import annotations

from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking
from quorate.client.recipes.wait_queue import recipe_prefix
from quorate.client.shared.context import ClientContext
from quorate.client.shared.prefix_cache import Keys, wait_for_prefix
from quorate.common.duration import Duration, to_seconds
from quorate.errors import NotAcquired
from quorate.net.wire.etcd.etcd_pb2 import DeleteRangeRequest, PutRequest, RequestOp


class AsyncBarrier:
    """A distributed gate that blocks waiting tasks until a client opens it.

    Create it with `AsyncClient.barrier`. See `quorate.client.recipes.barrier` for the guarantees.

    Example:
        ```python
        barrier = client.barrier("go")
        await barrier.close()
        await prepare()  # meanwhile, other clients are in `await barrier.wait()`
        await barrier.open()
        ```
    """

    def __init__(self, context: ClientContext, name: str) -> None:
        self._context = context
        self._name = name
        self._prefix = recipe_prefix("barriers", name)
        self._key = self._prefix + b"closed"

    async def close(self) -> None:
        """Close the barrier, so that `wait` blocks. It stays closed if it already is.

        Raises:
            Refused: The barrier was not changed.
            OutcomeUnknown: No response arrived in time, so the barrier may have been closed.
        """
        put = PutRequest(key=self._key, value=self._context.owner)
        await self._context.commit([RequestOp(request_put=put)])

    async def open(self) -> None:
        """Open the barrier and release all waiters. It stays open if it already is.

        Raises:
            Refused: The barrier was not changed.
            OutcomeUnknown: No response arrived in time, so the barrier may have been opened.
        """
        await self._context.commit([RequestOp(request_delete_range=DeleteRangeRequest(key=self._key))])

    async def wait(self, timeout: Duration | None = None) -> bool:
        """Wait until the barrier is open.

        Args:
            timeout: Seconds to wait. `None` waits forever; 0 checks once.

        Returns:
            Always `True`, for compatibility with kazoo's barrier.

        Raises:
            NotAcquired: The barrier was still closed after the timeout. This is also a `TimeoutError`.
            Unavailable: The cluster did not respond.
        """
        timeout = to_seconds(timeout)
        closed_revision = 0

        def has_opened(keys: Keys) -> bool:
            nonlocal closed_revision
            if self._key not in keys:
                return True
            # A compaction can hide the deletion, but the key of a barrier that was closed again is newer.
            closed_revision = closed_revision or keys[self._key].create_revision
            return keys[self._key].create_revision > closed_revision

        try:
            await wait_for_prefix(self._context.etcd, self._prefix, has_opened, timeout)
            return True
        except TimeoutError:
            raise NotAcquired(f"barrier {self._name!r} was still closed after {timeout:g} s") from None


class Barrier(SyncWrapper[AsyncBarrier]):
    """A distributed gate that blocks waiting threads until a client opens it.

    Create it with `Client.barrier`. See `quorate.client.recipes.barrier` for the guarantees.

    Example:
        ```python
        barrier = client.barrier("go")
        barrier.close()
        prepare()  # meanwhile, other clients are in `barrier.wait()`
        barrier.open()
        ```
    """

    close = blocking(AsyncBarrier.close, is_write=True)
    open = blocking(AsyncBarrier.open, is_write=True)
    wait = blocking(AsyncBarrier.wait)
