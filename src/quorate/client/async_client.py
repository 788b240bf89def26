"""`quorate.AsyncClient`, the asyncio client for keys, watches and coordination recipes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from quorate.client.jobs.queue import AsyncQueue
from quorate.client.kv.keys import AsyncKVClient
from quorate.client.recipes.barrier import AsyncBarrier
from quorate.client.recipes.config import AsyncConfig
from quorate.client.recipes.counter import AsyncCounter
from quorate.client.recipes.cron import DEFAULT_CRON_BACKOFF, AsyncCron
from quorate.client.recipes.discovery import AsyncRegistration, AsyncService
from quorate.client.recipes.double_barrier import AsyncDoubleBarrier
from quorate.client.recipes.election import AsyncElection
from quorate.client.recipes.lock import AsyncLock
from quorate.client.recipes.rate_limiter import AsyncLimiter
from quorate.client.recipes.rwlock import AsyncReadWriteLock
from quorate.client.recipes.semaphore import AsyncSemaphore
from quorate.client.shared.values import Value
from quorate.common.cron import CronSchedule
from quorate.common.duration import Duration, to_seconds
from quorate.common.retry_policy import DEFAULT_ATTEMPTS, DEFAULT_BACKOFF, Backoff, RetryPolicy

DEFAULT_TTL_S: Final = 10.0


class AsyncClient(AsyncKVClient):
    """An asyncio client for a Quorate or etcd cluster, with key-value operations and coordination recipes.

    The client connects on first use and fails over between servers automatically. Use it on one event loop, and close
    it when you are done. Any request can raise `Refused` if it had no effect, or `OutcomeUnknown` if it may have had
    one. For blocking code, use `Client`.

    Args:
        address: A `"host:port"` or a URL, or several of them in a list or a comma-separated string. Defaults to the
            environment variable `QUORATE_URL`, and then to the local cluster that `quorate up` starts. If it is
            omitted, `QUORATE_CA`, `QUORATE_CERT` and `QUORATE_KEY` can name the TLS files.
        **options: TLS, authentication and timeout settings. See `ClientOptions`.

    Example:
        ```python
        async with quorate.AsyncClient("127.0.0.1:2379") as client:
            await client.put("greeting", "hello")
            async with client.lock("printer") as lock:
                await print_page(token=lock.token)
        ```
    """

    # --- recipes -----------------------------------------------------------------------------

    def lock(self, name: str, *, ttl: Duration = DEFAULT_TTL_S, timeout: Duration | None = None) -> AsyncLock:
        """Return a distributed lock. Use it as a context manager or a decorator, or call `acquire` and `release`.

        Waiters acquire the lock in FIFO order, and each holder gets a fencing token.

        Args:
            name: Identifies the lock across all clients of the cluster.
            ttl: Seconds until the lock is released if this process stops responding.
            timeout: Seconds to wait for the lock before `NotAcquired` is raised. `None` waits forever; 0 tries once.

        Returns:
            A lock that is not acquired yet.
        """
        return AsyncLock(self._context, name, to_seconds(ttl), to_seconds(timeout))

    def counter(self, name: str) -> AsyncCounter:
        """Return a distributed counter, whose initial value is 0.

        Args:
            name: Identifies the counter across all clients of the cluster.
        """
        return AsyncCounter(self._context, name)

    def rwlock(
        self, name: str, *, ttl: Duration = DEFAULT_TTL_S, timeout: Duration | None = None
    ) -> AsyncReadWriteLock:
        """Return a distributed read-write lock, which admits either many readers or one writer.

        Args:
            name: Identifies the lock across all clients of the cluster.
            ttl: Seconds until the lock is released if this process stops responding.
            timeout: Seconds to wait for the lock before `NotAcquired` is raised. `None` waits forever; 0 tries once.
        """
        return AsyncReadWriteLock(self._context, name, to_seconds(ttl), to_seconds(timeout))

    def semaphore(
        self, name: str, *, limit: int, ttl: Duration = DEFAULT_TTL_S, timeout: Duration | None = None
    ) -> AsyncSemaphore:
        """Return a distributed semaphore, which admits at most `limit` holders at a time.

        Args:
            name: Identifies the semaphore across all clients of the cluster.
            limit: The number of permits.
            ttl: Seconds until a permit is released if this process stops responding.
            timeout: Seconds to wait for a permit before `NotAcquired` is raised. `None` waits forever; 0 tries once.

        Raises:
            ValueError: `limit` is less than 1.
        """
        return AsyncSemaphore(self._context, name, limit, to_seconds(ttl), to_seconds(timeout))

    def election(
        self, name: str, *, value: Value = None, ttl: Duration = DEFAULT_TTL_S, timeout: Duration | None = None
    ) -> AsyncElection:
        """Return a leader election.

        The client campaigns when it enters the election's `with` block, and resigns when it leaves the block. `leader`
        and `observe` report the leader without campaigning.

        Args:
            name: Identifies the election across all clients of the cluster.
            value: The value that observers see while this client leads, such as its address. Defaults to the client's
                name.
            ttl: Seconds until the leadership ends if this process stops responding.
            timeout: Seconds to campaign before `NotAcquired` is raised. `None` waits forever; 0 tries once.
        """
        return AsyncElection(self._context, name, value, to_seconds(ttl), to_seconds(timeout))

    def cron(
        self,
        name: str,
        expression: str,
        *,
        timezone: str = "UTC",
        attempts: int = 5,
        backoff: Backoff = DEFAULT_CRON_BACKOFF,
        ttl: Duration = DEFAULT_TTL_S,
        timeout: Duration | None = None,
    ) -> AsyncCron:
        """Return a cron schedule that several processes share. Its `with` block waits until this client gets a run.

        Missed runs are coalesced into one run, and runs never overlap.

        Args:
            name: Identifies the schedule across all clients of the cluster.
            expression: Five fields as in `"0 3 * * *"`, six that start with the second, or a nickname like `"@daily"`.
            timezone: An IANA name such as `"Europe/Berlin"`.
            attempts: How often a run is started if it raises an exception or loses its process. 1 means at most once.
            backoff: The delays between attempts. By default, they double from one second. A retry starts at the next
                scheduled time at the latest.
            ttl: Seconds until another process can repeat the run if this one stops responding.
            timeout: Seconds to wait for a run before `NotAcquired` is raised. `None` waits forever; 0 tries once.

        Raises:
            TypeError: `backoff` is not a `quorate.Backoff`.
            ValueError: The expression or the time zone is invalid, or `attempts` is less than 1.
        """
        schedule = CronSchedule(expression, timezone)
        return AsyncCron(self._context, name, schedule, attempts, backoff, to_seconds(ttl), to_seconds(timeout))

    def barrier(self, name: str) -> AsyncBarrier:
        """Return a distributed barrier, which blocks its waiters while it is closed. Any client can open or close it.

        Args:
            name: Identifies the barrier across all clients of the cluster.
        """
        return AsyncBarrier(self._context, name)

    def double_barrier(
        self, name: str, *, count: int, ttl: Duration = DEFAULT_TTL_S, timeout: Duration | None = None
    ) -> AsyncDoubleBarrier:
        """Return a double barrier, whose participants enter a `with` block together and leave it together.

        Args:
            name: Identifies the barrier across all clients of the cluster.
            count: The number of participants in each round.
            ttl: Seconds that the other participants wait for this one if it stops responding.
            timeout: Seconds to wait on entering, and again on leaving, before `NotAcquired` is raised. `None` waits
                forever.

        Raises:
            ValueError: `count` is less than 1.
        """
        return AsyncDoubleBarrier(self._context, name, count, to_seconds(ttl), to_seconds(timeout))

    def register(
        self, service: str, /, *, address: str, ttl: Duration = DEFAULT_TTL_S, **details: Any
    ) -> AsyncRegistration:
        """Return a registration that lists this process as an instance of a service during its `with` block.

        Args:
            service: The name of the service.
            address: The address at which callers can reach this instance.
            ttl: Seconds until the instance is removed if this process stops responding.
            **details: JSON-serializable metadata, which callers see in `Instance.details`.
        """
        return AsyncRegistration(self._context, service, address, details, to_seconds(ttl))

    def service(self, name: str) -> AsyncService:
        """Return a view of a service's registered instances.

        Inside its `with` block, the view caches the instances and keeps them up to date. Outside the block, each call
        reads from the cluster.

        Args:
            name: The service name that the instances passed to `register`.
        """
        return AsyncService(self._context, name)

    def queue(
        self,
        name: str,
        *,
        ttl: Duration = DEFAULT_TTL_S,
        attempts: int | None = DEFAULT_ATTEMPTS,
        backoff: Backoff = DEFAULT_BACKOFF,
    ) -> AsyncQueue:
        """Return a distributed job queue with at-least-once delivery.

        The options matter only to clients that take jobs. After a crash, those of the worker that finds the job apply.

        Args:
            name: Identifies the queue across all clients of the cluster.
            ttl: Seconds until a job is redelivered if its worker stops responding.
            attempts: The number of failed attempts after which a job becomes a dead letter, 5 by default. `None`
                retries without limit.
            backoff: The delays between attempts. By default, they double from one second to one hour, with jitter.

        Raises:
            TypeError: `backoff` is not a `quorate.Backoff`.
            ValueError: `attempts` is less than 1.
        """
        return AsyncQueue(self._context, name, to_seconds(ttl), RetryPolicy(attempts, backoff))

    def limiter(self, name: str, *, limit: int, per: Duration) -> AsyncLimiter:
        """Return a sliding-window rate limiter that is shared by all clients.

        Args:
            name: Identifies the limited resource, for example `"login:ann"`.
            limit: The maximum number of hits in any window.
            per: The length of the window in seconds.

        Raises:
            ValueError: `limit` is less than 1, or `per` is not a positive, finite number.
        """
        return AsyncLimiter(self._context, name, limit, to_seconds(per))

    def config(
        self,
        name: str,
        *,
        default: Mapping[str, Any] | None = None,
        validate: Callable[[Mapping[str, Any]], object] | None = None,
        tolerate_outage: bool = False,
    ) -> AsyncConfig:
        """Return a live configuration: a read-only mapping that follows the settings stored in the cluster.

        With `AsyncClient`, await the result before reading it.

        Args:
            name: Identifies the configuration across all clients of the cluster.
            default: Values for the settings that the cluster does not have.
            validate: Called with all settings before a change takes effect. It rejects the change by raising an
                exception. If it rejects the settings on first use, reads raise `ValueError` until they are repaired.
            tolerate_outage: Whether to use `default` until the cluster responds, if it is unavailable on first use.
                Otherwise, the first use raises `Unavailable`.

        Raises:
            TypeError: `validate` is a coroutine function.
        """
        return AsyncConfig(self._context, name, default, validate, tolerate_outage)
