"""The service registry, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Iterator
from typing import Any

import pytest

import quorate
from quorate.client.etcd.errors import NotDone
from quorate.client.recipes.discovery import Instance
from quorate.wire.etcd.errors import EtcdError
from quorate.wire.etcd.messages import TxnRequest, TxnResponse
from quorate.wire.etcd.protobuf import Message
from tests.support.client.recipe_helpers import LIMIT_S, end_all_sessions, end_sessions, in_threads


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_an_instance_is_there_while_its_block_runs(client: quorate.Client) -> None:
    api = client.service("api")
    assert api.instances() == []
    with client.register("api", address="10.0.0.7:8000", zone="a", service=["any", "name"]) as registration:
        instance = Instance(registration.id, "10.0.0.7:8000", {"zone": "a", "service": ["any", "name"]})
        assert api.instances() == [instance] and api.pick() == instance
        assert client.service("api2").instances() == []
        registration.update(zone="b")
        assert api.instances()[0].details["zone"] == "b"
    assert api.instances() == []
    with pytest.raises(quorate.NotAcquired, match="service 'api' has no instance"):
        api.pick()


def test_a_view_is_live(client: quorate.Client, address: str) -> None:
    told: queue.Queue[list[Instance]] = queue.Queue()
    with client.service("live") as view, quorate.Client(address) as other:
        view.on_change(told.put)
        assert view.instances() == []
        with other.register("live", address="one") as one, other.register("live", address="two") as two:
            assert [len(told.get(timeout=LIMIT_S)) for _ in range(2)] == [1, 2]
            assert {instance.id for instance in view.instances()} == {one.id, two.id}
            assert {view.pick().address for _ in range(100)} == {"one", "two"}
        assert [len(told.get(timeout=LIMIT_S)) for _ in range(2)] == [1, 0]
        assert view.instances() == []


def test_changes_are_told_one_after_the_other(client: quorate.Client) -> None:
    changes = client.service("changing").changes()
    assert next(changes) == []
    with client.register("changing", address="one"):
        assert [instance.address for instance in next(changes)] == ["one"]
    assert next(changes) == []


def test_one_can_wait_for_an_instance(client: quorate.Client) -> None:
    with pytest.raises(TimeoutError):
        client.service("awaited").pick(timeout=0.1)
    addresses: list[str] = []
    with in_threads(lambda: addresses.append(client.service("awaited").pick(timeout=LIMIT_S).address)):
        registration = client.register("awaited", address="one")
        registration.open()
    registration.close()
    registration.close()
    assert addresses == ["one"]


def test_a_lost_session_is_made_up_for(client: quorate.Client, address: str) -> None:
    with client.register("lasting", address="one", weight=3) as registration:
        registration.update(weight=4)
        changes = client.service("lasting").changes()
        before = next(changes)
        for _ in range(2):
            end_sessions(address)
            assert next(changes) == []
            assert next(changes) == before == [Instance(registration.id, "one", {"weight": 4})]
        # Also an entry that somebody has deleted.
        assert client.delete_prefix("quorate/services/lasting/") == 1
        assert [next(changes), next(changes)] == [[], before]
    assert next(changes) == []


def test_entries_of_others_are_read_or_passed_over(client: quorate.Client) -> None:
    client.put("quorate/services/foreign/one", {"address": "here", "version": 2})
    for number, value in enumerate((b"\xff", "[]", "{}", "null", {"host": "there"})):
        client.put(f"quorate/services/foreign/{number}", value)
    assert client.service("foreign").instances() == [Instance("one", "here", {"version": 2})]


async def use_it(address: str) -> None:
    async with quorate.AsyncClient(address) as client, client.service("async") as view:
        async with client.register("async", address="one", ttl=2) as registration:
            assert [instance.id for instance in await client.service("async").instances()] == [registration.id]
            async with asyncio.timeout(LIMIT_S):
                assert (await view.pick(timeout=LIMIT_S)).address == "one"
                changes = view.changes()
                assert len(await anext(changes)) == 1
                client._core.etcd.drop_connection()
                await end_all_sessions(address)
                assert [len(await anext(changes)) for _ in range(2)] == [0, 1]
        async with asyncio.timeout(LIMIT_S):
            assert await anext(changes) == []
            while await view.instances():
                await client.get("something")


def test_the_same_for_asynchronous_programs(address: str) -> None:
    asyncio.run(use_it(address))


async def give_up_registering(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("a session").add()
        written = asyncio.Event()
        txn = client._core.etcd.txn

        async def lose_the_answer(request: TxnRequest) -> TxnResponse:
            await txn(request)
            written.set()
            return await asyncio.Future()

        client._core.etcd.txn = lose_the_answer  # type: ignore[method-assign]
        opening = asyncio.ensure_future(client.register("given up", address="nowhere").open())
        await written.wait()
        client._core.etcd.txn = txn  # type: ignore[method-assign]
        service = client.service("given up")
        assert await service.instances()
        opening.cancel()
        while await service.instances():
            pass
        assert opening.cancelled()


def test_who_gives_up_registering_is_not_in_the_registry(quorate_server: quorate.Server) -> None:
    asyncio.run(asyncio.wait_for(give_up_registering(quorate_server.address), LIMIT_S))


async def register_without_a_right(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("a session").add()
        etcd, asked = client._core.etcd, list[Message]()

        async def refuse(request: Message) -> Any:
            asked.append(request)
            raise NotDone("permission denied", EtcdError.PERMISSION_DENIED)

        etcd.txn = etcd.delete_range = refuse  # type: ignore[method-assign]
        with pytest.raises(quorate.Refused, match="permission denied"):
            await client.register("forbidden", address="nowhere").open()
        await asyncio.sleep(0)
        assert len(asked) == 1, "there is nothing to take back"


def test_a_registration_that_was_refused_is_not_taken_back(quorate_server: quorate.Server) -> None:
    asyncio.run(register_without_a_right(quorate_server.address))
