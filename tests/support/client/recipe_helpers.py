"""Shared helpers for the recipe tests."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

from quorate.client.etcd.client import EtcdClient
from quorate.net.wire.etcd.etcd_pb2 import LeaseLeasesRequest, LeaseRevokeRequest
from tests.support.deadlines import scaled

TIMEOUT_S = scaled(20)


async def revoke_all_sessions(address: str) -> None:
    """Revoke every lease, as if all sessions had expired."""
    async with EtcdClient([address], Random()) as etcd:
        for lease in (await etcd.lease_leases(LeaseLeasesRequest())).leases:
            await etcd.lease_revoke(LeaseRevokeRequest(ID=lease.ID))


async def revoke_session(address: str, lease: int) -> None:
    async with EtcdClient([address], Random()) as etcd:
        await etcd.lease_revoke(LeaseRevokeRequest(ID=lease))


def revoke_all_sessions_sync(address: str) -> None:
    """Blocking version of `revoke_all_sessions`, for tests without an event loop."""
    asyncio.run(revoke_all_sessions(address))


@contextmanager
def in_threads(*functions: Callable[[], object]) -> Iterator[None]:
    """Run each function in a thread during the block, then join the threads and re-raise the first error."""
    errors: list[BaseException] = []

    def run(function: Callable[[], object]) -> None:
        try:
            function()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=[function], daemon=True) for function in functions]
    for thread in threads:
        thread.start()
    yield
    for thread in threads:
        thread.join(TIMEOUT_S)
    if errors:
        raise errors[0]
    assert not any(thread.is_alive() for thread in threads), "a thread did not finish"
