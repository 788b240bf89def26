"""Tests queries across shards, and the backfill and removal of indexes, in a simulated cluster."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest

from quorate.net.http1.client import HttpClient
from quorate.objects.protocol.indexes import with_entries
from quorate.objects.protocol.messages import ObjectName
from quorate.services.api import FrontendConfig
from quorate.services.objects.http.listener import HttpListener
from quorate.services.objects.routing import listing
from quorate.services.objects.store import indexes
from quorate.services.objects.store.commands import Commit
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.simulation.harness.cluster import node_host
from tests.support.objects.releases import load_source
from tests.support.objects_cluster import ObjectsCluster

PLAIN = """
class Box(quorate.Object):
    size: int = -1
    group: int = 0

    def put(self, n: int) -> None:
        self.size, self.group = n * 7 % 11, n % 3
"""
INDEXED = PLAIN.replace("Object", "Object, indexes=['size', 'group']")
UPGRADE = "\n    @classmethod\n    def __upgrade__(cls, state, version): state['size'] += 100\n"
MIGRATED = INDEXED.replace("Object", "Object, version=2") + UPGRADE


class Boxes(ObjectsCluster):
    def __init__(self, source: str, count: int) -> None:
        super().__init__(served=[load_source(source).object_types["box"].cls])
        for n in range(count):
            self.run(0, self.put(f"{n:02}", n))

    async def put(self, key: str, n: int) -> None:
        assert (await self.frontend(0).call(ObjectName("box", key), "put", b'{"n": %d}' % n)).problem is None

    def deploy(self, source: str, *nodes: int) -> None:
        self.code = load_source(source)
        for node in nodes:
            self.nodes.kill(node)
            self.boot(node)
            self.wait_until(
                lambda: (
                    len(self.routers()) == 3
                    and all(each.catalogue or each.describe_schemas().superseded for each in self.routers().values())
                )
            )
        self.sleep(3)

    def query(self, parameters: str, node: int = 0, path: str = "/box") -> Any:
        """Return the numbers of the boxes on all pages, their count, or the name of the error."""

        async def fetch() -> Any:
            listener = HttpListener(self.frontend(node), FrontendConfig(node_host(node), 8000))
            await listener.start()
            await listener.open()
            client, numbers = HttpClient(node_host(node), 8000), []
            page: dict[str, Any] = {"next": f"{path}?{parameters}"}
            while page.get("next"):
                page = json.loads((await client.request("GET", page["next"], {})).body)
                numbers += [int(item["key"]) for item in page.get("objects", ())]
            await client.close()
            await listener.stop()
            return page.get("error", page.get("count", numbers))

        return self.run(node, fetch())


@pytest.mark.integration
def test_in_and_count_equal_a_full_scan_on_several_shards(monkeypatch: pytest.MonkeyPatch) -> None:
    boxes = Boxes(INDEXED, 90)
    boxes.reshard(3, 1)
    monkeypatch.setattr(listing, "MAX_PAGE_SIZE", 3)
    monkeypatch.setattr(listing, "MAX_COUNT_SCANS", 2)
    monkeypatch.setattr(indexes, "MAX_EXAMINED", 4)
    condition = "size.in=[9,1,4]&group.in=[0,2]"
    matches = [n for n in range(90) if n * 7 % 11 in (1, 4, 9) and n % 3 != 1]
    for field, key in ("key", int), ("size", lambda n: n * 7 % 11), ("group", lambda n: n % 3):
        assert boxes.query(f"{condition}&order_by={field}") == sorted(matches, key=key)
        assert boxes.query(f"{condition}&order_by=-{field}") == sorted(matches, key=key)[::-1]
    for parameters, count in (condition, len(matches)), ("", 90), ("group.gt=0", 60), ("prefix=1", 10):
        assert boxes.query(parameters, path="/-/count/box") == count


@pytest.mark.integration
def test_every_plan_equals_a_full_scan_after_a_reshard(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, sizes = Boxes(INDEXED, 30), [n * 7 % 11 for n in range(30)]
    cluster.reshard(2)
    selections = {
        "prefix=1": [*range(10, 20)],
        "group=1": [*range(1, 30, 3)],
        "group=0&size.gt=2&size.lte=9": [n for n in range(0, 30, 3) if 2 < sizes[n] <= 9],
        "size.gte=9&prefix=2": [n for n in range(20, 30) if sizes[n] >= 9],
        "size.gt=5&size.lt=3": [],
    }
    for max_examined, time_fraction in ((1_000, 0.1), (2, -1)):  # The second ends every page after one short scan.
        monkeypatch.setattr(indexes, "MAX_EXAMINED", max_examined)
        monkeypatch.setattr(listing, "SEARCH_TIME_FRACTION", time_fraction)
        for selection, by_key in selections.items():
            for order, expected in (("key", by_key), ("size", sorted(by_key, key=sizes.__getitem__))):
                assert cluster.query(f"{selection}&limit=3&order_by={order}") == expected
                assert cluster.query(f"{selection}&limit=3&order_by=-{order}") == expected[::-1]


@pytest.mark.integration
def test_object_that_changes_during_a_query_is_checked_again(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Boxes(INDEXED, 8)
    list_keys = cluster.frontend(0).lister.list

    async def list_then_change(*arguments: Any) -> Any:
        page = await list_keys(*arguments)
        await cluster.put("01", 2)
        await cluster.put("04", 22)
        assert await cluster.shard(0).read_index()
        return page

    assert cluster.query("group=1&order_by=size") == [7, 4, 1]
    monkeypatch.setattr(cluster.frontend(0).lister, "list", list_then_change)
    assert cluster.query("group=1&order_by=size") == [4, 7]


@pytest.mark.integration
def test_index_is_built_after_the_rollout_and_dropped_by_a_rollback() -> None:
    cluster = Boxes(PLAIN, 6)
    used_bytes = cluster.shard(0).quota.used_bytes()
    cluster.deploy(INDEXED, 0, 1)
    assert cluster.query("group=1") == cluster.query("group=1", node=2) == "IndexNotReady"
    cluster.deploy(INDEXED, 2)
    assert cluster.query("group=1") == [1, 4]
    shard = cluster.shard(cluster.leader)
    assert shard.quota.used_bytes() > used_bytes + shard.store.indexes.memory_bytes
    _, state = shard.store.objects.get(b"box\x0001") or (0, b"")
    late_commit = msgspec.msgpack.encode(Commit((), ((b"box\0late", with_entries(state, b"")),)))
    assert cluster.run(cluster.leader, shard.submit(late_commit)) == Aborted(AbortReason.RETIRED_SCHEMA, b"box\0late")
    cluster.deploy(PLAIN, 0, 1, 2)
    cluster.run(0, cluster.put("07", 7))
    assert cluster.query("group=1") == "BadRequest"
    assert cluster.shard(0).store.indexes.memory_bytes == 0
    cluster.deploy(INDEXED, 0, 1, 2)
    assert cluster.query("group=1") == [1, 4, 7]


@pytest.mark.integration
def test_migration_rebuilds_the_index_and_can_still_be_rolled_back() -> None:
    cluster = Boxes(INDEXED, 3)
    cluster.deploy(MIGRATED, 0, 1, 2)
    assert cluster.query("size=107") == [1]
    cluster.deploy(INDEXED, 0, 1, 2)
    assert cluster.query("size=7") == [1]


@pytest.mark.integration
def test_corrected_upgrade_corrects_the_index() -> None:
    cluster = Boxes(INDEXED, 3)
    cluster.deploy(MIGRATED, 0, 1, 2)
    cluster.deploy(MIGRATED.replace("100", "200"), 0, 1, 2)
    assert cluster.query("size=207") == [1]
    row = cluster.shard(0).store.objects.get(b"box\x0001")
    cluster.deploy(MIGRATED.replace("100", "200"), cluster.leader)
    assert cluster.shard(0).store.objects.get(b"box\x0001") == row


@pytest.mark.integration
def test_new_version_without_an_upgrade_keeps_its_indexes() -> None:
    cluster = Boxes(INDEXED, 3)
    cluster.deploy(INDEXED.replace("Object", "Object, version=2").replace("size: int", "size: float | None"), 0, 1)
    cluster.run(0, cluster.put("12", 12))
    assert cluster.query("size=7") == cluster.query("size=7", node=2) == [1, 12]


@pytest.mark.integration
@pytest.mark.parametrize(("order", "n"), [("size", 3), ("-size", 0)])
def test_object_that_moves_beyond_its_page_keeps_the_order(monkeypatch: pytest.MonkeyPatch, order: str, n: int) -> None:
    cluster = Boxes(INDEXED, 3)
    list_keys = cluster.frontend(0).lister.list

    async def list_then_change(*arguments: Any) -> Any:
        monkeypatch.undo()
        page = await list_keys(*arguments)
        await cluster.put(page.keys[0], n)
        assert await cluster.shard(0).read_index()
        return page

    monkeypatch.setattr(cluster.frontend(0).lister, "list", list_then_change)
    assert cluster.query(f"order_by={order}&limit=1") == [2, 1, 0]
