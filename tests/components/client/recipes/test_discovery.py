"""Tests for the service discovery recipe, against Quorate and etcd."""

from __future__ import annotations

import asyncio
import queue
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from google.protobuf.message import Message

import quorate
from quorate.client.etcd.errors import NotExecuted
from quorate.client.recipes.discovery import Instance
from quorate.client.recipes.wait_queue import Claim
from quorate.client.shared.exactly_once import SessionEnded
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.etcd_pb2 import TxnRequest, TxnResponse
from tests.support.client.recipe_helpers import TIMEOUT_S, in_threads, revoke_all_sessions, revoke_all_sessions_sync
from tests.support.e2e.cluster import eventually
from tests.support.earlier_client import EarlierClient


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


@pytest.mark.parametrize("was_sent", [False, True])
def test_update_is_refused_only_if_no_attempt_was_sent(
    client: quorate.Client, monkeypatch: pytest.MonkeyPatch, was_sent: bool
) -> None:
    ended = SessionEnded("the session has ended")
    ended.__cause__ = quorate.OutcomeUnknown("no response") if was_sent else None
    errors = [quorate.Refused("the disk is full"), ended]

    async def fail(*arguments: object) -> None:
        raise errors.pop()

    with client.register("updated", address="10.0.0.7:8000", zone="a") as registration:
        with monkeypatch.context() as patch, pytest.raises(quorate.OutcomeUnknown if was_sent else quorate.Refused):
            patch.setattr(Claim, "enqueue", fail)
            registration.update(zone="b")
        registration.update(state="draining")
        assert client.service("updated").pick().details["zone"] == ("b" if was_sent else "a")


def test_instance_is_registered_during_its_block(client: quorate.Client) -> None:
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


def test_open_service_view_tracks_changes(client: quorate.Client, address: str) -> None:
    updates: queue.Queue[list[Instance]] = queue.Queue()
    with client.service("live") as view, quorate.Client(address) as other:
        view.on_change(updates.put)
        assert view.instances() == []
        with other.register("live", address="one") as first, other.register("live", address="two") as second:
            assert [len(updates.get(timeout=TIMEOUT_S)) for _ in range(2)] == [1, 2]
            assert {instance.id for instance in view.instances()} == {first.id, second.id}
            assert {view.pick().address for _ in range(100)} == {"one", "two"}
        assert [len(updates.get(timeout=TIMEOUT_S)) for _ in range(2)] == [1, 0]
        assert view.instances() == []


def test_changes_are_yielded_in_order(client: quorate.Client) -> None:
    changes = client.service("changing").changes()
    assert next(changes) == []
    with client.register("changing", address="one"):
        assert [instance.address for instance in next(changes)] == ["one"]
    assert next(changes) == []


def test_pick_waits_for_instance(client: quorate.Client) -> None:
    with pytest.raises(TimeoutError):
        client.service("awaited").pick(timeout=0.1)
    addresses: list[str] = []
    with in_threads(lambda: addresses.append(client.service("awaited").pick(timeout=TIMEOUT_S).address)):
        registration = client.register("awaited", address="one")
        registration.open()
    registration.close()
    registration.close()
    assert addresses == ["one"]


def test_instance_registers_again_after_session_loss(client: quorate.Client, address: str) -> None:
    with client.register("lasting", address="one", weight=3) as registration:
        registration.update(weight=4)
        changes = client.service("lasting").changes()
        before = next(changes)
        for _ in range(2):
            revoke_all_sessions_sync(address)
            assert next(changes) == []
            assert next(changes) == before == [Instance(registration.id, "one", {"weight": 4})]
        # A deleted entry is also registered again.
        assert client.delete_prefix("quorate/services/lasting/") == 1
        assert [next(changes), next(changes)] == [[], before]
    assert next(changes) == []


def test_foreign_entries_are_parsed_or_skipped(client: quorate.Client) -> None:
    client.put("quorate/services/foreign/one", {"address": "here", "version": 2})
    for number, value in enumerate((b"\xff", "[]", "{}", "null", {"host": "there"})):
        client.put(f"quorate/services/foreign/{number}", value)
    assert client.service("foreign").instances() == [Instance("one", "here", {"version": 2})]


async def use_async_api(address: str) -> None:
    async with quorate.AsyncClient(address) as client, client.service("async") as view:
        async with client.register("async", address="one", ttl=2) as registration:
            assert [instance.id for instance in await client.service("async").instances()] == [registration.id]
            async with asyncio.timeout(TIMEOUT_S):
                assert (await view.pick(timeout=TIMEOUT_S)).address == "one"
                changes = view.changes()
                assert len(await anext(changes)) == 1
                client._context.etcd.drop_connection()
                await revoke_all_sessions(address)
                assert [len(await anext(changes)) for _ in range(2)] == [0, 1]
        async with asyncio.timeout(TIMEOUT_S):
            assert await anext(changes) == []
            while await view.instances():
                await client.get("something")


def test_async_registration_and_discovery(address: str) -> None:
    asyncio.run(use_async_api(address))


async def cancel_registration(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("a session").add()
        written = asyncio.Event()
        txn = client._context.etcd.txn

        async def drop_response(request: TxnRequest) -> TxnResponse:
            await txn(request)
            written.set()
            return await asyncio.Future()

        client._context.etcd.txn = drop_response  # type: ignore[method-assign]
        open_task = asyncio.ensure_future(client.register("given up", address="nowhere").open())
        await written.wait()
        client._context.etcd.txn = txn  # type: ignore[method-assign]
        service = client.service("given up")
        assert await service.instances()
        open_task.cancel()
        while await service.instances():
            pass
        assert open_task.cancelled()


def test_cancelled_registration_is_removed(quorate_server: quorate.Server) -> None:
    asyncio.run(asyncio.wait_for(cancel_registration(quorate_server.address), TIMEOUT_S))


async def register_without_permission(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.counter("a session").add()
        etcd, requests = client._context.etcd, list[Message]()

        async def reject(request: Message) -> Any:
            requests.append(request)
            raise NotExecuted("permission denied", EtcdError.PERMISSION_DENIED)

        etcd.txn = etcd.delete_range = reject  # type: ignore[method-assign]
        with pytest.raises(quorate.Refused, match="permission denied"):
            await client.register("forbidden", address="nowhere").open()
        await asyncio.sleep(0)
        assert len(requests) == 1, "a rejected registration needs no cleanup"


def test_rejected_registration_sends_no_cleanup_request(quorate_server: quorate.Server) -> None:
    asyncio.run(register_without_permission(quorate_server.address))


def test_odd_values_neither_are_listed_nor_stop_an_open_view(address: str) -> None:
    odd_values = [b"[" * 100_000, b'{"address": null}', b'{"address": "a", "load": NaN}', b'["address"]', b"\xff", b""]
    with quorate.Client(address) as client, client.service("odd") as view:
        for number, value in enumerate(odd_values):
            client.put(f"quorate/services/odd/{number}", value)
        with client.register("odd", address="good"):
            eventually(lambda: [each.address for each in view.instances()] == ["good"], "the instance")


def test_callers_cannot_change_the_cached_or_registered_details(address: str) -> None:
    tags = ["a"]
    with quorate.Client(address) as client, client.register("copies", address="x", tags=tags) as registration:
        tags.append("owner")
        with pytest.raises(TypeError):
            registration.update(load=1j)
        with client.service("copies") as view:
            view.on_change(list.clear)
            registration.update(ready=1)
            registration.update(ready=True)
            eventually(lambda: any(each.details.get("ready") is True for each in view.instances()), "the update")
            view.pick().details["tags"].append("picked")
            view.instances()[0].details["tags"].append("listed")
            assert view.pick().details == {"tags": ["a"], "ready": True}


@pytest.mark.integration
def test_instances_are_shared_with_the_earlier_client(
    address: str, earlier_client: Callable[[str], EarlierClient]
) -> None:
    old = earlier_client(address)
    old.run("registration = client.register('both', address='old', zone='a'); registration.open()")
    with quorate.Client(address) as client, client.register("both", address="new", zone="b"):
        expected = {"old": {"zone": "a"}, "new": {"zone": "b"}}
        assert {each.address: each.details for each in client.service("both").instances()} == expected
        assert old.run("{each.address: each.details for each in client.service('both').instances()}") == expected


def test_instances_with_the_same_address_have_different_ids(address: str) -> None:
    with quorate.Client(address) as client:
        assert len({client.register("many", address="10.0.0.7:80").id for _ in range(1000)}) == 1000
