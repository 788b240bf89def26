"""Tests for commands that change many znodes, which are applied incrementally but take effect atomically."""

from __future__ import annotations

import pytest

from quorate.net.wire.zookeeper.jute import JuteReader
from quorate.net.wire.zookeeper.protocol import (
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
from quorate.services.zookeeper.store import commands
from quorate.services.zookeeper.store.costs import EVENT_BATCH_SIZE, WORK_PER_APPLY
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import EventItem, Result, StoreBusy
from tests.support.zookeeper.frontend_cluster import FakeEnsemble, on_simulated_loop
from tests.support.zookeeper.raw_client import RawClient, data_of
from tests.support.zookeeper.store_helpers import PASSWORD, SESSION, Writer, apply_all

ZNODE_COUNT = 3 * WORK_PER_APPLY


def mixed_operations(count: int) -> tuple[MultiItem, ...]:
    """Return operations that create regular, ephemeral, container and nested znodes, and update or delete some."""
    items: list[MultiItem] = [SetData(b"/old", b"new"), Delete(b"/old/box"), Delete(b"/old/mine")]
    for number in range(count):
        path = b"/old/%d" % number
        items.append(Create(path, b"data", flags=(0, 1, 4)[number % 3]))
        if number % 3 == 0:
            items += (Create(path + b"/n-", b"", flags=2), SetData(path, b"changed"))
        if number % 15 == 1:
            items.append(Delete(path))
    return tuple(items)


def make_writer() -> Writer:
    writer = Writer()
    writer.create(b"/old", b"old")
    writer.create(b"/old/box", flags=4)
    writer.create(b"/old/mine", flags=1)
    return writer


def test_incremental_multi_matches_individual_operations() -> None:
    writer, reference = make_writer(), make_writer()
    emitted: list[EventItem] = []
    writer.store.on_events = emitted.extend
    items = mixed_operations(ZNODE_COUNT)
    result = writer.write(Op.MULTI, pack_multi(items))
    events: list[EventItem] = []
    for item in items:
        events += reference.execute(item)[3]
    assert [*emitted, *result[3]] == events and len(result[3]) <= EVENT_BATCH_SIZE
    assert contents(writer.store) == contents(reference.store)
    assert writer.store.tree.ephemerals == reference.store.tree.ephemerals
    assert writer.store.tree.containers.keys() == reference.store.tree.containers.keys()
    assert writer.store.tree.data_bytes == reference.store.tree.data_bytes
    assert writer.store.zxid == 5


def contents(store: ZooKeeperStore) -> dict[bytes, bytes]:
    return {path: node.data_buffer for path, node in store._walk()}


@pytest.mark.parametrize("snapshot_ends", ["before", "amid", "after"])
def test_multi_that_fails_at_its_end_is_fully_rolled_back(snapshot_ends: str) -> None:
    """A snapshot that started before the multi continues during it, and contains the earlier state."""
    writer, reference = make_writer(), make_writer()
    digest = writer.store.digest()
    snapshot = writer.store.snapshot()
    snapshot.nodes_per_chunk = 1
    chunks = [*snapshot] if snapshot_ends == "before" else []
    command = commands.write(
        SESSION,
        writer.epoch,
        Op.MULTI,
        pack_multi((*mixed_operations(ZNODE_COUNT), Check(b"/none", 0), Delete(b"/old"))),
    )
    results: list[Result] = []
    calls = 0
    while not results:
        results = writer.store.apply([command], writer.store.time_ms)
        calls += 1
        if snapshot_ends == "amid":
            chunks += snapshot if calls > ZNODE_COUNT // WORK_PER_APPLY else [next(snapshot)]
    assert results[0][3] == () and calls > ZNODE_COUNT // WORK_PER_APPLY
    chunks += snapshot
    reference.create(b"bad")  # consume a zxid, so that both stores have the same one
    reference.store.time_ms = writer.store.time_ms
    assert writer.store.digest() == reference.store.digest()
    loader = ZooKeeperStore().restore()
    restored = ZooKeeperStore()
    loader = restored.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    assert restored.digest() == digest


def test_session_expiry_deletes_ephemerals_incrementally() -> None:
    writer = Writer()
    emitted: list[EventItem] = []
    writer.store.on_events = emitted.extend
    for number in range(ZNODE_COUNT):
        writer.create(b"/%d" % (number * 7 % ZNODE_COUNT), flags=1)
    calls = 0
    results: list[Result] = []
    while not results:
        assert SESSION in writer.store.sessions and writer.store.zxid == ZNODE_COUNT + 1
        results = writer.store.apply([commands.expire_session(SESSION, writer.epoch)], 9_999)
        calls += 1
        tree = writer.store.tree
        if tree.undo is not None and tree.undo.events_sent:
            with pytest.raises(StoreBusy):
                tree.read(b"/0")
        else:
            assert (tree.read(b"/0") is None) == bool(results)
    assert calls > ZNODE_COUNT // WORK_PER_APPLY
    assert results[0][:3] == (0, ZNODE_COUNT + 2, b"")
    deleted = [path for event_type, path, _ in [*emitted, *results[0][3]] if event_type == 2]
    assert sorted(deleted) == sorted(b"/%d" % number for number in range(ZNODE_COUNT))
    assert results[0][3][-1] == commands.session_event(commands.SESSION_ENDED, SESSION)
    assert writer.store.tree.node_count == 4 and not writer.store.sessions
    assert writer.store.tree.metadata_bytes == ZooKeeperStore().tree.metadata_bytes


def test_commands_wait_for_long_command_and_results_stay_in_order() -> None:
    writer = make_writer()
    long_command = commands.write(SESSION, writer.epoch, Op.MULTI, pack_multi(mixed_operations(ZNODE_COUNT)))
    create = commands.write(SESSION, writer.epoch, Op.CREATE, Create(b"/after", b"").encode())
    results = apply_all(writer.store, [create, long_command, create, create[:-1], long_command], 7)
    assert [result[:2] for result in results] == [(0, 5), (0, 6), (-110, 7), (-5, 8), (0, 9)]


def test_store_is_readable_between_consecutive_long_commands() -> None:
    writer = make_writer()
    items = (SetData(b"/old", b"new"), SetData(b"/old/box", b"")) * ZNODE_COUNT
    long_command = commands.write(SESSION, writer.epoch, Op.MULTI, pack_multi(items))
    batch, readable = [long_command] * 4, 0
    while batch:
        results = writer.store.apply(batch, 7)
        readable += bool(results) and writer.store.tree.undo is None
        batch = batch[len(results) :]
    assert readable == 4


def test_reads_see_old_state_until_events_of_long_command_are_sent() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(2) as cluster:
            writer, reader, late = [await RawClient.open(cluster.endpoints[number]) for number in (0, 1, 1)]
            assert (await writer.call(1, Op.CREATE, Create(b"/a", b"old").encode()))[0] == 0
            assert (await writer.call(2, Op.CREATE, Create(b"/b", b"").encode()))[0] == 0
            tree = cluster.nodes[2].store.tree
            cluster.hold_when(lambda: tree.undo is not None)
            creates = tuple(Create(b"/%d" % number, b"") for number in range(ZNODE_COUNT))
            writer.send(3, Op.MULTI, pack_multi((SetData(b"/a", b"new"), *creates, Delete(b"/b"))))
            assert await reader.is_silent() and tree.undo is not None
            assert data_of((await reader.call(4, Op.GET_DATA, PathAndWatch(b"/a", True).encode()))[1]) == b"old"
            assert (await reader.call(5, Op.EXISTS, PathAndWatch(b"/0", True).encode()))[0] == -101
            assert (await reader.call(6, Op.EXISTS, PathAndWatch(b"/b", False).encode()))[0] == 0
            reader.send(7, Op.GET_CHILDREN, PathAndWatch(b"/", False).encode())
            cluster.hold_when(lambda: tree.undo is not None and tree.undo.events_sent)
            assert await late.is_silent()
            cluster.held = False
            cluster.schedule()
            assert await reader.event() == (3, b"/a")
            assert await reader.event() == (1, b"/0")
            # This read must wait. If it saw the old state, its watch would miss the events that have already been sent.
            late.send_get(2, b"/a", True)
            assert await late.is_silent() and await reader.is_silent() and tree.undo is not None
            cluster.release()
            xid, _, code, body = await reader.reply()
            names = JuteReader(body).strings("children")
            assert (xid, code, len(names)) == (7, 0, ZNODE_COUNT + 2) and b"b" not in names
            assert data_of((await late.reply())[3]) == b"new"

    on_simulated_loop(scenario)


def test_work_blocked_by_long_command_does_not_busy_loop() -> None:
    async def scenario() -> None:
        async with FakeEnsemble() as cluster:
            writer, watcher = [await RawClient.open(cluster.endpoints[0]) for _ in range(2)]
            watched = SetWatches(0, [], [b"/w%d" % number for number in range(300)], [])
            assert (await watcher.call(-8, Op.SET_WATCHES, watched.encode(Op.SET_WATCHES)))[0] == 0
            tree = cluster.nodes[1].store.tree
            cluster.hold_when(lambda: tree.undo is not None)
            writer.send(1, Op.MULTI, pack_multi(tuple(Create(b"/%d" % number, b"") for number in range(ZNODE_COUNT))))
            assert await writer.is_silent()
            runs: list[None] = []
            frontend = cluster.nodes[1].frontend
            original_run = frontend.scheduler.run
            frontend.scheduler.run = lambda: (runs.append(None), original_run())[1]  # type: ignore[func-returns-value, method-assign]
            watcher.close()
            assert await writer.is_silent() and len(runs) < 10
            cluster.release()
            assert (await writer.reply())[2] == 0
            assert await writer.is_silent() and frontend.watches.count() == 0

    on_simulated_loop(scenario)


def test_snapshot_restore_discards_partially_applied_command() -> None:
    writer = make_writer()
    snapshot = [*writer.store.snapshot()]
    long_command = commands.write(SESSION, writer.epoch, Op.MULTI, pack_multi(mixed_operations(ZNODE_COUNT)))
    while writer.store.tree.undo is None:
        assert writer.store.apply([long_command], 7) == []
    loader = writer.store.restore()
    for chunk in snapshot:
        loader.feed(chunk)
    loader.finish()
    assert writer.store.digest() == make_writer().store.digest()
    assert writer.apply(commands.attach(SESSION, writer.epoch, PASSWORD, 4_000, 1))[0] == 0


def test_only_one_long_write_is_in_flight_and_short_writes_overtake() -> None:
    async def scenario() -> None:
        async with FakeEnsemble(2) as cluster:
            *long_writers, short_writer = [await RawClient.open(cluster.endpoints[0]) for _ in range(5)]
            cluster.hold()
            for number, client in enumerate(long_writers):
                creates = tuple(Create(b"/%d-%d" % (number, index), b"") for index in range(1_000))
                client.send(1, Op.MULTI, pack_multi(creates))
                client.send(2, Op.CREATE, Create(b"/behind-%d" % number, b"").encode())
                assert await client.is_silent()
            short_writer.send(1, Op.CREATE, Create(b"/short", b"").encode())
            assert await short_writer.is_silent()
            assert sum(len(submitted.commands) for submitted in cluster.log) == 3, (
                "only one long write, the write behind it and the short write must be in flight"
            )
            # The second client disconnects before its write is admitted.
            long_writers[1].close()
            assert await short_writer.is_silent()
            cluster.release()
            for client in (long_writers[0], *long_writers[2:]):
                assert (await client.reply())[:3:2] == (1, 0) and (await client.reply())[:3:2] == (2, 0)
            store = cluster.nodes[2].store
            assert store.tree.node_count == 4 + 3 * 1_001 + 1 and store.zxid == 5 + 3 * 2 + 1

    on_simulated_loop(scenario)
