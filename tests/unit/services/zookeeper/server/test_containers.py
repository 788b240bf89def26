"""Containers: parents that go some time after their last child."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from quorate.services.zookeeper.server.container_reaper import LOOKED_AT_MOST, ROUND_MS, ContainerRounds
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.tree import CONTAINER
from quorate.wire.zookeeper.errors import ErrorCode
from quorate.wire.zookeeper.jute import Reader
from quorate.wire.zookeeper.protocol import (
    PING_XID,
    Create,
    Delete,
    EventType,
    Op,
    PathAndWatch,
    Stat,
    pack_multi,
)
from tests.support.zookeeper.frontend_cluster import Cluster, on_simulated_loop
from tests.support.zookeeper.raw_client import Raw
from tests.support.zookeeper.store_helpers import Writer

ROUND_S = ROUND_MS / 1000


@pytest.fixture
def writer() -> Writer:
    writer = Writer()
    writer.create(b"/box", flags=CONTAINER)
    return writer


def test_a_container_is_answered_with_its_stat() -> None:
    writer = Writer()
    result = writer.write(Op.CREATE_CONTAINER, Create(b"/box", b"data", flags=CONTAINER).encode())
    reader = Reader(result[2])
    assert (reader.string("path"), Stat.decode(reader)) == (b"/box", writer.stat(b"/box"))


def test_a_container_may_have_children_of_every_kind(writer: Writer) -> None:
    for flags in (0, 1, 2, 3, 4):
        assert writer.create(b"/box/%d" % flags, flags=flags)[0] == ErrorCode.OK


def test_only_a_container_that_lost_its_last_child_is_deleted(writer: Writer) -> None:
    def delete(path: bytes) -> int:
        return writer.apply(commands.delete_container(path))[0]

    assert delete(b"/box") == ErrorCode.NOT_EMPTY, "its first child may be on its way"
    writer.create(b"/box/child")
    assert delete(b"/box") == ErrorCode.NOT_EMPTY
    assert delete(b"/box/child") == ErrorCode.NOT_EMPTY, "it is none"
    writer.delete(b"/box/child")
    result = writer.apply(commands.delete_container(b"/box"))
    assert result[0] == ErrorCode.OK
    assert result[3] == ((EventType.DELETED, b"/box"), (EventType.CHILDREN_CHANGED, b"/"))
    assert delete(b"/box") == ErrorCode.NOT_EMPTY
    writer.create(b"/box")
    writer.create(b"/box/child")
    writer.delete(b"/box/child")
    assert delete(b"/box") == ErrorCode.NOT_EMPTY, "a plain znode is there by now"


def test_a_multi_that_fails_leaves_the_containers_as_they_were(writer: Writer) -> None:
    writer.create(b"/other")
    items = (Create(b"/new", b"", flags=CONTAINER), Delete(b"/box"), Delete(b"/missing"))
    assert writer.write(Op.MULTI, pack_multi(items))[3] == ()
    assert list(writer.store.tree.containers) == [b"/box"]


def test_rounds_come_to_all_containers_a_few_at_a_time(writer: Writer) -> None:
    paths = [b"/box/%04d" % number for number in range(2 * LOOKED_AT_MOST)]
    for path in paths:
        writer.create(path, flags=CONTAINER)
        writer.create(path + b"/child")
        writer.delete(path + b"/child")
    rounds = ContainerRounds()
    found: list[bytes] = []
    for now_ms in range(0, 3 * ROUND_MS, 50):
        spent = rounds.find_spent(writer.store, now_ms)
        assert len(spent) <= LOOKED_AT_MOST
        assert not spent or now_ms >= ROUND_MS
        found += spent
    assert found == paths * 2


def run(work: Callable[[Cluster, Raw], Coroutine[None, None, None]]) -> None:
    """With a connection to the follower of two nodes, and the container /box."""

    async def begin() -> None:
        async with Cluster(2) as cluster:
            raw = await Raw.open(cluster.endpoints[1], 40_000)
            await raw.call(1, Op.CREATE_CONTAINER, Create(b"/box", b"", flags=CONTAINER).encode())
            await work(cluster, raw)

    on_simulated_loop(begin)


async def pass_time(raw: Raw, seconds: float) -> None:
    """With pings, so that the session lives on."""
    for _ in range(int(seconds)):
        await asyncio.sleep(1)
        await raw.call(PING_XID, Op.PING)


async def until_proposed(cluster: Cluster, raw: Raw, commands: int) -> None:
    while len(cluster._log) < commands:
        await pass_time(raw, 1)


def test_the_leader_deletes_what_has_been_empty_for_a_while() -> None:
    async def work(cluster: Cluster, raw: Raw) -> None:
        exists = PathAndWatch(b"/box", False).encode()
        await pass_time(raw, 3 * ROUND_S)
        assert (await raw.call(2, Op.EXISTS, exists))[0] == ErrorCode.OK, "it waits for its first child"
        await raw.call(3, Op.CREATE, Create(b"/box/child", b"").encode())
        await pass_time(raw, 3 * ROUND_S)
        await raw.call(4, Op.DELETE, Delete(b"/box/child").encode())
        await asyncio.sleep(ROUND_S - 1)
        assert (await raw.call(5, Op.EXISTS, exists))[0] == ErrorCode.OK, "a child may come back"
        await pass_time(raw, ROUND_S + 10)
        assert (await raw.call(6, Op.EXISTS, exists))[0] == ErrorCode.NO_NODE

    run(work)


def test_a_deletion_that_was_lost_is_proposed_again() -> None:
    async def work(cluster: Cluster, raw: Raw) -> None:
        await raw.call(2, Op.CREATE, Create(b"/box/child", b"").encode())
        await raw.call(3, Op.DELETE, Delete(b"/box/child").encode())
        store = cluster.nodes[1].store
        zxid = store.zxid
        cluster.hold()
        await until_proposed(cluster, raw, 1)
        cluster.lose()
        cluster.release()
        assert (store.zxid, store.tree.get(b"/box") is None) == (zxid, False)
        await pass_time(raw, 2 * ROUND_S)
        assert store.tree.get(b"/box") is None

    run(work)


def test_a_child_that_comes_first_keeps_its_container() -> None:
    async def work(cluster: Cluster, raw: Raw) -> None:
        await raw.call(2, Op.CREATE, Create(b"/box/child", b"").encode())
        await raw.call(3, Op.DELETE, Delete(b"/box/child").encode())
        cluster.hold()
        raw.send_create(4, b"/box/late")
        await until_proposed(cluster, raw, 2)
        cluster.release()
        assert (await raw.reply())[2] == ErrorCode.OK
        assert (await raw.call(5, Op.EXISTS, PathAndWatch(b"/box/late", False).encode()))[0] == ErrorCode.OK

    run(work)
