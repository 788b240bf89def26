"""Tests for `ZooKeeperKVClient` where znodes differ from keys. The rest is covered by tests/components/cli."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorate import Conflict, LockLost, NotAcquired, OutcomeUnknown, Refused, Server
from quorate.client.shared.values import Change
from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ConnectionLoss, NoAuth, NotEmpty
from quorate.client.zookeeper.kv_adapter import ZooKeeperKVClient, parse_address
from quorate.net.wire.zookeeper.protocol import Stat
from tests.support.deadlines import scaled


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("zookeeper://", (["127.0.0.1:2181", "127.0.0.1:2182", "127.0.0.1:2183"], "", None)),
        ("zookeeper://a,b:1/", (["a:2181", "b:1"], "", None)),
        ("zookeeper://[::1]/x/y/", (["[::1]:2181"], "/x/y", None)),
        ("zookeeper://ann:p%2F:@w@a,b/x%40y", (["a:2181", "b:2181"], "/x@y", "ann:p/:@w")),
    ],
)
def test_address_is_parsed_into_hosts_and_chroot(address: str, expected: tuple[list[str], str, str | None]) -> None:
    assert parse_address(address) == expected


async def next_value(changes: AsyncIterator[Change], key: str) -> bytes | None:
    """Return the value from the next change of `key`, or `None` if that change is a deletion."""
    async for change in changes:
        if change.key == key:
            return None if change.entry is None else change.entry.value
    raise AssertionError("the watch has ended")


def test_watch_follows_deleted_and_recreated_znode(quorate_server: Server) -> None:
    async def scenario() -> None:
        address = f"zookeeper://{quorate_server.zookeeper}/watch"
        async with ZooKeeperKVClient(address, "writer") as writer, ZooKeeperKVClient(address, "reader") as reader:
            changes = reader.watch("/top", prefix=True)
            first = asyncio.ensure_future(next_value(changes, "/top"))
            while not first.done():
                # The watch may start between any two of these calls, and must still notice that the znode exists.
                await writer.put("/top", "made")
                await writer.delete("/top")
                await writer.put("/top", "again")
                await asyncio.sleep(0)
            for _ in range(20):
                await writer.put("/top/child", "1")
                await writer.delete("/top/child")
                await writer.put("/top/child", "2")
                while await next_value(changes, "/top/child") != b"2":
                    pass
                await writer.delete("/top/child")
                while await next_value(changes, "/top/child") is not None:
                    pass

    asyncio.run(asyncio.wait_for(scenario(), scaled(60)))


def test_a_lock_is_lost_with_its_session(quorate_server: Server) -> None:
    async def scenario() -> None:
        address = f"zookeeper://{quorate_server.zookeeper}"
        async with (
            ZooKeeperKVClient(address, "one") as first_client,
            ZooKeeperKVClient(address, "two") as second_client,
        ):
            lock, lost = first_client.lock("/lock"), asyncio.Event()
            lock.on_lost(lost.set)
            token = await lock.acquire()
            assert 0 < lock.remaining < 10
            with pytest.raises(NotAcquired):
                await second_client.lock("/lock", timeout=0).acquire()
            await asyncio.to_thread(quorate_server.expire_sessions)
            await lost.wait()
            assert not lock.remaining
            with pytest.raises(LockLost):
                await lock.release()
            assert await second_client.lock("/lock").acquire() > token

    asyncio.run(asyncio.wait_for(scenario(), scaled(60)))


def test_replace_keeps_a_znode_that_is_recreated_just_before_the_write(
    quorate_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        async with ZooKeeperKVClient(f"zookeeper://{quorate_server.zookeeper}", "me") as client:
            await client.put("/recreated", "first")
            entry = await client.get("/recreated")
            assert entry is not None
            exists = ZooKeeperClient.exists

            async def exists_then_recreate(self: ZooKeeperClient, path: str) -> Stat | None:
                stat = await exists(self, path)
                await client.delete("/recreated")
                await client.put("/recreated", "newer")
                return stat

            with monkeypatch.context() as patch, pytest.raises(Conflict):
                patch.setattr(ZooKeeperClient, "exists", exists_then_recreate)
                await client.replace(entry, "stale")
            entry = await client.get("/recreated")
            assert entry is not None and entry.text == "newer"
            assert await client.replace(entry, "newest") > entry.revision

    asyncio.run(scenario())


def test_stale_replace_and_non_empty_delete_raise_conflict(quorate_server: Server) -> None:
    async def scenario() -> None:
        async with ZooKeeperKVClient(f"zookeeper://{quorate_server.zookeeper}", "me") as client:
            await client.put("/a/b", "1")
            entry = await client.get("/a/b")
            assert entry is not None
            await client.put("/a/b", "2")
            with pytest.raises(Conflict):
                await client.replace(entry, "3")
            entry = await client.get("/a/b")
            assert entry is not None
            await client.delete("/a/b")
            await client.put("/a/b", "4")
            await client.put("/a/b", "5")
            with pytest.raises(Conflict):
                await client.replace(entry, "6")  # a different znode with the same version
            with pytest.raises(Conflict, match="has children"):
                await client.delete("/a")
            assert await client.delete_prefix("/a") == 2

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("failures", "expected"),
    [
        ([NoAuth, NotEmpty], Refused),
        ([NoAuth, ConnectionLoss], OutcomeUnknown),
        ([None, NotEmpty], OutcomeUnknown),
        ([None, NoAuth], OutcomeUnknown),
    ],
)
def test_delete_prefix_is_refused_only_if_nothing_was_deleted(
    quorate_server: Server, monkeypatch: pytest.MonkeyPatch, failures: list[Any], expected: type[Exception]
) -> None:
    script = iter(failures)

    async def delete(client: ZooKeeperClient, path: str) -> None:
        if (failure := next(script)) is not None:
            raise failure(path)

    async def scenario() -> None:
        async with ZooKeeperKVClient(f"zookeeper://{quorate_server.zookeeper}", "me") as client:
            await client.put("/partial/child", "1")
            monkeypatch.setattr(ZooKeeperClient, "delete", delete)
            with pytest.raises(expected):
                await client.delete_prefix("/partial")

    asyncio.run(scenario())


def test_error_does_not_show_a_password_with_a_slash() -> None:
    with pytest.raises(ValueError, match="%2F") as raised:
        ZooKeeperKVClient("zookeeper://ann:hunter/2@localhost:2181", "test")
    assert "hunter" not in str(raised.value)


def test_watch_reports_no_deletion_for_a_changed_value(quorate_server: Server) -> None:
    async def scenario() -> None:
        async with ZooKeeperKVClient(f"zookeeper://{quorate_server.zookeeper}", "tester") as client:
            await client.put("/a", "0")
            changes = client.watch("/a")
            first = asyncio.ensure_future(next_value(changes, "/a"))
            while not first.done():
                await client.put("/a", "1")
            await client.put("/a", "2")
            value = first.result()
            while value == b"1":
                value = await next_value(changes, "/a")
            assert value == b"2"

    asyncio.run(asyncio.wait_for(scenario(), scaled(20)))
