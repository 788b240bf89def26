"""Tests for the barrier recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import quorate
from quorate.net.wire.etcd.etcd_pb2 import WatchCreateRequest
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_closed_barrier_blocks_all_waiters(client: quorate.Client, address: str) -> None:
    barrier = client.barrier("go")
    assert barrier.wait(timeout=0)
    with quorate.Client(address) as other:
        other.barrier("go").close()
        other.barrier("go").close()
    # The barrier stays closed after the client that closed it disconnects.
    with pytest.raises(quorate.NotAcquired, match="barrier 'go' was still closed after 0 s"):
        barrier.wait(timeout=0)
    with pytest.raises(TimeoutError, match=r"after 0\.1 s"):
        barrier.wait(timeout=0.1)
    passed: list[int] = []

    def wait_at_barrier() -> None:
        client.barrier("go").wait(timeout=TIMEOUT_S)
        passed.append(1)

    with in_threads(*[wait_at_barrier] * 3):
        assert not passed
        barrier.open()
        barrier.open()
    assert len(passed) == 3
    client.barrier("go away").close()
    barrier.wait(timeout=0)


async def open_briefly(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with quorate.AsyncClient(address) as client, quorate.AsyncClient(address) as other:
        gate = client.barrier("moment")
        await gate.close()
        etcd, watch_requests = client._context.etcd, list[WatchCreateRequest]()
        watch = etcd.watch
        monkeypatch.setattr(etcd, "watch", lambda request: watch_requests.append(request) or watch(request))  # type: ignore[func-returns-value]
        waiters = [asyncio.ensure_future(client.barrier("moment").wait()) for _ in range(3)]
        while len(watch_requests) < len(waiters):
            await client.get("something")
        other_gate = other.barrier("moment")
        await other_gate.open()
        await other_gate.close()
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*waiters)
        with pytest.raises(quorate.NotAcquired):
            await gate.wait(0)


def test_briefly_opened_barrier_releases_all_waiters(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.run(open_briefly(address, monkeypatch))
