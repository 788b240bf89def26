"""`quorate.AsyncClient`: keys and recipes for asynchronous programs."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from quorate.client.kv.keys import AsyncKVClient
from quorate.client.recipes.barrier import AsyncBarrier
from quorate.client.recipes.config import AsyncConfig
from quorate.client.recipes.counter import AsyncCounter
from quorate.client.recipes.discovery import AsyncRegistration, AsyncService
from quorate.client.recipes.double_barrier import AsyncDoubleBarrier
from quorate.client.recipes.election import AsyncElection
from quorate.client.recipes.lock import AsyncLock
from quorate.client.recipes.queue import AsyncQueue
from quorate.client.recipes.rate_limiter import AsyncLimiter
from quorate.client.recipes.rwlock import AsyncReadWriteLock
from quorate.client.recipes.semaphore import AsyncSemaphore
from quorate.client.shared.values import Value

TTL_S: Final = 10.0


class AsyncClient(AsyncKVClient):
    """A client of a cluster, on the running event loop.

        async with quorate.AsyncClient("127.0.0.1:2379") as client:
            async with client.lock("printer") as lock:
                await print_page(token=lock.token)

    `address` is "host:port", several with commas between them, or a URL; without it the variable QUORATE_URL counts,
    and at last the cluster of `quorate up` on this machine.  Then QUORATE_CA, QUORATE_CERT and QUORATE_KEY can name the
    files for TLS.  It may be a cluster of etcd, too.
    """

    # --- recipes -----------------------------------------------------------------------------

    def lock(self, name: str, *, ttl: float = TTL_S, timeout: float | None = None) -> AsyncLock:
        """A lock, not acquired yet: use it in a `with` block.

        It is lost when the servers have not heard this process for `ttl` seconds.  Waiting for it raises NotAcquired
        after `timeout` seconds; without a limit it takes as long as it takes.
        """
        return AsyncLock(self._core, name, ttl, timeout)

    def counter(self, name: str) -> AsyncCounter:
        """A number that many clients add to; it begins with 0."""
        return AsyncCounter(self._core, name)

    def rwlock(self, name: str, *, ttl: float = TTL_S, timeout: float | None = None) -> AsyncReadWriteLock:
        """`read()` may be held by many, `write()` by one alone.  `ttl` and `timeout` are as for `lock`."""
        return AsyncReadWriteLock(self._core, name, ttl, timeout)

    def semaphore(self, name: str, *, limit: int, ttl: float = TTL_S, timeout: float | None = None) -> AsyncSemaphore:
        """At most `limit` blocks run at a time.  `ttl` and `timeout` are as for `lock`."""
        return AsyncSemaphore(self._core, name, limit, ttl, timeout)

    def election(
        self, name: str, *, value: Value = None, ttl: float = TTL_S, timeout: float | None = None
    ) -> AsyncElection:
        """A leadership: this client stands for it when the `with` block begins, and resigns at its end.

        Observers read `value`, by default this client's name.  `ttl` and `timeout` are as for `lock`.  `leader()` says
        who leads, and `observe()` tells each new leader, without standing.
        """
        return AsyncElection(self._core, name, value, ttl, timeout)

    def barrier(self, name: str) -> AsyncBarrier:
        """`wait()` returns as soon as the barrier is open: any client may `close()` and `open()` it."""
        return AsyncBarrier(self._core, name)

    def double_barrier(
        self, name: str, *, count: int, ttl: float = TTL_S, timeout: float | None = None
    ) -> AsyncDoubleBarrier:
        """`count` participants begin the `with` block together, and end it together.

        One that dies is waited for no longer than `ttl` seconds.  Entering and leaving each raise NotAcquired after
        `timeout` seconds.
        """
        return AsyncDoubleBarrier(self._core, name, count, ttl, timeout)

    def register(self, service: str, /, *, address: str, ttl: float = TTL_S, **details: Any) -> AsyncRegistration:
        """Be an instance of a service while the `with` block runs.  `details` are anything that JSON can hold."""
        return AsyncRegistration(self._core, service, address, details, ttl)

    def service(self, name: str) -> AsyncService:
        """The instances of a service: a live view in a `with` block, else as the server knows them."""
        return AsyncService(self._core, name)

    def queue(self, name: str, *, ttl: float = TTL_S, attempts: int = 5, retry_after: float = 0.0) -> AsyncQueue:
        """Jobs for many workers.  The last three arguments are for those who take them.

        A job whose worker is not heard for `ttl` seconds goes to another one.  One that failed is tried again after
        `retry_after` seconds, `attempts` times in all.
        """
        return AsyncQueue(self._core, name, ttl, attempts, retry_after)

    def limiter(self, name: str, *, limit: int, per: float) -> AsyncLimiter:
        """At most `limit` hits in any `per` seconds: `if not await client.limiter("login:ann", ...).hit(): ...`."""
        return AsyncLimiter(self._core, name, limit, per)

    def config(
        self,
        name: str,
        *,
        default: Mapping[str, Any] | None = None,
        validate: Callable[[Mapping[str, Any]], object] = lambda settings: None,
    ) -> AsyncConfig:
        """Settings that change while programs run; `await` it, and read it like a dict.

        `validate` is given all settings, and raises an exception where they must not count.  If the cluster is
        unavailable at the first use, `default` applies until it answers.  Without a `default`, Unavailable is raised.
        """
        return AsyncConfig(self._core, name, default, validate)
