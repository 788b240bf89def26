"""Znodes by the names of `AsyncClient`, where they differ from keys.  The rest is tested by tests/unit/cli."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from quorate import Conflict, LockLost, NotAcquired, Server
from quorate.client.shared.values import Change
from quorate.client.zookeeper.kv_adapter import AsyncZnodes, parse_address


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("zookeeper://", (["127.0.0.1:2181", "127.0.0.1:2182", "127.0.0.1:2183"], "")),
        ("zookeeper://a,b:1/", (["a:2181", "b:1"], "")),
        ("zookeeper://[::1]/x/y/", (["[::1]:2181"], "/x/y")),
    ],
)
def test_addresses(address: str, expected: tuple[list[str], str]) -> None:
    assert parse_address(address) == expected


async def next_of(changes: AsyncIterator[Change], key: str) -> bytes | None:
    """The value that the next change of the key tells; None: it was deleted."""
    async for change in changes:
        if change.key == key:
            return None if change.entry is None else change.entry.value
    raise AssertionError("the watch has ended")


def test_a_watch_follows_what_is_deleted_and_made_again(quorate_server: Server) -> None:
    async def scenario() -> None:
        address = f"zookeeper://{quorate_server.zookeeper}/watch"
        async with AsyncZnodes(address, "writer") as writer, AsyncZnodes(address, "reader") as reader:
            changes = reader.watch("/top", prefix=True)
            first = asyncio.ensure_future(next_of(changes, "/top"))
            while not first.done():
                # The watch may begin between any two of these; it must not miss that the znode is there.
                await writer.put("/top", "made")
                await writer.delete("/top")
                await writer.put("/top", "again")
                await asyncio.sleep(0)
            for _ in range(20):
                await writer.put("/top/child", "1")
                await writer.delete("/top/child")
                await writer.put("/top/child", "2")
                while await next_of(changes, "/top/child") != b"2":
                    pass
                await writer.delete("/top/child")
                while await next_of(changes, "/top/child") is not None:
                    pass

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_a_lock_is_lost_with_its_session(quorate_server: Server) -> None:
    async def scenario() -> None:
        address = f"zookeeper://{quorate_server.zookeeper}"
        async with AsyncZnodes(address, "one") as one, AsyncZnodes(address, "two") as two:
            lock, lost = one.lock("/lock"), asyncio.Event()
            lock.on_lost(lost.set)
            token = await lock.acquire()
            assert 0 < lock.remaining < 10
            with pytest.raises(NotAcquired):
                await two.lock("/lock", timeout=0).acquire()
            await asyncio.to_thread(quorate_server.expire_sessions)
            await lost.wait()
            assert not lock.remaining
            with pytest.raises(LockLost):
                await lock.release()
            assert await two.lock("/lock").acquire() > token

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_conditions(quorate_server: Server) -> None:
    async def scenario() -> None:
        async with AsyncZnodes(f"zookeeper://{quorate_server.zookeeper}", "me") as client:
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
                await client.replace(entry, "6")  # another znode, though of the same version
            with pytest.raises(Conflict, match="has znodes below it"):
                await client.delete("/a")
            assert await client.delete_prefix("/a") == 2

    asyncio.run(scenario())
