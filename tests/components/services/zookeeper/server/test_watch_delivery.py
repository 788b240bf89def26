"""Tests for the delivery of ZooKeeper watch events to clients.

An event arrives exactly once, before any reply that reflects the change, and is not lost when the client reconnects.
"""

from __future__ import annotations

from typing import Any

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.protocol import (
    Create,
    Delete,
    EventType,
    Op,
    PathAndMode,
    PathAndWatch,
    SetWatches,
    pack_multi,
)
from quorate.services.zookeeper.server import watches
from quorate.services.zookeeper.store.costs import WORK_PER_APPLY
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, data_of


def test_event_precedes_any_reply_that_reflects_the_change() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            writer = await RawClient.open(cluster.endpoints[0])
            watcher = await RawClient.open(cluster.endpoints[1])
            writer.send_create(1, b"/a", b"0")
            await writer.reply()
            for number in range(1, 30):
                watcher.send_get(1, b"/a", watch=True)
                assert data_of((await watcher.reply())[3]) == b"%d" % (number - 1)
                writer.send_get(2, b"/a", watch=True)
                await writer.reply()
                watcher.cork()
                for xid in range(2, 50):
                    watcher.send_get(xid, b"/a")
                watcher.uncork()
                writer.send_set(3, b"/a", b"%d" % number)
                assert await writer.event() == (EventType.DATA_CHANGED, b"/a")
                assert (await writer.reply())[0] == 3
                notified = False
                for _ in range(49):
                    xid, _, _, record = await watcher.reply()
                    if xid == -1:
                        notified = True
                    else:
                        assert data_of(record) == (b"%d" % number if notified else b"%d" % (number - 1))
                assert notified

    on_simulated_loop(work)


def test_many_persistent_watchers_get_the_events_of_one_batch_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "_DELIVERIES_PER_WORK_UNIT", 1)
    monkeypatch.setattr(watches, "_SENT_BYTES_PER_DELIVERY", 32)
    paths = [b"/%03d" % number for number in range(300)]

    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            writer, node = await RawClient.open(cluster.endpoints[0]), cluster.nodes[2]
            watchers = [await RawClient.open(cluster.endpoints[1]) for _ in range(10)]
            for watcher in watchers:
                await watcher.call(1, Op.ADD_WATCH, PathAndMode(b"/", 1).encode())
            counts, apply = list[int](), node.store.apply

            def record(*arguments: Any) -> Any:
                counts.append(node.frontend.counters.events)
                return apply(*arguments)

            monkeypatch.setattr(node.store, "apply", record)
            await writer.call(1, Op.MULTI, pack_multi(tuple(Create(path, b"", flags=1) for path in paths[:200])))
            writer.cork()
            for xid, path in enumerate(paths[200:], 2):
                writer.send_create(xid, path)
            writer.send(200, Op.CLOSE_SESSION, b"")
            writer.uncork()
            expected = [(EventType.CREATED, path) for path in paths] + [(EventType.DELETED, p) for p in paths[:200]]
            for watcher in watchers:
                assert [await watcher.event() for _ in expected] == expected
            counts.append(node.frontend.counters.events)
            assert max(map(int.__sub__, counts[1:], counts, strict=False)) <= 2 * WORK_PER_APPLY

    on_simulated_loop(work)


@pytest.mark.parametrize("count", [2, 1_500], ids=["one batch", "several batches"])
def test_events_carry_the_zxid_of_their_write(count: int) -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            writer, watcher = [await RawClient.open(endpoint) for endpoint in cluster.endpoints]

            async def event_zxids(event_count: int) -> set[int]:
                return {watcher.event_zxid for _ in range(event_count) if await watcher.event()}

            await watcher.call(1, Op.EXISTS, PathAndWatch(b"/", True).encode())
            writer.send_set(1, b"/", b"x")
            assert await event_zxids(1) == {(await writer.reply())[1]}

            watcher.send(2, Op.SET_WATCHES, SetWatches(0, [b"/"], [], []).encode(Op.SET_WATCHES))
            assert await event_zxids(1) == {-1}, "a missed event may stand for several writes"
            await watcher.reply()

            await watcher.call(3, Op.ADD_WATCH, PathAndMode(b"/", 1).encode())
            writer.send(2, Op.MULTI, pack_multi(tuple(Create(b"/%d" % n, b"", flags=1) for n in range(count))))
            zxid = (await writer.reply())[1]
            assert await event_zxids(count) == {zxid}

            cluster.nodes[1].frontend.expire([writer.session])
            assert await event_zxids(count) == {zxid + 1}

    on_simulated_loop(work)


def test_exists_on_a_missing_node_watches_its_creation() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            assert (await raw.call(1, Op.EXISTS, PathAndWatch(b"/a", True).encode()))[0] == ErrorCode.NO_NODE
            raw.send_create(2, b"/a")
            assert await raw.event() == (EventType.CREATED, b"/a")
            assert (await raw.reply())[0] == 2
            raw.send(3, Op.DELETE, Delete(b"/a").encode())
            assert (await raw.reply())[0] == 3

    on_simulated_loop(work)


def test_get_data_and_get_children_on_missing_node_set_no_watch() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            for op in (Op.GET_DATA, Op.GET_CHILDREN, Op.GET_CHILDREN2):
                assert (await raw.call(1, op, PathAndWatch(b"/a", True).encode()))[0] == ErrorCode.NO_NODE
            assert cluster.nodes[1].frontend.stats()["watches"] == 0

    on_simulated_loop(work)


def test_child_watches_fire_on_creation_and_deletion() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            raw.send_create(1, b"/a")
            await raw.reply()
            await raw.call(2, Op.GET_CHILDREN2, PathAndWatch(b"/a", True).encode())
            raw.send_create(3, b"/a/b")
            assert await raw.event() == (EventType.CHILDREN_CHANGED, b"/a")
            await raw.reply()
            await raw.call(4, Op.GET_CHILDREN, PathAndWatch(b"/a/b", True).encode())
            await raw.call(5, Op.GET_DATA, PathAndWatch(b"/a/b", True).encode())
            await raw.call(6, Op.GET_CHILDREN, PathAndWatch(b"/a", True).encode())
            raw.send(7, Op.DELETE, Delete(b"/a/b").encode())
            assert await raw.event() == (EventType.DELETED, b"/a/b")
            assert await raw.event() == (EventType.CHILDREN_CHANGED, b"/a")
            assert (await raw.reply())[0] == 7

    on_simulated_loop(work)


def test_session_expiry_notifies_watchers_of_its_ephemerals() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            owner = await RawClient.open(cluster.endpoints[0], 1_000)
            owner.send_create(1, b"/lock", flags=1)
            await owner.reply()
            waiter = await RawClient.open(cluster.endpoints[1])
            await waiter.call(1, Op.EXISTS, PathAndWatch(b"/lock", True).encode())
            owner.writer.transport.abort()
            assert await waiter.event() == (EventType.DELETED, b"/lock")

    on_simulated_loop(work)


def test_set_watches_on_another_node_sends_missed_events_before_its_reply() -> None:
    async def work() -> None:
        async with FakeEnsemble(2) as cluster:
            other = await RawClient.open(cluster.endpoints[0])
            for number, path in enumerate((b"/same", b"/changed", b"/gone", b"/parent")):
                other.send_create(number, path)
                await other.reply()
            raw = await RawClient.open(cluster.endpoints[0])
            raw.send_get(1, b"/same", watch=True)
            _, seen_zxid, _, _ = await raw.reply()
            raw.writer.transport.abort()
            other.send_set(5, b"/changed", b"x")
            other.send(6, Op.DELETE, Delete(b"/gone").encode())
            other.send_create(7, b"/parent/child")
            other.send_create(8, b"/new")
            for _ in range(4):
                await other.reply()
            reconnected = await RawClient.open(cluster.endpoints[1], 10_000, raw.session, raw.password, seen_zxid)
            record = SetWatches(
                seen_zxid, [b"/same", b"/changed", b"/gone"], [b"/new", b"/absent"], [b"/parent", b"/same"]
            )
            reconnected.send(-8, Op.SET_WATCHES, record.encode(Op.SET_WATCHES))
            assert [await reconnected.event() for _ in range(4)] == [
                (EventType.DATA_CHANGED, b"/changed"),
                (EventType.DELETED, b"/gone"),
                (EventType.CREATED, b"/new"),
                (EventType.CHILDREN_CHANGED, b"/parent"),
            ]
            xid, _, code, _ = await reconnected.reply()
            assert (xid, code) == (-8, 0)
            other.send_set(9, b"/same", b"x")
            assert await reconnected.event() == (EventType.DATA_CHANGED, b"/same")

    on_simulated_loop(work)


def test_persistent_watches_fire_repeatedly_and_are_restored_on_reconnect() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            assert await raw.call(1, Op.ADD_WATCH, PathAndMode(b"/a", 0).encode()) == (0, bytes(4))
            assert await raw.call(2, Op.ADD_WATCH, PathAndMode(b"/b", 1).encode()) == (0, bytes(4))
            assert (await raw.call(3, Op.ADD_WATCH, PathAndMode(b"/b", 2).encode()))[0] == ErrorCode.BAD_ARGUMENTS
            await assert_persistent_watch_events(raw)
            reconnected = await RawClient.open(cluster.endpoints[0])
            watches = SetWatches(0, [], [b"/c"], [], [b"/a"], [b"/b"])
            assert await reconnected.call(-8, Op.SET_WATCHES2, watches.encode(Op.SET_WATCHES2)) == (0, b"")
            raw.close()
            await assert_persistent_watch_events(reconnected)
            reconnected.send_create(5, b"/c")
            assert await reconnected.event() == (EventType.CREATED, b"/c")

    on_simulated_loop(work)


async def assert_persistent_watch_events(raw: RawClient) -> None:
    """Check twice that a persistent watch on /a and a recursive watch on /b deliver the expected events."""
    for _ in range(2):
        for path in (b"/a", b"/a/x", b"/b", b"/b/x"):
            raw.send_create(4, path)
        for path in (b"/b/x", b"/b", b"/a/x", b"/a"):
            raw.send(4, Op.DELETE, Delete(path).encode())
        received = [await raw.event_or_code() for _ in range(16)]
        assert [event for event in received if event != 0] == [
            (EventType.CREATED, b"/a"),
            (EventType.CHILDREN_CHANGED, b"/a"),
            (EventType.CREATED, b"/b"),
            (EventType.CREATED, b"/b/x"),
            (EventType.DELETED, b"/b/x"),
            (EventType.DELETED, b"/b"),
            (EventType.CHILDREN_CHANGED, b"/a"),
            (EventType.DELETED, b"/a"),
        ]


def test_watches_can_be_checked_and_removed() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.GET_DATA, PathAndWatch(b"/", True).encode())
            assert (await raw.call(2, Op.CHECK_WATCHES, PathAndMode(b"/", 2).encode()))[0] == 0
            assert (await raw.call(3, Op.CHECK_WATCHES, PathAndMode(b"/", 1).encode()))[0] == ErrorCode.NO_WATCHER
            assert (await raw.call(4, Op.REMOVE_WATCHES, PathAndMode(b"/", 3).encode()))[0] == 0
            assert (await raw.call(5, Op.REMOVE_WATCHES, PathAndMode(b"/", 3).encode()))[0] == ErrorCode.NO_WATCHER
            assert (await raw.call(6, Op.REMOVE_WATCHES, PathAndMode(b"/", 4).encode()))[0] == ErrorCode.NO_WATCHER
            assert (await raw.call(7, Op.REMOVE_WATCHES, PathAndMode(b"/", 9).encode()))[0] == ErrorCode.BAD_ARGUMENTS

    on_simulated_loop(work)


def test_closing_a_connection_removes_its_watches() -> None:
    async def work() -> None:
        async with FakeEnsemble() as cluster:
            raw = await RawClient.open(cluster.endpoints[0])
            await raw.call(1, Op.GET_DATA, PathAndWatch(b"/", True).encode())
            assert cluster.nodes[1].frontend.stats()["watches"] == 1
            raw.writer.transport.abort()
            other = await RawClient.open(cluster.endpoints[0])
            await other.call(1, Op.EXISTS, PathAndWatch(b"/", False).encode())
            assert cluster.nodes[1].frontend.stats()["watches"] == 0

    on_simulated_loop(work)
