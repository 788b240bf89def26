"""Commands that change very many znodes: applied in steps, as one."""

from __future__ import annotations

import pytest

from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.costs import EVENTS_AT_ONCE, WORK_AT_ONCE
from quorate.services.zookeeper.store.store import Store
from quorate.services.zookeeper.store.tree import EventItem, NotYet, Result
from quorate.wire.zookeeper.jute import Reader
from quorate.wire.zookeeper.protocol import (
    Check,
    Create,
    Delete,
    MultiItem,
    Op,
    PathAndWatch,
    SetData,
    SetWatches,
    pack_multi,
)
from tests.support.zookeeper.frontend_cluster import Cluster, on_simulated_loop
from tests.support.zookeeper.raw_client import Raw, data_of
from tests.support.zookeeper.store_helpers import PASSWORD, SESSION, Writer, apply_all

MANY = 3 * WORK_AT_ONCE


def changes(count: int) -> tuple[MultiItem, ...]:
    """Of every kind: new znodes, some of them ephemeral, containers or below others; a part of them goes again."""
    items: list[MultiItem] = [SetData(b"/old", b"new"), Delete(b"/old/box"), Delete(b"/old/mine")]
    for number in range(count):
        path = b"/old/%d" % number
        items.append(Create(path, b"data", flags=(0, 1, 4)[number % 3]))
        if number % 3 == 0:
            items += (Create(path + b"/n-", b"", flags=2), SetData(path, b"changed"))
        if number % 15 == 1:
            items.append(Delete(path))
    return tuple(items)


def prepared() -> Writer:
    writer = Writer()
    writer.create(b"/old", b"old")
    writer.create(b"/old/box", flags=4)
    writer.create(b"/old/mine", flags=1)
    return writer


def test_multi_in_steps_is_the_same_as_one_by_one() -> None:
    writer, other = prepared(), prepared()
    told: list[EventItem] = []
    writer.store.tell = told.extend
    items = changes(MANY)
    result = writer.write(Op.MULTI, pack_multi(items))
    events: list[EventItem] = []
    for item in items:
        events += other.do(item)[3]
    assert [*told, *result[3]] == events and len(result[3]) <= EVENTS_AT_ONCE
    assert contents(writer.store) == contents(other.store)
    assert writer.store.tree.ephemerals == other.store.tree.ephemerals
    assert writer.store.tree.containers.keys() == other.store.tree.containers.keys()
    assert writer.store.tree.data_bytes == other.store.tree.data_bytes
    assert writer.store.zxid == 5


def contents(store: Store) -> dict[bytes, bytes]:
    return {path: node.data_buffer for path, node in store._walk()}


@pytest.mark.parametrize("snapshot_ends", ["before", "amid", "after"])
def test_multi_that_fails_at_its_end_leaves_nothing_behind(snapshot_ends: str) -> None:
    """A snapshot that was begun before it goes on meanwhile, and is of the state before it."""
    writer, other = prepared(), prepared()
    digest = writer.store.digest()
    slices = writer.store.snapshot()
    slices.nodes_per_slice = 1
    taken = [*slices] if snapshot_ends == "before" else []
    command = commands.write(
        SESSION, writer.generation, Op.MULTI, pack_multi((*changes(MANY), Check(b"/none", 0), Delete(b"/old")))
    )
    results: list[Result] = []
    calls = 0
    while not results:
        results = writer.store.apply([command], writer.store.time_ms)
        calls += 1
        if snapshot_ends == "amid":
            taken += slices if calls > MANY // WORK_AT_ONCE else [next(slices)]
    assert results[0][3] == () and calls > MANY // WORK_AT_ONCE
    taken += slices
    other.create(b"bad")  # as many zxids
    other.store.time_ms = writer.store.time_ms
    assert writer.store.digest() == other.store.digest()
    loader = Store().restore()
    restored = Store()
    loader = restored.restore()
    for slice_ in taken:
        loader.feed(slice_)
    loader.finish()
    assert restored.digest() == digest


def test_end_of_session_in_steps() -> None:
    writer = Writer()
    told: list[EventItem] = []
    writer.store.tell = told.extend
    for number in range(MANY):
        writer.create(b"/%d" % (number * 7 % MANY), flags=1)
    calls = 0
    results: list[Result] = []
    while not results:
        assert SESSION in writer.store.sessions and writer.store.zxid == MANY + 1
        results = writer.store.apply([commands.expire_session(SESSION, writer.generation)], 9_999)
        calls += 1
        tree = writer.store.tree
        if tree.undo is not None and tree.undo.is_told:
            with pytest.raises(NotYet):
                tree.read(b"/0")
        else:
            assert (tree.read(b"/0") is None) == bool(results)
    assert calls > MANY // WORK_AT_ONCE
    assert results[0][:3] == (0, MANY + 2, b"")
    deleted = [path for event_type, path in [*told, *results[0][3]] if event_type == 2]
    assert sorted(deleted) == sorted(b"/%d" % number for number in range(MANY))
    assert results[0][3][-1] == commands.session_event(commands.SESSION_ENDED, SESSION)
    assert writer.store.tree.node_count == 4 and not writer.store.sessions
    assert writer.store.tree.acl_bytes == Store().tree.acl_bytes


def test_other_commands_wait_for_a_long_one_and_results_stay_in_order() -> None:
    writer = prepared()
    long = commands.write(SESSION, writer.generation, Op.MULTI, pack_multi(changes(MANY)))
    create = commands.write(SESSION, writer.generation, Op.CREATE, Create(b"/after", b"").encode())
    results = apply_all(writer.store, [create, long, create, b"", long], 7)
    assert [result[:2] for result in results] == [(0, 5), (0, 6), (-110, 7), (-5, 8), (0, 9)]


def test_between_two_long_commands_there_is_a_moment_to_read() -> None:
    writer = prepared()
    items = (SetData(b"/old", b"new"), SetData(b"/old/box", b"")) * MANY
    long = commands.write(SESSION, writer.generation, Op.MULTI, pack_multi(items))
    batch, readable = [long] * 4, 0
    while batch:
        results = writer.store.apply(batch, 7)
        readable += bool(results) and writer.store.tree.undo is None
        batch = batch[len(results) :]
    assert readable == 4


def test_clients_read_what_was_before_until_they_are_told_of_a_long_command() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            writing, reading, late = [await Raw.open(cluster.endpoints[number]) for number in (0, 1, 1)]
            assert (await writing.call(1, Op.CREATE, Create(b"/a", b"old").encode()))[0] == 0
            assert (await writing.call(2, Op.CREATE, Create(b"/b", b"").encode()))[0] == 0
            tree = cluster.nodes[2].store.tree
            cluster.hold_when(lambda: tree.undo is not None)
            news = tuple(Create(b"/%d" % number, b"") for number in range(MANY))
            writing.send(3, Op.MULTI, pack_multi((SetData(b"/a", b"new"), *news, Delete(b"/b"))))
            assert await reading.is_silent() and tree.undo is not None
            assert data_of((await reading.call(4, Op.GET_DATA, PathAndWatch(b"/a", True).encode()))[1]) == b"old"
            assert (await reading.call(5, Op.EXISTS, PathAndWatch(b"/0", True).encode()))[0] == -101
            assert (await reading.call(6, Op.EXISTS, PathAndWatch(b"/b", False).encode()))[0] == 0
            reading.send(7, Op.GET_CHILDREN, PathAndWatch(b"/", False).encode())
            cluster.hold_when(lambda: tree.undo is not None and tree.undo.is_told)
            assert await late.is_silent()
            cluster.held = False
            cluster._schedule()
            assert await reading.event() == (3, b"/a")
            assert await reading.event() == (1, b"/0")
            # Whoever now found what was before would wait for these events in vain.
            late.send_get(2, b"/a", True)
            assert await late.is_silent() and await reading.is_silent() and tree.undo is not None
            cluster.release()
            xid, _, code, body = await reading.reply()
            names = Reader(body).strings("children")
            assert (xid, code, len(names)) == (7, 0, MANY + 2) and b"b" not in names
            assert data_of((await late.reply())[3]) == b"new"

    on_simulated_loop(scenario)


def test_what_waits_for_a_long_command_does_not_keep_the_loop_busy() -> None:
    async def scenario() -> None:
        async with Cluster() as cluster:
            writing, leaving = [await Raw.open(cluster.endpoints[0]) for _ in range(2)]
            watched = SetWatches(0, [], [b"/w%d" % number for number in range(300)], [])
            assert (await leaving.call(-8, Op.SET_WATCHES, watched.encode(Op.SET_WATCHES)))[0] == 0
            tree = cluster.nodes[1].store.tree
            cluster.hold_when(lambda: tree.undo is not None)
            writing.send(1, Op.MULTI, pack_multi(tuple(Create(b"/%d" % number, b"") for number in range(MANY))))
            assert await writing.is_silent()
            turns: list[None] = []
            door = cluster.nodes[1].door
            turn = door.scheduler.run
            door.scheduler.run = lambda: (turns.append(None), turn())[1]  # type: ignore[func-returns-value, method-assign]
            leaving.close()
            assert await writing.is_silent() and len(turns) < 10
            cluster.release()
            assert (await writing.reply())[2] == 0
            assert await writing.is_silent() and door.watches.count() == 0

    on_simulated_loop(scenario)


def test_a_snapshot_from_a_peer_ends_what_was_in_hand() -> None:
    writer = prepared()
    slices = [*writer.store.snapshot()]
    long = commands.write(SESSION, writer.generation, Op.MULTI, pack_multi(changes(MANY)))
    while writer.store.tree.undo is None:
        assert writer.store.apply([long], 7) == []
    loader = writer.store.restore()
    for slice_ in slices:
        loader.feed(slice_)
    loader.finish()
    assert writer.store.digest() == prepared().store.digest()
    assert writer.apply(commands.attach(SESSION, PASSWORD, 4_000, 1))[0] == 0


def test_of_long_writes_one_is_under_way_and_others_pass() -> None:
    async def scenario() -> None:
        async with Cluster(2) as cluster:
            *long, short = [await Raw.open(cluster.endpoints[0]) for _ in range(5)]
            cluster.hold()
            for number, client in enumerate(long):
                news = tuple(Create(b"/%d-%d" % (number, each), b"") for each in range(1_000))
                client.send(1, Op.MULTI, pack_multi(news))
                client.send(2, Op.CREATE, Create(b"/behind-%d" % number, b"").encode())
                assert await client.is_silent()
            short.send(1, Op.CREATE, Create(b"/short", b"").encode())
            assert await short.is_silent()
            assert sum(len(submitted.commands) for submitted in cluster._log) == 2, "one long write, and the short one"
            # Its connection is lost, and so is the next one's before its turn comes.
            long[1].close()
            assert await short.is_silent()
            cluster.lose()
            cluster.release()
            for client in long[2:]:
                assert (await client.reply())[:3:2] == (1, 0) and (await client.reply())[:3:2] == (2, 0)
            store = cluster.nodes[2].store
            assert store.tree.node_count == 4 + 2 * 1_001 and store.zxid == 5 + 4

    on_simulated_loop(scenario)
