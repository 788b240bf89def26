"""A lock with a waiting queue and a fencing token.

Promises:
- At most one client holds the lock, as far as the servers know.  They grant it in the order in which clients asked.
- A client whose session cannot be renewed says that the lock is lost (`held`, LockLost) before another one can get it.
- `token` grows from holder to holder.

Not promised: that a process which stands still (a long garbage collection, a suspended machine) notices the loss before
it writes again.  So let whoever stores the data refuse a token lower than the newest that it has seen.
"""

from __future__ import annotations

from quorate.client.recipes.lock_base import AsyncBaseLock, BaseLock
from quorate.client.recipes.wait_queue import line_of
from quorate.client.shared.context import Core


class AsyncLock(AsyncBaseLock):
    """Made by `client.lock`."""

    def __init__(self, core: Core, name: str, ttl: float, timeout: float | None) -> None:
        super().__init__(core, f"lock {name!r}", line_of("locks", name), ttl, timeout)


class Lock(BaseLock[AsyncLock]):
    """Made by `client.lock`."""
