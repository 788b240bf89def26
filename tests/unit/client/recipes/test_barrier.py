"""Barriers, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

import quorate
from quorate.wire.etcd.messages import WatchCreateRequest
from tests.support.client.recipe_helpers import LIMIT_S, in_threads


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_it_holds_everybody_up_while_it_is_closed(client: quorate.Client, address: str) -> None:
    go = client.barrier("go")
    assert go.wait(timeout=0)
    with quorate.Client(address) as other:
        other.barrier("go").close()
        other.barrier("go").close()
    # It stays closed without the client that closed it.
    with pytest.raises(quorate.NotAcquired, match="barrier 'go' was still closed after 0 s"):
        go.wait(timeout=0)
    with pytest.raises(TimeoutError, match=r"after 0\.1 s"):
        go.wait(timeout=0.1)
    through: list[int] = []

    def pass_it() -> None:
        client.barrier("go").wait(timeout=LIMIT_S)
        through.append(1)

    with in_threads(*[pass_it] * 3):
        assert not through
        go.open()
        go.open()
    assert len(through) == 3
    client.barrier("go away").close()
    go.wait(timeout=0)


async def open_it_for_a_moment(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with quorate.AsyncClient(address) as client, quorate.AsyncClient(address) as other:
        gate = client.barrier("moment")
        await gate.close()
        etcd, watching = client._core.etcd, list[WatchCreateRequest]()
        watch = etcd.watch
        monkeypatch.setattr(etcd, "watch", lambda request: watching.append(request) or watch(request))  # type: ignore[func-returns-value]
        waiters = [asyncio.ensure_future(client.barrier("moment").wait()) for _ in range(3)]
        while len(watching) < len(waiters):
            await client.get("something")
        other_gate = other.barrier("moment")
        await other_gate.open()
        await other_gate.close()
        async with asyncio.timeout(LIMIT_S):
            await asyncio.gather(*waiters)
        with pytest.raises(quorate.NotAcquired):
            await gate.wait(0)


def test_a_moment_is_enough_for_all_who_wait(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    asyncio.run(open_it_for_a_moment(address, monkeypatch))
