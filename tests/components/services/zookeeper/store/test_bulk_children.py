"""Tests that creating or deleting sibling znodes in bulk has the same result as doing so one at a time."""

from __future__ import annotations

from itertools import repeat

import pytest

from quorate.net.wire.zookeeper.jute import pack_buffer
from quorate.net.wire.zookeeper.protocol import Check, Create, Delete, MultiItem, Op, pack_multi
from quorate.services.zookeeper.store.bulk_children import (
    create_siblings,
    delete_ephemerals,
    delete_siblings,
    ephemeral_events,
    last_sibling_events,
)
from quorate.services.zookeeper.store.permissions import NO_IDENTITIES, OPEN_ACL
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.services.zookeeper.store.tree import EventItem, StoreBusy
from tests.support.zookeeper.store_helpers import SESSION, Writer

ZXID, TIME_MS = 99, 7
PATHS = (
    b"/a",
    b"/b-1",
    b"/p",
    b"/p/1",
    b"/p/2",
    b"/p/n-0000000001",
    b"/p/.",
    b"/p/3",
    b"/p/3",
    b"/p/\xc3\xa9",
    b"/q/1",
    b"//x",
    b"/p//x",
    b"/p/",
    b"p",
    b"",
    b"/",
    b"/p/e/1",
    b"/p/\xc3\xa9/\xc3\xa9",
    b"/none/1",
    b"/p/" + b"n" * 4090,
    b"/zookeeper",
    b"/zookeeper/quota",
    b"/zookeeper/config",
    b"/zookeeper/1",
    b"/zookeeper/2",
    b"/z",
    b"/p/old",
)
"""Valid and invalid paths, ordered so that some siblings are adjacent and others are not."""


def make_writer() -> Writer:
    writer = Writer()
    writer.create(b"/p")
    writer.create(b"/p/e", flags=1)
    writer.create(b"/p/old")
    return writer


@pytest.mark.parametrize("owner", [0, SESSION])
@pytest.mark.parametrize("with_stat", [False, True])
def test_bulk_create_matches_sequential_creates(owner: int, with_stat: bool) -> None:
    bulk, sequential = make_writer().store, make_writer().store
    data = [pack_buffer(b"x" * (number % 3 // 2)) for number in range(len(PATHS))]
    events: list[EventItem] = []
    bodies: list[bytes] = []
    bulk.tree.start_undo(ZXID)
    offset = 0
    while offset < len(PATHS):
        rest = [*PATHS[offset:]]
        created = create_siblings(bulk.tree, rest, data[offset:], OPEN_ACL, owner, ZXID, TIME_MS, with_stat)
        events += last_sibling_events(bulk.tree) if created else ()
        bodies += created
        # If the bulk operation cannot create a path, a regular create rejects it too.
        offset += len(created) or 1
    results = [
        sequential.tree.create(path, buffer, OPEN_ACL, int(owner > 0), SESSION, ZXID, TIME_MS, with_stat, NO_IDENTITIES)
        for path, buffer in zip(PATHS, data, strict=True)
    ]
    assert bodies == [body for error, _, body, _ in results if not error] and len(bodies) >= 10
    assert events == [event for result in results for event in result[3]]
    assert bulk.digest() == sequential.digest() and bulk.tree.node_count == sequential.tree.node_count


def test_bulk_delete_matches_sequential_deletes() -> None:
    bulk, sequential = make_writer(), make_writer()
    for writer in (bulk, sequential):
        for number, path in enumerate(PATHS):
            writer.create(path, b"x" * (number % 2), flags=int(number % 3 == 1))
        writer.create(b"/b-1/box", flags=4)
    order = sorted([*PATHS, b"/b-1/box", b"/p/e"])
    tree = bulk.store.tree
    tree.start_undo(ZXID)
    events: list[EventItem] = []
    skipped = []
    offset = 0
    while offset < len(order):
        deleted = delete_siblings(tree, order[offset:], ZXID)
        events += last_sibling_events(tree) if deleted else ()
        offset += deleted
        if not deleted:
            skipped.append(order[offset])
            events += tree.delete(order[offset], -1, ZXID, NO_IDENTITIES)[3]
            offset += 1
    results = [sequential.store.tree.delete(path, -1, ZXID, NO_IDENTITIES) for path in order]
    assert events == [event for result in results for event in result[3]] and len(events) > 20
    assert skipped == [path for path, result in zip(order, results, strict=True) if result[0] or path == b"/b-1/box"]
    tree.stop_undo()
    assert bulk.store.digest() == sequential.store.digest() and tree.node_count == sequential.store.tree.node_count


def test_bulk_changes_are_hidden_from_reads_and_can_be_rolled_back() -> None:
    writer, reference = make_writer(), make_writer()
    for target in (writer, reference):
        for number in range(20):
            target.create(b"/p/%d" % number, b"old", flags=number % 2)
    tree = writer.store.tree
    paths = [b"/p/%d" % number for number in range(20)]
    tree.start_undo(ZXID)
    for _ in range(2):
        assert delete_siblings(tree, paths, ZXID) == 20
        created = create_siblings(
            tree, [*paths, b"/p/new"], [*repeat(pack_buffer(b""), 21)], OPEN_ACL, 0, ZXID, 1, False
        )
        assert len(created) == 21
        assert tree.set_data(b"/p/3", pack_buffer(b"newer"), -1, ZXID, 1, NO_IDENTITIES)[0] == 0
        visible = tree.read(b"/p/3")
        assert visible is not None and visible.data_buffer == pack_buffer(b"old") and tree.read(b"/p/new") is None
        assert delete_siblings(tree, [b"/p/new"], ZXID) == 1 and tree.read(b"/p/new") is None
    assert sum(tree.roll_back()) > 80
    tree.stop_undo()
    assert writer.store.digest() == reference.store.digest()


def test_multi_that_fails_after_bulk_changes_is_rolled_back() -> None:
    writer, reference = make_writer(), make_writer()
    creates = tuple(Create(b"/p/%d" % number, b"", flags=1) for number in range(300))
    deletes = tuple(Delete(item.path) for item in creates)
    items: tuple[MultiItem, ...] = (*creates, *deletes, *creates, Delete(b"/p/old"), Check(b"/none", 0), Delete(b"/p"))
    assert writer.write(Op.MULTI, pack_multi(items))[2].count(b"\xff\xff\xff\x9b") == 2
    reference.create(b"bad")  # consume a zxid, so that both stores have the same one
    assert writer.store.digest() == reference.store.digest()


def test_bulk_ephemeral_deletion_matches_sequential_deletes() -> None:
    """The ephemerals make up all, most or few of their parents' children.

    A snapshot is in progress throughout, and the znodes stay visible to reads until the deletion is complete.
    """
    writer, reference = make_writer(), make_writer()
    for target in (writer, reference):
        for parent in (b"/all", b"/all/3b", b"/most", b"/few"):
            target.create(parent)
        for number in range(40):
            for parent, flags in ((b"/all", 1), (b"/most", int(number % 3 > 0)), (b"/few", int(number == 7)), (b"", 1)):
                target.create(parent + b"/%d" % number, b"x" * (number % 2), flags=flags)
        target.create(b"/all/3b/1", flags=1)
    store, tree = writer.store, writer.store.tree
    digest = store.digest()
    snapshot = store.snapshot()
    snapshot.nodes_per_chunk = 1
    chunks = [next(snapshot) for _ in range(9)]
    paths = sorted(tree.ephemerals[SESSION])
    tree.start_undo(ZXID)
    del tree.ephemerals[SESSION]
    for _ in delete_ephemerals(tree, SESSION, paths, ZXID):
        assert all(tree.read(path) is not None for path in paths)
        chunks += [next(snapshot)]
    assert tree.undo is not None and len(tree.undo.replaced_children) == 5
    tree.undo.events_sent = True
    for path in paths:
        with pytest.raises(StoreBusy):
            tree.read(path)
    assert tree.read(b"/most/0") is not None and tree.read(b"/most/new") is None
    events = [*ephemeral_events(tree, paths)]
    tree.stop_undo()
    assert events == [
        event for path in paths for event in reference.store.tree.delete(path, -1, ZXID, NO_IDENTITIES)[3]
    ]
    assert store.digest() == reference.store.digest() and tree.node_count == reference.store.tree.node_count
    restored = ZooKeeperStore()
    loader = restored.restore()
    for chunk in (*chunks, *snapshot):
        loader.feed(chunk)
    loader.finish()
    assert restored.digest() == digest
