"""Tests for container znodes, which are deleted some time after their last child."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from quorate.net.wire.zookeeper.errors import ErrorCode
from quorate.net.wire.zookeeper.jute import JuteReader
from quorate.net.wire.zookeeper.protocol import (
    Create,
    Delete,
    EventType,
    Op,
    PathAndWatch,
    pack_multi,
    read_stat,
)
from quorate.services.zookeeper.server.container_reaper import SCAN_BATCH_SIZE, SCAN_INTERVAL_MS, ContainerReaper
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.tree import CONTAINER
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, pass_time
from tests.support.zookeeper.store_helpers import Writer

SCAN_INTERVAL_S = SCAN_INTERVAL_MS / 1000


@pytest.fixture
def writer() -> Writer:
    writer = Writer()
    writer.create(b"/box", flags=CONTAINER)
    return writer


def test_create_container_returns_path_and_stat() -> None:
    writer = Writer()
    result = writer.write(Op.CREATE_CONTAINER, Create(b"/box", b"data", flags=CONTAINER).encode())
    reader = JuteReader(result[2])
    assert (reader.string("path"), read_stat(reader)) == (b"/box", writer.stat(b"/box"))


def test_container_accepts_children_of_every_create_mode(writer: Writer) -> None:
    for flags in (0, 1, 2, 3, 4):
        assert writer.create(b"/box/%d" % flags, flags=flags)[0] == ErrorCode.OK


def test_only_a_container_that_lost_its_last_child_is_deleted(writer: Writer) -> None:
    def delete(path: bytes) -> int:
        return writer.apply(commands.delete_container(path))[0]

    assert delete(b"/box") == ErrorCode.NOT_EMPTY, "a container that has never had a child must be kept"
    writer.create(b"/box/child")
    assert delete(b"/box") == ErrorCode.NOT_EMPTY
    assert delete(b"/box/child") == ErrorCode.NOT_EMPTY, "this znode is not a container"
    writer.delete(b"/box/child")
    result = writer.apply(commands.delete_container(b"/box"))
    assert result[0] == ErrorCode.OK
    assert [event[:2] for event in result[3]] == [(EventType.DELETED, b"/box"), (EventType.CHILDREN_CHANGED, b"/")]
    assert delete(b"/box") == ErrorCode.NOT_EMPTY
    writer.create(b"/box")
    writer.create(b"/box/child")
    writer.delete(b"/box/child")
    assert delete(b"/box") == ErrorCode.NOT_EMPTY, "the path now holds a regular znode"


def test_failed_multi_leaves_containers_unchanged(writer: Writer) -> None:
    writer.create(b"/other")
    items = (Create(b"/new", b"", flags=CONTAINER), Delete(b"/box"), Delete(b"/missing"))
    assert writer.write(Op.MULTI, pack_multi(items))[3] == ()
    assert list(writer.store.tree.containers) == [b"/box"]


def test_reaper_scans_all_containers_in_batches(writer: Writer) -> None:
    paths = [b"/box/%04d" % number for number in range(2 * SCAN_BATCH_SIZE)]
    for path in paths:
        writer.create(path, flags=CONTAINER)
        writer.create(path + b"/child")
        writer.delete(path + b"/child")
    reaper = ContainerReaper()
    all_deletable: list[bytes] = []
    for now_ms in range(0, 3 * SCAN_INTERVAL_MS, 50):
        deletable = reaper.find_deletions(writer.store, now_ms)
        assert len(deletable) <= SCAN_BATCH_SIZE
        assert not deletable or now_ms >= SCAN_INTERVAL_MS
        all_deletable += deletable
    assert all_deletable == [*map(commands.delete_container, paths)] * 2


def run(work: Callable[[FakeEnsemble, RawClient], Coroutine[None, None, None]]) -> None:
    """Run `work` in a two-node cluster that has the container /box, with a client connected to the follower."""

    async def main() -> None:
        async with FakeEnsemble(2) as cluster:
            raw = await RawClient.open(cluster.endpoints[1], 40_000)
            await raw.call(1, Op.CREATE_CONTAINER, Create(b"/box", b"", flags=CONTAINER).encode())
            await work(cluster, raw)

    on_simulated_loop(main)


async def wait_until_proposed(cluster: FakeEnsemble, raw: RawClient, commands: int) -> None:
    while len(cluster.log) < commands:
        await pass_time(raw, 1)


@pytest.mark.integration
def test_leader_deletes_container_that_stays_empty() -> None:
    async def work(cluster: FakeEnsemble, raw: RawClient) -> None:
        exists = PathAndWatch(b"/box", False).encode()
        await pass_time(raw, 3 * SCAN_INTERVAL_S)
        assert (await raw.call(2, Op.EXISTS, exists))[0] == ErrorCode.OK, (
            "a container that has never had a child must be kept"
        )
        await raw.call(3, Op.CREATE, Create(b"/box/child", b"").encode())
        await pass_time(raw, 3 * SCAN_INTERVAL_S)
        await raw.call(4, Op.DELETE, Delete(b"/box/child").encode())
        await asyncio.sleep(SCAN_INTERVAL_S - 1)
        assert (await raw.call(5, Op.EXISTS, exists))[0] == ErrorCode.OK, (
            "an empty container must be kept for one scan interval"
        )
        await pass_time(raw, SCAN_INTERVAL_S + 10)
        assert (await raw.call(6, Op.EXISTS, exists))[0] == ErrorCode.NO_NODE

    run(work)


def test_lost_container_deletion_is_proposed_again() -> None:
    async def work(cluster: FakeEnsemble, raw: RawClient) -> None:
        await raw.call(2, Op.CREATE, Create(b"/box/child", b"").encode())
        await raw.call(3, Op.DELETE, Delete(b"/box/child").encode())
        store = cluster.nodes[1].store
        zxid = store.zxid
        cluster.hold()
        await wait_until_proposed(cluster, raw, 1)
        cluster.lose_pending()
        cluster.release()
        assert (store.zxid, store.tree.get(b"/box") is None) == (zxid, False)
        await pass_time(raw, 2 * SCAN_INTERVAL_S)
        assert store.tree.get(b"/box") is None

    run(work)


def test_child_created_before_deletion_keeps_its_container() -> None:
    async def work(cluster: FakeEnsemble, raw: RawClient) -> None:
        await raw.call(2, Op.CREATE, Create(b"/box/child", b"").encode())
        await raw.call(3, Op.DELETE, Delete(b"/box/child").encode())
        cluster.hold()
        raw.send_create(4, b"/box/late")
        await wait_until_proposed(cluster, raw, 2)
        cluster.release()
        assert (await raw.reply())[2] == ErrorCode.OK
        assert (await raw.call(5, Op.EXISTS, PathAndWatch(b"/box/late", False).encode()))[0] == ErrorCode.OK

    run(work)
