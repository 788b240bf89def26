"""Tests for the keys, watches, leases and transactions of `quorate.Client`, against Quorate and etcd."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any, cast

import pytest

import quorate


@pytest.fixture
def client(address: str) -> Iterator[quorate.Client]:
    with quorate.Client(address, name="tester") as client:
        yield client


def test_values_are_bytes_text_or_json(client: quorate.Client) -> None:
    client.put("value", b"\x00\xff")
    assert (entry := client.get("value")) and entry.value == b"\x00\xff"
    client.put("value", "grüß 你好")
    assert (entry := client.get("value")) and entry.text == "grüß 你好"
    client.put("value", {"n": [1, 2.5, None]})
    assert (entry := client.get("value")) and entry.json() == {"n": [1, 2.5, None]}
    with pytest.raises(TypeError):
        client.put("value", object())
    for write in (
        lambda: client.put("value", {"rate": float("nan")}),
        lambda: client.config("shop").update(rate=float("nan")),
    ):
        with pytest.raises(ValueError, match="not JSON compliant"):
            write()
    with pytest.raises(ValueError, match="a key must not be empty"):
        client.put("", 1)


def test_get_returns_none_for_missing_key(client: quorate.Client) -> None:
    assert client.get("nothing") is None
    assert client.delete("nothing") is False


def test_invalid_key_type_is_rejected(client: quorate.Client) -> None:
    for invalid_key in (3, None, ("a", 1)):
        with pytest.raises(TypeError, match="a key must be str or bytes, not "):
            client.put(cast(Any, invalid_key), "")
    with pytest.raises(TypeError, match=r"takes an entry returned by get\(\), not None; use create\(\) to write"):
        client.replace(cast(Any, client.get("missing")), 1)


def test_compare_and_swap(client: quorate.Client) -> None:
    client.delete("swap")
    created = client.create("swap", 1)
    with pytest.raises(quorate.Conflict, match="already exists"):
        client.create("swap", 2)
    entry = client.get("swap")
    assert entry is not None and entry.revision == created
    assert client.replace(entry, 2) > created
    with pytest.raises(quorate.Conflict, match="has changed"):
        client.replace(entry, 3)
    with pytest.raises(quorate.Conflict):
        client.delete(entry)
    entry = client.get("swap")
    assert entry is not None and entry.json() == 2
    assert client.delete(entry) and client.get("swap") is None


def test_scan_reads_one_revision_in_pages(client: quorate.Client) -> None:
    for start in range(0, 2500, 100):
        with client.transaction() as txn:
            for number in range(start, start + 100):
                txn.put(f"many/{number:04}", number)
    entries = client.scan("many/")
    first = next(entries)
    client.delete("many/2000")
    assert [first.json(), *(entry.json() for entry in entries)] == list(range(2500))
    assert client.delete_prefix("many/") == 2499
    assert list(client.scan("many/")) == []


def test_transaction_can_require_lock(client: quorate.Client, address: str) -> None:
    lock = client.lock("keys")
    with client.transaction() as txn, pytest.raises(RuntimeError, match="not acquired"):
        txn.require(lock)
    lock.acquire()
    with client.transaction() as txn:
        txn.require(lock)
        txn.put("under the lock", 1)
    # Another client deletes the lock key. The server rejects the write even if this client has not noticed yet.
    (claim,) = client.scan("quorate/locks/keys/")
    with quorate.Client(address) as other, pytest.raises(quorate.LockLost, match="lock 'keys'"):
        other.delete(claim.key)
        with client.transaction() as txn:
            txn.require(lock)
            txn.put("under the lock", 2)
    entry = client.get("under the lock")
    assert entry is not None and entry.text == "1"


@pytest.mark.parametrize("order", ["get stale", "stale get", "get missing", "missing get", "current stale"])
def test_every_requirement_on_a_key_is_checked(client: quorate.Client, order: str) -> None:
    client.put("page", "first")
    stale = client.get("page")
    client.put("page", "second")
    current = client.get("page")
    assert stale is not None and current is not None
    with pytest.raises(quorate.Conflict, match="'page'"), client.transaction() as txn:
        for step in order.split():
            if step == "get":
                txn.get("page")
            elif step == "missing":
                txn.require_missing("page")
            else:
                txn.require(stale if step == "stale" else current)
        txn.put("page", "overwritten")
    with client.transaction() as txn:
        assert txn.get("page") == current
        txn.require(current)
        txn.put("page", "third")


def test_transaction_is_atomic(client: quorate.Client) -> None:
    client.put("a", 5)
    client.delete("b")
    with client.transaction() as txn:
        a = txn.get("a")
        assert a is not None and txn.get("b") is None
        txn.put("a", a.json() - 1)
        txn.put("b", 1)
    assert txn.revision
    assert [(entry := client.get(key)) and entry.json() for key in "ab"] == [4, 1]
    with pytest.raises(quorate.Conflict, match="'a' changed"), client.transaction() as txn:
        txn.get("a")
        client.put("a", 0)
        txn.put("b", 2)
    with pytest.raises(ZeroDivisionError), client.transaction() as txn:
        txn.put("b", 1 // 0)
    assert (b := client.get("b")) and b.json() == 1


def test_transaction_reads_its_own_writes(client: quorate.Client) -> None:
    client.put("own/stock", 10)
    client.put("own/old", 1)
    with client.transaction() as txn:
        for count in 3, 2:
            stock = txn.get("own/stock")
            assert stock is not None
            txn.require(stock)
            txn.put(b"own/stock", stock.json() - count)
        txn.delete("own/old")
        assert txn.get("own/old") is None and txn.get("own/new") is None
        txn.put("own/new", "created")
        assert (new := txn.get("own/new")) and (new.key, new.text) == ("own/new", "created")
    assert {entry.key: entry.text for entry in client.scan("own/")} == {"own/new": "created", "own/stock": "5"}


def test_read_before_own_write_remains_a_condition(client: quorate.Client) -> None:
    with pytest.raises(quorate.Conflict, match="'contested'"), client.transaction() as txn:
        txn.get("contested")
        txn.put("contested", "mine")
        client.put("contested", "theirs")
        assert (entry := txn.get("contested")) and entry.text == "mine"


def test_buffered_write_is_no_condition_outside_its_transaction(client: quorate.Client) -> None:
    txn = client.transaction()
    txn.put("never committed", 1)
    entry = txn.get("never committed")
    assert entry is not None and entry.revision == 0
    for use in (lambda entry: client.replace(entry, 2), client.delete, client.transaction().require):
        with pytest.raises(ValueError, match="buffered write"):
            use(entry)
    assert client.get("never committed") is None


def test_concurrent_steps_of_a_transaction_see_each_other(address: str) -> None:
    async def take(txn: quorate.AsyncKVTransaction, count: int) -> None:
        stock = await txn.get("gathered")
        assert stock is not None
        txn.put("gathered", stock.json() - count)

    async def main() -> None:
        async with quorate.AsyncClient(address) as client:
            await client.put("gathered", 10)
            async with client.transaction() as txn:
                await asyncio.gather(take(txn, 3), take(txn, 2))
                await txn.commit()
            assert (stock := await client.get("gathered")) and stock.json() == 5

    asyncio.run(main())


def test_explicit_commit_is_not_repeated(client: quorate.Client) -> None:
    with client.transaction() as txn:
        txn.get("early/read")
        txn.put("early/read", 1)
        txn.put("early/blind", 1)
        txn.commit()
        client.put("early/blind", 2)
        txn.put("early/later", 3)
        txn.commit()
        client.put("early/read", 4)
    assert [entry.json() for entry in client.scan("early/")] == [2, 3, 4]
    txn.put("early/later", 5)
    with pytest.raises(quorate.Conflict, match="'early/read'"):
        txn.commit()


def test_watch_reports_every_change(client: quorate.Client) -> None:
    with client.watch("watched/", prefix=True) as watch:
        client.put("watched/1", "x")
        client.put("other", "x")
        client.delete("watched/1")
        written, deleted = next(watch), next(watch)
    assert written.entry is not None and (written.key, written.entry.text) == ("watched/1", "x")
    assert (deleted.key, deleted.entry) == ("watched/1", None)
    assert list(watch) == []


def test_watch_and_get_raise_compacted(client: quorate.Client, address: str) -> None:
    old = client.put("compacted", 1)
    new = client.put("compacted", 2)

    async def compact() -> None:
        from random import Random

        from quorate.client.etcd.client import EtcdClient
        from quorate.net.wire.etcd.etcd_pb2 import CompactionRequest

        async with EtcdClient([address], Random()) as etcd:
            await etcd.compact(CompactionRequest(revision=new))

    asyncio.run(compact())
    with pytest.raises(quorate.Compacted) as raised:
        next(client.watch("compacted", revision=old))
    assert raised.value.revision == new
    with pytest.raises(quorate.Compacted):
        client.get("compacted", revision=old)


def test_leased_key_is_deleted_when_block_exits(client: quorate.Client) -> None:
    with client.lease(ttl=10) as lease:
        client.put("leased", 1, lease=lease)
        assert lease.alive and (entry := client.get("leased")) and entry.lease == lease.id
    assert not lease.alive
    assert client.get("leased") is None


def test_closed_client_raises_client_closed(address: str) -> None:
    client = quorate.Client(address)
    client.get("x")
    client.close()
    client.close()
    with pytest.raises(quorate.ClientClosed):
        client.get("x")


async def use_async_api(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.put("async/1", 1)
        assert (entry := await client.get("async/1")) and entry.json() == 1
        async with client.transaction() as txn:
            txn.put("async/2", 2)
        assert [entry.json() async for entry in client.scan("async/")] == [1, 2]
        async with client.watch("async/", prefix=True) as watch, client.lease(10) as lease:
            await client.put("async/3", 3, lease=lease)
            change = await anext(watch)
            assert change.entry is not None and change.entry.lease == lease.id
        assert await client.delete_prefix("async/") == 2


def test_async_client_supports_same_operations(address: str) -> None:
    asyncio.run(use_async_api(address))


def test_oversized_value_is_rejected(client: quorate.Client) -> None:
    large = "x" * 3_000_000
    with pytest.raises(quorate.Refused, match="larger than max"):
        client.put("large", large)
    with pytest.raises(quorate.Refused, match="larger than max"):
        client.election("large", value=large).acquire()


async def read_over_a_lost_connection(address: str) -> None:
    async with quorate.AsyncClient(address) as client:
        await client.put("read", 1)
        reads = [asyncio.ensure_future(client.get("read")) for _ in range(100)]
        await asyncio.sleep(0)  # the requests are sent, but no response has arrived
        client._context.etcd.drop_connection()
        assert [entry.json() for entry in await asyncio.gather(*reads) if entry] == [1] * 100


def test_read_is_retried_after_connection_loss(address: str) -> None:
    asyncio.run(read_over_a_lost_connection(address))
