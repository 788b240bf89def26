"""Tests which observations a sequential create with an unknown outcome can explain."""

from __future__ import annotations

import pytest

from quorate.checking.zookeeper.records import WatchKind
from quorate.net.wire.zookeeper.protocol import EventType
from tests.support.checking.zookeeper_history import ZooKeeperHistoryBuilder

PREFIX = "/s/a"
PATH = "/s/a0000000000"


@pytest.mark.parametrize("sequential", [True, False])
@pytest.mark.parametrize("lost_write", ["set", "delete"])
def test_lost_write_to_full_path_does_not_hide_create(lost_write: str, sequential: bool) -> None:
    builder = ZooKeeperHistoryBuilder()
    creator, writer = builder.session(), builder.session()
    builder.create(creator, PREFIX, "a", None, sequential=sequential)
    builder.exists(writer, PATH, (2, 2, 0), 2)
    if lost_write == "set":
        builder.set(writer, PATH, "b", None)
    else:
        builder.delete(writer, PATH, None)
    assert builder.failed_checks() == (set() if sequential else {"reads"})


def test_lost_create_does_not_explain_node_that_outlives_its_owner() -> None:
    builder = ZooKeeperHistoryBuilder()
    owner, other, reader = builder.session(), builder.session(), builder.session()
    builder.create(owner, PATH, "a", 2, ephemeral=True, sequential=True)
    builder.create(other, PREFIX, "b", None, ephemeral=True, sequential=True)
    builder.delete(other, PATH, None)
    builder.close(owner, 5)
    builder.children(reader, "/s", ("a0000000000",), 5)
    assert builder.failed_checks() == {"ephemerals"}


@pytest.mark.parametrize(
    ("ephemeral", "event", "failed"),
    [
        (True, EventType.DELETED, set()),
        (True, EventType.DATA_CHANGED, {"watches"}),
        (False, EventType.DELETED, {"watches"}),
    ],
)
def test_lost_close_explains_only_ephemeral_deletion(ephemeral: bool, event: EventType, failed: set[str]) -> None:
    builder = ZooKeeperHistoryBuilder()
    owner, watcher = builder.session(), builder.session()
    owner_id = builder.history.sessions[owner].session_id if ephemeral else 0
    builder.create(owner, PREFIX, "a", None, ephemeral=ephemeral, sequential=True)
    builder.exists(owner, PATH, (2, 2, 0), 2, owner_id)
    watch = builder.watch(builder.exists(watcher, PATH, (2, 2, 0), 2, owner_id), WatchKind.DATA)
    builder.close(owner, None)
    builder.fire(watch, event)
    assert builder.failed_checks() == failed


def test_lost_ephemeral_create_does_not_explain_deletion_of_persistent_sibling() -> None:
    builder = ZooKeeperHistoryBuilder()
    session = builder.session()
    builder.create(session, PREFIX, "a", None, ephemeral=True, sequential=True)
    builder.create(session, PATH, "b", 3, sequential=True)
    builder.fire(builder.watch(builder.exists(session, PATH, (3, 3, 0), 3), WatchKind.DATA), EventType.DELETED)
    assert builder.failed_checks() == {"watches"}


@pytest.mark.parametrize(("listed", "failed"), [("a0000000000", {"reads"}), ("a0000000001", set())])
def test_lost_create_does_not_explain_name_that_another_create_returned(listed: str, failed: set[str]) -> None:
    builder = ZooKeeperHistoryBuilder()
    creator, other = builder.session(), builder.session()
    builder.create(creator, PATH, "a", 2, sequential=True)
    builder.delete(creator, PATH, 3)
    builder.create(other, PREFIX, "b", None, sequential=True)
    builder.children(creator, "/s", (listed,), 4)
    assert builder.failed_checks() == failed
