"""`quorate.Client`: keys and recipes for programs without an event loop."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from typing import Self, Unpack

from quorate.client.async_client import AsyncClient
from quorate.client.concurrency.portal import Portal
from quorate.client.concurrency.sync_wrapper import Face, iterates, makes, waits
from quorate.client.kv.lease import Lease
from quorate.client.kv.transaction import KVTransaction
from quorate.client.kv.watch import Watch
from quorate.client.recipes.barrier import Barrier
from quorate.client.recipes.config import Config
from quorate.client.recipes.counter import Counter
from quorate.client.recipes.discovery import Registration, Service
from quorate.client.recipes.double_barrier import DoubleBarrier
from quorate.client.recipes.election import Election
from quorate.client.recipes.lock import Lock
from quorate.client.recipes.queue import Queue
from quorate.client.recipes.rate_limiter import Limiter
from quorate.client.recipes.rwlock import ReadWriteLock
from quorate.client.recipes.semaphore import Semaphore
from quorate.client.shared.config import ClientOptions, make_settings


class Client(Face[AsyncClient]):
    """`AsyncClient`, each call of which waits for its end.

        with quorate.Client("127.0.0.1:2379") as client:
            with client.lock("printer") as lock:
                print_page(token=lock.token)

    Any thread may call.  After a fork, the client and its recipes make connections of their own in the child; what the
    parent holds stays the parent's.
    """

    def __init__(self, address: str | Sequence[str] | None = None, **options: Unpack[ClientOptions]) -> None:
        """As `AsyncClient`."""
        self._settings = make_settings(address, options)
        super().__init__(*self._made_anew())

    def _made_anew(self) -> tuple[AsyncClient, Portal]:
        client, portal = AsyncClient.with_settings(self._settings), Portal()
        # A program that never closes its client still gives its locks back when it ends.
        weakref.finalize(self, portal.close, client.close)
        return client, portal

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Locks are released and leases end.  Calls of other threads raise ClientClosed.  No effect the second time."""
        portal = self.portal
        portal.close(self._core.close)

    get = waits(AsyncClient.get)
    put = waits(AsyncClient.put)
    create = waits(AsyncClient.create)
    replace = waits(AsyncClient.replace)
    delete = waits(AsyncClient.delete)
    delete_prefix = waits(AsyncClient.delete_prefix)
    scan = iterates(AsyncClient.scan_pages)
    watch = makes(Watch, AsyncClient.watch)
    transaction = makes(KVTransaction, AsyncClient.transaction)
    lease = makes(Lease, AsyncClient.lease)

    lock = makes(Lock, AsyncClient.lock)
    config = makes(Config, AsyncClient.config)
    counter = makes(Counter, AsyncClient.counter)
    queue = makes(Queue, AsyncClient.queue)
    limiter = makes(Limiter, AsyncClient.limiter)
    rwlock = makes(ReadWriteLock, AsyncClient.rwlock)
    semaphore = makes(Semaphore, AsyncClient.semaphore)
    election = makes(Election, AsyncClient.election)
    barrier = makes(Barrier, AsyncClient.barrier)
    double_barrier = makes(DoubleBarrier, AsyncClient.double_barrier)
    register = makes(Registration, AsyncClient.register)
    service = makes(Service, AsyncClient.service)
