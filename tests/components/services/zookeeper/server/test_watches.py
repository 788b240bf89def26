"""Tests for `WatchManager`, which determines the watches that each change fires."""

from __future__ import annotations

import random

import pytest

from quorate.common.runtime.memory import MemoryBudget
from quorate.common.runtime.steps import run_to_completion
from quorate.services.zookeeper.server.watches import (
    NODE_CHILDREN_CHANGED,
    NODE_CREATED,
    NODE_DATA_CHANGED,
    NODE_DELETED,
    WatchKind,
    WatchManager,
)
from quorate.services.zookeeper.store.permissions import OPEN_ACL


def fire(watches: WatchManager[str], event_type: int, path: bytes) -> list[str]:
    return [watcher for watchers, _ in watches.fire([(event_type, path, OPEN_ACL)]) for watcher in watchers]


def test_a_watch_fires_once() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_data(b"/a", "ann")
    assert fire(watches, NODE_DATA_CHANGED, b"/a") == ["ann"]
    assert fire(watches, NODE_DATA_CHANGED, b"/a") == []
    assert watches.count() == 0


def test_watchers_are_notified_in_registration_order() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    for name in ("cid", "ann", "bob"):
        watches.watch_data(b"/a", name)
    assert fire(watches, NODE_DATA_CHANGED, b"/a") == ["cid", "ann", "bob"]


def test_data_and_child_watches_are_independent() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_children(b"/a", "bob")
    assert fire(watches, NODE_CHILDREN_CHANGED, b"/a") == ["bob"]
    assert fire(watches, NODE_DATA_CHANGED, b"/a") == ["ann"]


def test_creation_fires_an_exists_watch() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    assert fire(watches, NODE_CREATED, b"/a") == ["ann"]


def test_deletion_fires_data_and_child_watches_once_per_watcher() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_children(b"/a", "ann")
    watches.watch_children(b"/a", "bob")
    assert fire(watches, NODE_DELETED, b"/a") == ["ann", "bob"]
    assert watches.count() == 0


def test_remove_watcher_removes_all_of_its_watches() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_data(b"/a", "bob")
    watches.watch_children(b"/b", "ann")
    run_to_completion(watches.remove_watcher("ann"))
    assert watches.count() == 1
    assert fire(watches, NODE_DATA_CHANGED, b"/a") == ["bob"]
    assert fire(watches, NODE_CHILDREN_CHANGED, b"/b") == []


def test_persistent_and_recursive_watches_fire_repeatedly() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_persistent(b"/a", "ann")
    watches.watch_recursive(b"/a", "bob")
    watches.watch_recursive(b"/", "cid")
    assert not watches.is_empty()
    for _ in range(2):
        assert fire(watches, NODE_CREATED, b"/a") == ["ann", "bob", "cid"]
        assert fire(watches, NODE_CHILDREN_CHANGED, b"/a") == ["ann"]
        assert fire(watches, NODE_DATA_CHANGED, b"/a/b/c") == ["bob", "cid"]
        assert fire(watches, NODE_DELETED, b"/ab") == ["cid"]
        assert fire(watches, NODE_DATA_CHANGED, b"/") == ["cid"]
    run_to_completion(watches.remove_watcher("cid"))
    assert watches.remove(WatchKind.PERSISTENT, b"/a", "ann")
    assert not watches.remove(WatchKind.RECURSIVE, b"/a", "ann")
    assert watches.remove(WatchKind.ANY, b"/a", "bob")
    assert watches.is_empty()


def test_watcher_with_every_watch_type_is_notified_once() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    for watch in (
        watches.watch_data,
        watches.watch_children,
        watches.watch_persistent,
        watches.watch_recursive,
    ):
        watch(b"/a", "ann")
    assert watches.count() == 4
    assert fire(watches, NODE_DELETED, b"/a") == ["ann"]
    assert watches.count() == 2


def test_watches_are_removed_by_type() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    assert watches.has(WatchKind.DATA, b"/a", "ann")
    assert watches.has(WatchKind.ANY, b"/a", "ann")
    assert not watches.has(WatchKind.CHILDREN, b"/a", "ann")
    assert not watches.remove(WatchKind.CHILDREN, b"/a", "ann")
    assert watches.remove(WatchKind.ANY, b"/a", "ann")
    assert not watches.remove(WatchKind.ANY, b"/a", "ann")


def test_restore_returns_missed_events_and_registers_remaining_watches() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    znodes = {b"/old": (5, 5, b"old acl"), b"/new": (9, 5, b"new acl"), b"/kids": (5, 9, b"kids acl")}
    restore_steps = watches.restore(
        "ann",
        7,
        znodes.get,
        data=[b"/old", b"/new", b"/gone"],
        exist=[b"/absent", b"/old"],
        child=[b"/old", b"/kids", b"/gone"],
    )
    missed = run_to_completion(restore_steps)
    assert missed == [
        (NODE_DATA_CHANGED, b"/new", b"new acl"),
        (NODE_DELETED, b"/gone", OPEN_ACL),
        (NODE_CREATED, b"/old", b"old acl"),
        (NODE_CHILDREN_CHANGED, b"/kids", b"kids acl"),
        (NODE_DELETED, b"/gone", OPEN_ACL),
    ]
    assert fire(watches, NODE_DATA_CHANGED, b"/old") == ["ann"]
    assert fire(watches, NODE_CREATED, b"/absent") == ["ann"]
    assert fire(watches, NODE_CHILDREN_CHANGED, b"/old") == ["ann"]
    assert watches.count() == 0


@pytest.mark.parametrize("seed", range(20))
def test_events_fired_together_reach_the_same_watchers_as_one_at_a_time(seed: int) -> None:
    rng, paths = random.Random(seed), [b"/", b"/a", b"/a/x", b"/a/y", b"/b", b"/b/x"]
    together, separately = WatchManager[str](MemoryBudget()), WatchManager[str](MemoryBudget())
    for _ in range(8):
        table, path, watcher = rng.randrange(4), rng.choice(paths), rng.choice("abcd")
        together.tables[table].add(path, watcher)
        separately.tables[table].add(path, watcher)
    events = [(rng.randint(1, 4), rng.choice(paths), rng.choice([OPEN_ACL] * 4 + [b"other"])) for _ in range(100)]

    delivered = [
        (list(watchers), (event_type, path, run[0][2]))
        for watchers, run in together.fire(events)
        for event_type, path, _ in run
    ]
    assert delivered == [(found, event) for event in events if (found := fire(separately, *event[:2]))]


def test_events_under_one_recursive_watch_are_delivered_together() -> None:
    watches = WatchManager[str](MemoryBudget())
    watches.watch_recursive(b"/a", "ann")
    created = [(NODE_CREATED, b"/a/%d" % number, OPEN_ACL) for number in range(3)]
    events = [event for item in created for event in (item, (NODE_CHILDREN_CHANGED, b"/a", OPEN_ACL))]
    assert [(list(watchers), run) for watchers, run in watches.fire(events)] == [(["ann"], created)]
