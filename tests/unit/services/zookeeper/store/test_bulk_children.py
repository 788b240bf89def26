"""Siblings that are created or deleted together: what comes of it is what comes of one after another."""

from __future__ import annotations

from itertools import repeat

import pytest

from quorate.services.zookeeper.store.acls import OPEN_ACL
from quorate.services.zookeeper.store.bulk_children import create_siblings, delete_siblings, end_ephemerals, events_of
from quorate.services.zookeeper.store.store import Store
from quorate.services.zookeeper.store.tree import CREATED, DELETED, EventItem, NotYet
from quorate.wire.zookeeper.jute import pack_buffer
from quorate.wire.zookeeper.protocol import Check, Create, Delete, MultiItem, Op, pack_multi
from tests.support.zookeeper.store_helpers import SESSION, Writer

ZXID, TIME_MS = 99, 7
PATHS = (
    *(b"/a", b"/b-1", b"/p", b"/p/1", b"/p/2", b"/p/n-0000000001", b"/p/.", b"/p/3", b"/p/3", b"/p/\xc3\xa9", b"/q/1"),
    *(b"//x", b"/p//x", b"/p/", b"p", b"", b"/", b"/p/e/1", b"/p/\xc3\xa9/\xc3\xa9", b"/none/1", b"/p/" + b"n" * 4090),
    *(b"/zookeeper", b"/zookeeper/quota", b"/zookeeper/config", b"/zookeeper/1", b"/zookeeper/2", b"/z", b"/p/old"),
)
"""Names of every kind, in an order that joins and parts siblings."""


def prepared() -> Writer:
    writer = Writer()
    writer.create(b"/p")
    writer.create(b"/p/e", flags=1)
    writer.create(b"/p/old")
    return writer


@pytest.mark.parametrize("owner", [0, SESSION])
@pytest.mark.parametrize("with_stat", [False, True])
def test_created_together(owner: int, with_stat: bool) -> None:
    together, alone = prepared().store, prepared().store
    data = [pack_buffer(b"x" * (number % 3 // 2)) for number in range(len(PATHS))]
    events: list[EventItem] = []
    bodies: list[bytes] = []
    done = 0
    while done < len(PATHS):
        rest = [*PATHS[done:]]
        found = create_siblings(together.tree, rest, data[done:], OPEN_ACL, owner, ZXID, TIME_MS, with_stat)
        events += events_of(CREATED, rest[: len(found)])
        bodies += found
        # One that it leaves alone is refused.
        done += len(found) or 1
    results = [
        alone.tree.create(path, buffer, OPEN_ACL, int(owner > 0), SESSION, ZXID, TIME_MS, with_stat)
        for path, buffer in zip(PATHS, data, strict=True)
    ]
    assert bodies == [body for error, _, body, _ in results if not error] and len(bodies) >= 10
    assert events == [event for result in results for event in result[3]]
    assert together.digest() == alone.digest() and together.tree.node_count == alone.tree.node_count


def test_deleted_together() -> None:
    together, alone = prepared(), prepared()
    for writer in (together, alone):
        for number, path in enumerate(PATHS):
            writer.create(path, b"x" * (number % 2), flags=int(number % 3 == 1))
        writer.create(b"/b-1/box", flags=4)
    order = sorted([*PATHS, b"/b-1/box", b"/p/e"])
    tree = together.store.tree
    tree.start_undo(ZXID)
    events: list[EventItem] = []
    left = []
    done = 0
    while done < len(order):
        deleted = delete_siblings(tree, order[done:], ZXID)
        events += events_of(DELETED, order[done : done + deleted])
        done += deleted
        if not deleted:
            left.append(order[done])
            events += tree.delete(order[done], -1, ZXID)[3]
            done += 1
    results = [alone.store.tree.delete(path, -1, ZXID) for path in order]
    assert events == [event for result in results for event in result[3]] and len(events) > 20
    assert left == [path for path, result in zip(order, results, strict=True) if result[0] or path == b"/b-1/box"]
    tree.stop_undo()
    assert together.store.digest() == alone.store.digest() and tree.node_count == alone.store.tree.node_count


def test_taken_back_and_hidden_until_then() -> None:
    writer, other = prepared(), prepared()
    for each in (writer, other):
        for number in range(20):
            each.create(b"/p/%d" % number, b"old", flags=number % 2)
    tree = writer.store.tree
    paths = [b"/p/%d" % number for number in range(20)]
    tree.start_undo(ZXID)
    for _ in range(2):
        assert delete_siblings(tree, paths, ZXID) == 20
        created = create_siblings(
            tree, [*paths, b"/p/new"], [*repeat(pack_buffer(b""), 21)], OPEN_ACL, 0, ZXID, 1, False
        )
        assert len(created) == 21
        assert tree.set_data(b"/p/3", pack_buffer(b"newer"), -1, ZXID, 1)[0] == 0
        former = tree.read(b"/p/3")
        assert former is not None and former.data_buffer == pack_buffer(b"old") and tree.read(b"/p/new") is None
        assert delete_siblings(tree, [b"/p/new"], ZXID) == 1 and tree.read(b"/p/new") is None
    assert sum(tree.take_back()) > 80
    tree.stop_undo()
    assert writer.store.digest() == other.store.digest()


def test_a_multi_of_siblings_that_fails_behind_them() -> None:
    writer, other = prepared(), prepared()
    news = tuple(Create(b"/p/%d" % number, b"", flags=1) for number in range(300))
    gone = tuple(Delete(item.path) for item in news)
    items: tuple[MultiItem, ...] = (*news, *gone, *news, Delete(b"/p/old"), Check(b"/none", 0), Delete(b"/p"))
    assert writer.write(Op.MULTI, pack_multi(items))[2].count(b"\xff\xff\xff\x9b") == 2
    other.create(b"bad")  # as many zxids
    assert writer.store.digest() == other.store.digest()


def test_ephemerals_end_together_as_they_would_one_by_one() -> None:
    """All, most and few of the children of their parents.  A snapshot goes on, and clients see them to the last."""
    writer, other = prepared(), prepared()
    for each in (writer, other):
        for parent in (b"/all", b"/all/3b", b"/most", b"/few"):
            each.create(parent)
        for number in range(40):
            for parent, flags in ((b"/all", 1), (b"/most", int(number % 3 > 0)), (b"/few", int(number == 7)), (b"", 1)):
                each.create(parent + b"/%d" % number, b"x" * (number % 2), flags=flags)
        each.create(b"/all/3b/1", flags=1)
    store, tree = writer.store, writer.store.tree
    digest = store.digest()
    slices = store.snapshot()
    slices.nodes_per_slice = 1
    taken = [next(slices) for _ in range(9)]
    paths = sorted(tree.ephemerals[SESSION])
    tree.start_undo(ZXID)
    del tree.ephemerals[SESSION]
    for _ in end_ephemerals(tree, SESSION, paths, ZXID):
        assert all(tree.read(path) is not None for path in paths)
        taken += [next(slices)]
    assert tree.undo is not None and len(tree.undo.swept) == 5
    tree.undo.is_told = True
    for path in paths:
        with pytest.raises(NotYet):
            tree.read(path)
    assert tree.read(b"/most/0") is not None and tree.read(b"/most/new") is None
    tree.stop_undo()
    assert [*events_of(DELETED, paths)] == [
        event for path in paths for event in other.store.tree.delete(path, -1, ZXID)[3]
    ]
    assert store.digest() == other.store.digest() and tree.node_count == other.store.tree.node_count
    restored = Store()
    loader = restored.restore()
    for slice_ in (*taken, *slices):
        loader.feed(slice_)
    loader.finish()
    assert restored.digest() == digest
