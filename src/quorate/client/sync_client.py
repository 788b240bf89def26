"""`quorate.Client`, the blocking client for keys, watches and coordination recipes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self, Unpack

from quorate.client.async_client import AsyncClient
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import SyncWrapper, blocking, blocking_page_iterator, wrapping
from quorate.client.jobs.queue import Queue
from quorate.client.kv.lease import Lease
from quorate.client.kv.transaction import KVTransaction
from quorate.client.kv.watch import Watch
from quorate.client.recipes.barrier import Barrier
from quorate.client.recipes.config import Config
from quorate.client.recipes.counter import Counter
from quorate.client.recipes.cron import Cron
from quorate.client.recipes.discovery import Registration, Service
from quorate.client.recipes.double_barrier import DoubleBarrier
from quorate.client.recipes.election import Election
from quorate.client.recipes.lock import Lock
from quorate.client.recipes.rate_limiter import Limiter
from quorate.client.recipes.rwlock import ReadWriteLock
from quorate.client.recipes.semaphore import Semaphore
from quorate.client.shared.config import (
    ClientOptions,
    ClientSettings,
    make_settings,
    restore_attributes,
    subclass_attributes,
)


class Client(SyncWrapper[AsyncClient]):
    """A blocking client for a Quorate or etcd cluster, with key-value operations and coordination recipes.

    It has the same operations as `AsyncClient` and runs them in a background thread. It connects on first use and fails
    over between servers automatically. Any request can raise `Refused` if it had no effect, or `OutcomeUnknown` if it
    may have had one.

    The client is thread-safe. After a fork, the client and its recipes open their own connections in the child process.
    Locks and leases that the parent holds stay with the parent. The same holds for a pickled copy, which can be passed
    to a spawned process. The pickle contains the password, the paths of the TLS files and a subclass's attributes.

    Example:
        ```python
        with quorate.Client("127.0.0.1:2379") as client:
            client.put("greeting", "hello")
            with client.lock("printer") as lock:
                print_page(token=lock.token)
        ```
    """

    def __init__(self, address: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        """Create a client without connecting yet.

        Args:
            address: A `"host:port"` or a URL, or several of them in a list or a comma-separated string. Defaults to the
                environment variable `QUORATE_URL`, and then to the local cluster that `quorate up` starts. If it is
                omitted, `QUORATE_CA`, `QUORATE_CERT` and `QUORATE_KEY` can name the TLS files.
            **options: TLS, authentication and timeout settings. See `ClientOptions`.

        Raises:
            ValueError: The address or the timeout is invalid.
            TypeError: An option is unknown.
            OSError: A certificate file cannot be read.
        """
        self._settings = make_settings(address, options)
        super().__init__(*self._recreate())

    def __getstate__(self) -> tuple[ClientSettings, dict[str, Any]]:
        return self._settings.for_current_test(), subclass_attributes(
            self, {"_settings", *self._wrapper_attribute_names()}
        )

    def __setstate__(self, state: tuple[ClientSettings, dict[str, Any]]) -> None:
        self._settings = state[0]
        restore_attributes(self, state[1])
        super().__init__(*self._recreate())

    def _recreate(self) -> tuple[AsyncClient, Portal]:
        settings = self._settings.for_current_test()
        client, portal = AsyncClient._with_settings(settings), Portal()
        portal.redirection = settings.redirection
        self._close_with_owner(portal, client.close)  # This releases the locks even if the program never closes it.
        return client, portal

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Release all locks, revoke all leases and close the connection.

        Later calls, from any thread, raise `ClientClosed`. A write that another thread has in flight may raise
        `OutcomeUnknown` instead. Closing a closed client does nothing.
        """
        portal = self._current_portal
        portal.close(self._wrapped.close)

    get = blocking(AsyncClient.get)
    put = blocking(AsyncClient.put, is_write=True)
    create = blocking(AsyncClient.create, is_write=True)
    replace = blocking(AsyncClient.replace, is_write=True)
    delete = blocking(AsyncClient.delete, is_write=True)
    delete_prefix = blocking(AsyncClient.delete_prefix, is_write=True)
    scan = blocking_page_iterator(AsyncClient.scan_pages)
    watch = wrapping(Watch, AsyncClient.watch)
    transaction = wrapping(KVTransaction, AsyncClient.transaction)
    lease = wrapping(Lease, AsyncClient.lease)

    lock = wrapping(Lock, AsyncClient.lock)
    config = wrapping(Config, AsyncClient.config)
    counter = wrapping(Counter, AsyncClient.counter)
    queue = wrapping(Queue, AsyncClient.queue)
    limiter = wrapping(Limiter, AsyncClient.limiter)
    rwlock = wrapping(ReadWriteLock, AsyncClient.rwlock)
    semaphore = wrapping(Semaphore, AsyncClient.semaphore)
    election = wrapping(Election, AsyncClient.election)
    cron = wrapping(Cron, AsyncClient.cron)
    barrier = wrapping(Barrier, AsyncClient.barrier)
    double_barrier = wrapping(DoubleBarrier, AsyncClient.double_barrier)
    register = wrapping(Registration, AsyncClient.register)
    service = wrapping(Service, AsyncClient.service)
