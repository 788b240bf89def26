"""Tests that member removals and backups of a simulated cluster never silently lose eventually consistent writes."""

from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

import quorate
from quorate import crdt
from quorate.common.runtime.format_version import UnknownFormatError
from quorate.net.http1.messages import StreamingResponse
from quorate.node.admin.operations import MembershipChangeResult
from quorate.node.disaster_recovery import inspect_backup
from quorate.node.membership.peer_admission import RemovedFromClusterError
from quorate.node.storage.snapshotter import SnapshotError
from quorate.objects.protocol.messages import READ_FIELDS, Call, ObjectName
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.membership.commands import Add, Remove
from quorate.services.objects.eventual.peers import MESSAGE_PREFIX
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult
from quorate.services.objects.eventual.table import ObjectTable
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.storage.backup import open_local_records
from tests.support.objects_cluster import ObjectsCluster

pytestmark = pytest.mark.integration


class Page(quorate.EventualObject):
    views: crdt.Counter

    def view(self) -> None:
        self.views.increment()


@pytest.fixture(autouse=True)
def collect_dead_machines() -> Iterator[None]:
    with isolated_run():
        yield
        gc.collect()


class PageCluster(ObjectsCluster):
    """A cluster in which the messages about eventually consistent objects can be dropped while consensus works."""

    def __init__(self, node_count: int = 3) -> None:
        super().__init__(served=[Page], node_count=node_count)
        self.sleep(1)
        self.muted: set[int] = set()
        for node in self.nodes.nodes.values():
            self._intercept(node.routers()[0])

    def _intercept(self, hosted: Any) -> None:
        receive = hosted.receive

        def drop_if_muted(sender: int, message: bytes) -> None:
            if sender not in self.muted or not message.startswith(MESSAGE_PREFIX):
                receive(sender, message)

        hosted.receive = drop_if_muted

    def call(self, node: int, key: str, method: str) -> Any:
        async def submit() -> EventualResult:
            result = asyncio.get_running_loop().create_future()
            target, call = ObjectName("page", key), Call(method, b"{}") if method else READ_FIELDS
            self.frontend(node).eventual.submit_call(target, call, EventualOptions(), result.set_result)
            return cast(EventualResult, await result)

        result = self.run(node, submit())
        assert result.problem is None, result
        return json.loads(result.value)

    def change(self, change: Add | Remove, **options: Any) -> MembershipChangeResult:
        return self.run(0, self.nodes.nodes[0].operations.change_membership(change, **options))

    def nodes_in_handoff(self) -> list[int]:
        """Return the nodes for which `quorate shard drain` would still wait."""
        node = self.nodes.nodes[0]
        listing = json.loads(self.run(0, node._admin.shard_routes._list(None)).body)
        return [member["node"] for member in listing["nodes"] if member["is_handing_off"]]

    def save(self, path: Path) -> None:
        async def download() -> bytes:
            response = await self.nodes.nodes[0].operations.backup(None)
            if not isinstance(response, StreamingResponse):
                raise SnapshotError(json.loads(response.body)["problem"])
            try:
                return b"".join([chunk async for chunk in response.chunks])
            finally:
                response.on_close()

        path.write_bytes(self.run(0, download()))


def test_removal_is_refused_until_the_writes_are_replicated() -> None:
    cluster = PageCluster(4)
    cluster.muted = {3}
    cluster.call(3, "home", "view")
    assert "may hold the only copy of writes" in str(cluster.change(Remove(0, 3)).rejection)
    assert cluster.change(Remove(0, 3), force=True, dry_run=True).rejection is None
    cluster.muted = set()
    assert cluster.change(Remove(0, 3)).rejection is None
    assert cluster.call(0, "home", "") == {"views": 1}
    cluster.sleep(0.1)  # Start the tasks that the change has created, or Python warns about them later.


def test_leaving_member_does_not_acknowledge_a_write_that_only_it_holds() -> None:
    cluster = PageCluster(4)
    operations = cluster.nodes.nodes[0].operations
    cluster.simulation.start(cluster.nodes.machine(0), operations.change_membership(Remove(0, 3)))
    cluster.simulation.step_while(lambda: 3 in cluster.nodes.nodes[3].members.members)
    cluster.muted, results = {3}, list[EventualResult]()

    async def write() -> None:
        target, options = ObjectName("page", "home"), EventualOptions(timeout_s=0.2)
        cluster.frontend(3).eventual.submit_call(target, Call("view", b"{}"), options, results.append)

    cluster.run(3, write())
    with pytest.raises(RemovedFromClusterError):
        cluster.sleep(2)
    assert all(result.problem is not None for result in results)


def test_etcd_api_does_not_force_a_removal_that_loses_writes() -> None:
    cluster = PageCluster()
    cluster.muted = {2}
    cluster.call(2, "home", "view")
    api = cluster.nodes.nodes[0]._admin.create_cluster_api("objects")
    with pytest.raises(ClusterChangeError, match=r"no further failure.*only copy of writes"):
        cluster.run(0, api.remove(2))
    cluster.muted = set()
    cluster.run(0, api.remove(2))


def test_only_replica_is_not_replaced_and_is_removed_after_its_handoff() -> None:
    cluster = PageCluster(4)
    cluster.reshard(4, 1)
    cluster.sleep(2)
    keys = [*map(str, range(20))]
    for key in keys:
        cluster.call(0, key, "view")
    assert "is the only replica" in str(cluster.change(Add(0, 4, "10.0.0.9:3181", replaces=3)).rejection)
    cluster.muted = {3}
    assert cluster.change(Remove(0, 3)).replicas_to_drain
    cluster.wait_until(lambda: not cluster.nodes.nodes[0].members.shards_to_drain(3))
    assert "has not handed off" in str(cluster.change(Remove(0, 3)).rejection)
    assert cluster.nodes_in_handoff() == [3]
    cluster.muted = set()
    cluster.sleep(1)
    assert cluster.nodes_in_handoff() == []
    assert cluster.change(Remove(0, 3)).rejection is None
    assert all(cluster.call(0, key, "") == {"views": 1} for key in keys)


def test_backups_during_a_reshard_are_complete(tmp_path: Path) -> None:
    cluster, path = PageCluster(4), tmp_path / "backup"
    for number in range(50):
        cluster.call(number % 4, str(number), "view")
    cluster.start_reshard(4, 1)
    for _ in range(8):
        cluster.save(path)
        [group], table = inspect_backup(path).local_groups, ObjectTable()
        with open_local_records(path) as (_, read_records):
            for record in read_records(group):
                table.replay(record)
        assert len(table.keys) == 50 and not table.replica_id


def test_backup_fails_instead_of_omitting_objects(tmp_path: Path) -> None:
    cluster, path = PageCluster(), tmp_path / "backup"
    cluster.muted = {2}
    cluster.call(2, "home", "view")
    with pytest.raises(SnapshotError, match=r"cannot be backed up.*node 2 did not respond"):
        cluster.save(path)

    async def export_garbage(*arguments: object) -> AsyncGenerator[bytes]:
        yield b"garbage"

    hosted: Any = cluster.nodes.nodes[0].routers()[0]
    hosted.router = Mock(wraps=hosted.router, export_local_state=export_garbage)
    cluster.save(path)
    with pytest.raises(UnknownFormatError, match="local records"):
        inspect_backup(path)


def test_node_without_the_classes_still_backs_up_and_checks_removals(tmp_path: Path) -> None:
    cluster, path = PageCluster(4), tmp_path / "backup"
    hosted: Any = cluster.nodes.nodes[0].routers()[0]
    hosted.eventual_report = lambda: None
    cluster.call(3, "home", "view")
    cluster.save(path)
    assert inspect_backup(path).local_groups
    cluster.muted = {3}
    cluster.call(3, "home", "view")
    assert "may hold the only copy of writes" in str(cluster.change(Remove(0, 3)).rejection)
