"""Tests for `WatchManager`, which determines the watches that each change fires."""

from __future__ import annotations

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


def test_a_watch_fires_once() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_data(b"/a", "ann")
    assert list(watches.fire(NODE_DATA_CHANGED, b"/a")) == ["ann"]
    assert list(watches.fire(NODE_DATA_CHANGED, b"/a")) == []
    assert watches.count() == 0


def test_watchers_are_notified_in_registration_order() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    for name in ("cid", "ann", "bob"):
        watches.watch_data(b"/a", name)
    assert list(watches.fire(NODE_DATA_CHANGED, b"/a")) == ["cid", "ann", "bob"]


def test_data_and_child_watches_are_independent() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_children(b"/a", "bob")
    assert list(watches.fire(NODE_CHILDREN_CHANGED, b"/a")) == ["bob"]
    assert list(watches.fire(NODE_DATA_CHANGED, b"/a")) == ["ann"]


def test_creation_fires_an_exists_watch() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    assert list(watches.fire(NODE_CREATED, b"/a")) == ["ann"]


def test_deletion_fires_data_and_child_watches_once_per_watcher() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_children(b"/a", "ann")
    watches.watch_children(b"/a", "bob")
    assert list(watches.fire(NODE_DELETED, b"/a")) == ["ann", "bob"]
    assert watches.count() == 0


def test_remove_watcher_removes_all_of_its_watches() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_data(b"/a", "ann")
    watches.watch_data(b"/a", "bob")
    watches.watch_children(b"/b", "ann")
    run_to_completion(watches.remove_watcher("ann"))
    assert watches.count() == 1
    assert list(watches.fire(NODE_DATA_CHANGED, b"/a")) == ["bob"]
    assert list(watches.fire(NODE_CHILDREN_CHANGED, b"/b")) == []


def test_persistent_and_recursive_watches_fire_repeatedly() -> None:
    watches: WatchManager[str] = WatchManager(MemoryBudget())
    watches.watch_persistent(b"/a", "ann")
    watches.watch_recursive(b"/a", "bob")
    watches.watch_recursive(b"/", "cid")
    assert not watches.is_empty()
    for _ in range(2):
        assert list(watches.fire(NODE_CREATED, b"/a")) == ["ann", "bob", "cid"]
        assert list(watches.fire(NODE_CHILDREN_CHANGED, b"/a")) == ["ann"]
        assert list(watches.fire(NODE_DATA_CHANGED, b"/a/b/c")) == ["bob", "cid"]
        assert list(watches.fire(NODE_DELETED, b"/ab")) == ["cid"]
        assert list(watches.fire(NODE_DATA_CHANGED, b"/")) == ["cid"]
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
    assert list(watches.fire(NODE_DELETED, b"/a")) == ["ann"]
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
    assert list(watches.fire(NODE_DATA_CHANGED, b"/old")) == ["ann"]
    assert list(watches.fire(NODE_CREATED, b"/absent")) == ["ann"]
    assert list(watches.fire(NODE_CHILDREN_CHANGED, b"/old")) == ["ann"]
    assert watches.count() == 0
