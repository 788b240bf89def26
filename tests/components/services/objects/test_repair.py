"""Tests an operator's changes, and the report of failed migrations, in a simulated cluster."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import quorate
from quorate.objects.model.loader import UserCode
from quorate.objects.protocol.repair_messages import (
    DeleteRequest,
    ObjectRecord,
    ScanRequest,
    ShowRequest,
    WriteMode,
    WriteRequest,
)
from quorate.services.objects.store.commands import Commit
from tests.support.objects_cluster import APPLES, ObjectsCluster, sharded_cluster


def record(key: str, revision: int = 0, **state: Any) -> ObjectRecord:
    return ObjectRecord(class_name="Cell", key=key, revision=revision, version=1, state=state)


def write(cluster: ObjectsCluster, mode: WriteMode, *records: ObjectRecord) -> list[str]:
    response = cluster.run(0, cluster.frontend(0).editor.write(WriteRequest([*records], mode)))
    return [result.outcome for result in response.results]


def show(cluster: ObjectsCluster) -> ObjectRecord:
    return cluster.run(0, cluster.frontend(0).editor.show(ShowRequest("Cell", APPLES.key)))


def test_newer_changes_are_overwritten_only_on_request() -> None:
    cluster = ObjectsCluster()
    cluster.add(1, APPLES, 1)
    exported = show(cluster)
    cluster.add(1, APPLES, 1)
    assert write(cluster, "edit", exported) == write(cluster, "import", exported) == ["conflict"]
    from_other_cluster = replace(exported, revision=show(cluster).revision)
    assert write(cluster, "import", from_other_cluster) == ["conflict"]
    assert write(cluster, "overwrite", replace(exported, version=2)) == ["invalid"]
    assert write(cluster, "overwrite", exported) == ["updated"]
    assert cluster.add(1, APPLES, 1).value == b"2"
    for revision, outcome in (exported.revision, "conflict"), (None, "deleted"):
        response = cluster.run(0, cluster.frontend(0).editor.delete(DeleteRequest("Cell", APPLES.key, revision)))
        assert response.results[0].outcome == outcome
    assert write(cluster, "edit", exported) == ["conflict"]


def test_only_one_of_two_concurrent_edits_succeeds() -> None:
    assert sorted(write(ObjectsCluster(), "edit", record("a", n=1), record("a", n=2))) == ["conflict", "created"]


@pytest.mark.integration
def test_an_import_and_a_scan_cover_all_shards_during_a_reshard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.services.objects.repair.editor.MAX_SCAN_BYTES", 200)
    cluster, keys = sharded_cluster(4, 2), list[str]()
    cluster.start_reshard(4)
    while not cluster.is_resharded(4):
        records = [record(f"k{len(keys) + number}", n=1) for number in range(5)]
        assert write(cluster, "import", *records) == ["created"] * 5
        assert write(cluster, "import", *records) == ["unchanged"] * 5
        keys += [each.key for each in records]
        cluster.sleep(0.1)
    scanned: list[str] = []
    after: str | None = ""
    while after is not None:
        page = cluster.run(3, cluster.frontend(3).editor.scan(ScanRequest("cell", after)))
        scanned, after = [*scanned, *page.rows], page.next
    assert scanned == sorted(keys) != []


def test_an_object_can_be_deleted_without_the_code_of_its_class() -> None:
    cluster = ObjectsCluster()
    commit = Commit((), ((b"gift_card\0a", msgspec.msgpack.encode((9, 1, {}))),))
    cluster.run(cluster.leader, cluster.shard(cluster.leader).submit(msgspec.msgpack.encode(commit)))
    response = cluster.run(0, cluster.frontend(0).editor.delete(DeleteRequest("GiftCard", "a")))
    assert response.results[0].outcome == "deleted"


def test_an_import_obeys_the_quota() -> None:
    cluster = ObjectsCluster(quota_bytes=10_000)
    assert [write(cluster, "import", record(key, data="x" * 20_000)) for key in "ab"] == [["created"], ["invalid"]]


class Cell(quorate.Object, version=2):
    """The next version of the cluster's class, whose migration fails for a count of 0."""

    n: int = 0

    @classmethod
    def __upgrade__(cls, state: dict[str, Any], version: int) -> None:
        state["n"] = 100 // state["n"]
        del state["data"]


@quorate.transaction
async def peek(t: quorate.Transaction) -> int:
    try:
        return (await t.get(Cell, APPLES.key)).n
    except Exception:
        return -1


@pytest.mark.integration
def test_a_migration_that_fails_in_a_transaction_is_reported_until_another_node_repairs_it() -> None:
    cluster = ObjectsCluster()
    cluster.add(0, APPLES, 0)
    cluster.code = UserCode([Cell, peek])
    for node in range(3):
        cluster.nodes.kill(node)
        cluster.boot(node)
    cluster.sleep(10)
    assert cluster.run(1, cluster.frontend(1).run("peek", b"{}")).value == b"-1"
    cluster.sleep(10)
    assert cluster.frontend(1).describe_schemas().unreadable == ("cell 'apples'",)
    broken = show(cluster)
    assert (broken.version, broken.state) == (1, {"n": 0, "data": ""}) and "ZeroDivisionError" in broken.error
    assert write(cluster, "edit", broken) == ["invalid"]
    assert write(cluster, "edit", replace(broken, version=2, state={"n": 5})) == ["updated"]
    cluster.wait_until(lambda: not cluster.frontend(1).stats()["failed_migrations"])
    assert show(cluster).state == {"n": 5}


def test_a_write_that_the_audit_log_would_truncate_is_refused() -> None:
    assert write(sharded_cluster(4, 2), "overwrite", record("x" * 13_000), record("victim")) == ["invalid", "invalid"]
