"""What tests of recipes share."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

from quorate.client.etcd.client import EtcdClient
from quorate.wire.etcd.messages import LeaseLeasesRequest, LeaseRevokeRequest

LIMIT_S = 20


async def end_all_sessions(address: str) -> None:
    """As if the servers had heard none of their clients for too long."""
    async with EtcdClient([address], Random()) as etcd:
        for lease in (await etcd.lease_leases(LeaseLeasesRequest())).leases:
            await etcd.lease_revoke(LeaseRevokeRequest(ID=lease.ID))


async def end_session(address: str, lease: int) -> None:
    async with EtcdClient([address], Random()) as etcd:
        await etcd.lease_revoke(LeaseRevokeRequest(ID=lease))


def end_sessions(address: str) -> None:
    """`end_all_sessions` for tests without a loop."""
    asyncio.run(end_all_sessions(address))


@contextmanager
def in_threads(*works: Callable[[], object]) -> Iterator[None]:
    """Run them beside the block, and have them end with it: an error of theirs fails the test."""
    errors: list[BaseException] = []

    def run(work: Callable[[], object]) -> None:
        try:
            work()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=[work], daemon=True) for work in works]
    for thread in threads:
        thread.start()
    yield
    for thread in threads:
        thread.join(LIMIT_S)
    if errors:
        raise errors[0]
    assert not any(thread.is_alive() for thread in threads), "a thread did not end"
