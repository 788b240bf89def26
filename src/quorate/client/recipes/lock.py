"""A fair distributed lock with fencing tokens.

Guarantees:

- From the cluster's point of view, at most one client holds the lock. Waiters acquire it in FIFO order.
- A client that cannot renew its session reports the loss, through `held` and `LockLost`, before another client can
  acquire the lock.
- The fencing `token` increases from one holder to the next.

Not guaranteed: a process that is paused, for example by a long garbage collection or a suspended machine, may write
again before it notices the loss. The storage system should therefore reject a token that is lower than the highest one
it has seen.
"""

from __future__ import annotations

from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import recipe_prefix
from quorate.client.shared.context import ClientContext


class AsyncLock(AsyncBaseLock):
    """A fair distributed mutex with fencing tokens, for asyncio code.

    Create it with `AsyncClient.lock`. It is not reentrant. If the lock is lost, the task in the block is cancelled and
    the block raises `LockLost`. See `quorate.client.recipes.lock` for the guarantees.

    Example:
        ```python
        async with client.lock("printer", timeout=30) as lock:
            await print_page(token=lock.token)
        ```
    """

    def __init__(self, context: ClientContext, name: str, ttl: float, timeout: float | None) -> None:
        super().__init__(context, f"lock {name!r}", recipe_prefix("locks", name), ttl, timeout)


class Lock(BaseLock[AsyncLock]):
    """A fair distributed mutex with fencing tokens, for blocking code.

    Create it with `Client.lock`. It is not reentrant. If the lock is lost, client calls in the block and the end of the
    block raise `LockLost`. See `quorate.client.recipes.lock` for the guarantees.

    Example:
        ```python
        with client.lock("printer", timeout=30) as lock:
            print_page(token=lock.token)
        ```
    """
