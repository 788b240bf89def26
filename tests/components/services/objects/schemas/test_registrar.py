"""Tests the registration, refusal, rollback and retirement of schemas in a simulated cluster."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import msgspec
import pytest

from quorate.net.wire.admin import SchemaCheck
from quorate.node.admin.health import readyz
from quorate.node.disaster_recovery import RecoveryOptions, inspect_data_dir, recover
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.schema_parts import SchemaPart
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot
from quorate.services.common.schema_registry import RunSchema, SchemaFence
from quorate.services.common.shard_map import SlotMove
from quorate.services.membership.commands import ChangeSchemas, Remove
from quorate.services.membership.sharding import replica_sets
from quorate.services.objects.store.commands import Adopt, Attempt, Commit, Prepare, SetFence
from quorate.services.objects.store.state import Aborted, AbortReason
from quorate.services.objects.store.store import ObjectsStore
from tests.support.objects.deployment import FIRST, Deployment, load

WITH_NOTE = FIRST + "\n    note: str = ''\n    def annotate(self) -> None: self.note = 'set'\n"
RENAMED = FIRST.replace("items", "count")
UPGRADE = "\n    @classmethod\n    def __upgrade__(cls, state, version): state['count'] = state.pop('items')\n"
WITHOUT_UPGRADE = RENAMED.replace("Object", "Object, version=2")
MIGRATED = WITHOUT_UPGRADE + UPGRADE
NEW_PARAMETER = FIRST.replace("add(self)", "add(self, count: int)").replace("self.key", "self.key, 1")
STOCK_KEY = b"stock\0apples"


def test_schemas_are_numbered_and_the_cluster_knows_who_runs_them() -> None:
    cluster = Deployment()
    assert cluster.deploy(FIRST.replace("+= 1", "+= 2"), 0) == [1]
    assert cluster.deploy(WITH_NOTE, 1) == [2]
    assert [each.nodes for each in cluster.status(2).registered] == [(0, 2), (1,)]
    old, new = cluster.frontend(0).schemas, cluster.frontend(1).schemas
    assert (old.newer_nodes(), new.newer_nodes()) == ([1], [])
    cluster.nodes.kill(1)
    cluster.sleep(1)
    assert not old.newer_nodes() and old.routes.is_known("stock/annotate") and not old.routes.is_known("stock/other")


@pytest.mark.integration
def test_check_rejects_a_malformed_schema() -> None:
    cluster = Deployment()
    schema = json.loads(load(FIRST).catalogue.schema)
    schema["functions"]["stock/add"]["records"] = {}
    for text in (json.dumps(schema), '{"unknown": ' + "[" * 1_000_000):
        with pytest.raises(ValueError, match=r"fields of Stock\.add are missing|nested too deeply"):
            cluster.run(0, cluster.frontend(0).check_schema(text))


@pytest.mark.integration
def test_refused_node_fails_readiness_and_keeps_voting() -> None:
    cluster = Deployment()
    cluster.call(0, "add")
    assert cluster.deploy(RENAMED, 2) == [None]
    is_ready, details = readyz(cluster.nodes.nodes[2].status())
    assert not is_ready and "items: int was removed" in details["reasons"][0]
    assert cluster.frontend(2).schemas.is_refused and [*cluster.registry().members] == [0, 1]
    cluster.nodes.kill(1)
    assert cluster.call(0, "add") == 2
    assert cluster.deploy(FIRST, 2) == [1]
    assert readyz(cluster.nodes.nodes[2].status())[0]


@pytest.mark.integration
@pytest.mark.parametrize("addition", ["    {}: int = 0", "    def {}(self) -> None: ..."], ids=["fields", "methods"])
def test_only_one_of_two_concurrent_rollouts_is_accepted(addition: str) -> None:
    cluster = Deployment()
    cluster.restart(FIRST + addition.format("first"), 0)
    cluster.restart(FIRST + addition.format("second"), 1)
    cluster.sleep(10)
    assert {cluster.status(0).number, cluster.status(1).number} == {2, None}
    stale = ChangeSchemas(cluster.registry().group, cluster.registry().version - 1, RunSchema(0, "other"))
    assert cluster.nodes.nodes[0].members.execute(stale).problem is not None


@pytest.mark.integration
def test_new_member_with_the_older_code_does_not_reverse_a_rollout() -> None:
    cluster = Deployment(unregistered=2)
    assert [*cluster.registry().members] == [0, 1]
    assert cluster.deploy(WITH_NOTE, 0) == [2]
    assert cluster.deploy(FIRST, 2) == [None] and cluster.status(2).superseded == 1
    assert [each.nodes for each in cluster.status(0).registered] == [(1,), (0,)]
    cluster.call(2, "annotate")


@pytest.mark.integration
def test_registered_schema_starts_without_a_quorum_and_a_new_one_waits() -> None:
    cluster = Deployment()
    cluster.deploy(WITH_NOTE, 2)
    for node in range(3):
        cluster.nodes.kill(node)
    assert cluster.deploy(FIRST, 0) == [1]
    assert cluster.deploy(WITH_NOTE, 0) == [2]
    cluster.restart(WITH_NOTE + "    price: int = 0\n", 0)
    cluster.sleep(5)
    assert cluster.status(0).is_pending and cluster.frontend(0).catalogue is None
    cluster.boot(1)
    cluster.wait_for_schema(0, 3)


@pytest.mark.integration
@pytest.mark.parametrize("shard_count", [1, 4])
def test_rollback_is_accepted_until_data_needs_the_newer_schema(shard_count: int) -> None:
    cluster = Deployment()
    if shard_count > 1:
        cluster.reshard(shard_count)
    assert cluster.deploy(WITH_NOTE, 0, 1, 2) == [2, 2, 2]
    cluster.call(0, "add")
    check = cluster.check(FIRST)
    assert check == SchemaCheck(True, 1, clients=check.clients) and check.clients.order == "clients_first"
    assert cluster.deploy(FIRST, 0, 1, 2) == [3, 3, 3]
    assert cluster.call(0, "add") == 2
    assert cluster.deploy(WITH_NOTE, 0, 1, 2) == [4, 4, 4]
    cluster.call(0, "annotate", "pears")
    assert not cluster.check(FIRST).compatible
    assert cluster.deploy(FIRST, 0) == [None]
    cluster.call(1, "annotate", "plums")


@pytest.mark.integration
def test_rollback_without_conflicts_can_read_the_tasks_of_the_newer_schema() -> None:
    first = FIRST.replace("add(self)", "add(self, weight: float = 1)")
    cluster = Deployment(source=first)
    cluster.deploy(first.replace("float", "int | float"), 0, 1, 2)
    cluster.call(0, "add_later")
    cluster.deploy(first, 0, 1, 2)
    tasks = cluster.shard(0).store.tasks
    [task] = map(tasks.find, tasks.rows.keys(b"", None, 2))
    assert task is not None and task.spec.schema == 2
    assert (cluster.status(0).number or 0) >= task.spec.schema, "a worker does not read the tasks of a later schema"


@pytest.mark.integration
def test_replacing_the_only_member_with_the_newer_code_is_a_rollback() -> None:
    first = FIRST.replace("add(self)", "add(self, weight: float = 1)")
    cluster = Deployment(4, first, unregistered=3)
    cluster.deploy(first.replace("float", "int | float"), 0)
    leader = cluster.leader
    if leader != 0:
        node = cluster.nodes.nodes[leader]
        [group] = (each for each in node.groups() if each.shard is not None)
        assert cluster.run(leader, node.leader_transfer.transfer(group, "request", "a test", 0)) is None
    cluster.call(0, "add_later")
    assert cluster.deploy(first, 3) == [None]
    cluster.nodes.kill(0)
    cluster.sleep(2)
    frontend = cluster.nodes.nodes[1].cluster_frontend
    assert frontend is not None

    async def remove() -> None:
        assert (await frontend.submit(Remove(0, 0))).problem is None

    cluster.run(1, remove())
    cluster.sleep(2)
    tasks = cluster.shard(1).store.tasks
    [task] = map(tasks.find, tasks.rows.keys(b"", None, 2))
    assert task is not None and task.spec.schema == 2
    assert [cluster.status(node).number for node in (1, 2, 3)] == [3, 3, 3], "no worker can read the task"


@pytest.mark.integration
def test_schema_is_retired_once_it_has_no_data_and_no_member() -> None:
    cluster = Deployment(4)
    cluster.call(0, "add")
    cluster.nodes.kill(3)
    assert cluster.deploy(MIGRATED, 0, 1, 2) == [2, 2, 2]
    cluster.call(0, "add")
    assert cluster.deploy(WITHOUT_UPGRADE, 0) == [None]
    assert "node 3 runs" in (cluster.status(0).refusal or "")
    frontend = cluster.nodes.nodes[1].cluster_frontend
    assert frontend is not None

    async def remove() -> None:
        assert (await frontend.submit(Remove(0, 3))).problem is None

    cluster.run(1, remove())
    cluster.wait_for_schema(0, 3)
    assert cluster.status(0).registered[0].retired == ("stock",)
    assert cluster.call(0, "add") == 3


@pytest.mark.integration
def test_migration_cannot_be_dropped_while_an_old_object_remains() -> None:
    cluster = Deployment()
    cluster.call(0, "add")
    cluster.deploy(MIGRATED, 0, 1, 2)
    assert cluster.deploy(WITHOUT_UPGRADE, 0) == [None]
    assert not cluster.registry().retired
    cluster.call(1, "add")
    cluster.wait_for_schema(0, 3)


@pytest.mark.integration
def test_changed_parameters_are_refused_until_the_pending_task_is_gone() -> None:
    cluster = Deployment()
    cluster.call(0, "add_later")
    assert cluster.deploy(NEW_PARAMETER, 0) == [None]
    assert "Stock.add" in (cluster.status(0).refusal or "")
    [task_id] = cluster.shard(1).store.tasks.rows.keys(b"", None, 2)
    assert cluster.run(1, cluster.frontend(1).change_task("cancel", task_id.decode(), 5)) is None
    cluster.wait_for_schema(0, 2)


@pytest.mark.integration
def test_incompatible_code_is_accepted_if_all_nodes_restart_and_there_is_no_data() -> None:
    cluster = Deployment()
    assert not cluster.check(RENAMED).compatible
    cluster.restart(RENAMED, 0, 1, 2)
    cluster.sleep(8)
    assert [cluster.status(node).number for node in range(3)] == [2, 2, 2]
    cluster.call(0, "add")
    cluster.restart(FIRST, 0, 1, 2)
    cluster.sleep(8)
    assert all(cluster.status(node).is_refusal_final for node in range(3))


@pytest.mark.integration
def test_write_between_the_scans_refuses_the_code() -> None:
    cluster = Deployment()
    cluster.restart(NEW_PARAMETER, 0)
    cluster.simulation.step_while(lambda: 0 not in cluster.routers())
    scanner = cluster.frontend(0).schemas._scanner
    find_stored, state = scanner.find_stored, "scanning"

    async def pause_after_first_scan(*arguments: Any) -> set[SchemaPart]:
        nonlocal state
        stored = await find_stored(*arguments)
        state = "paused" if state == "scanning" else state
        while state == "paused":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return stored

    scanner.find_stored = pause_after_first_scan  # type: ignore[method-assign, assignment]
    cluster.wait_until(lambda: state == "paused")
    cluster.call(1, "add_later")
    state = "resumed"
    cluster.wait_until(lambda: cluster.status(0).refusal)
    assert not cluster.registry().retired
    cluster.call(1, "add_later", "pears")


@pytest.mark.integration
def test_fence_is_lifted_if_the_node_dies_during_a_retirement() -> None:
    cluster = Deployment()
    cluster.restart(NEW_PARAMETER, 0)
    cluster.simulation.step_while(lambda: not any(cluster.shard(node).store.fence.parts for node in (1, 2)))
    cluster.nodes.kill(0)
    assert cluster.registry(1).retirement or cluster.registry(2).retirement
    cluster.call(1, "add_later")
    assert cluster.registry(1).retirement is None and not cluster.registry(1).retired


@pytest.mark.integration
def test_schemas_survive_recovery() -> None:
    cluster = Deployment()
    cluster.call(0, "add")
    cluster.sleep(1)
    for node in range(3):
        cluster.nodes.kill(node)
    disk = cluster.nodes.disks[0]
    source = inspect_data_dir(disk)
    asyncio.run(recover(disk, source, RecoveryOptions("e" * 32, "f" * 32), "test"))
    recovered = inspect_data_dir(disk).members.schemas
    assert recovered.records == source.members.schemas.records != ()
    assert not recovered.members


@pytest.mark.integration
def test_shard_recovery_that_brings_back_a_retired_version_requires_its_migration() -> None:
    without_upgrade = FIRST.replace("Object", "Object, version=2")
    migrated = without_upgrade + "    @classmethod\n    def __upgrade__(cls, state, version): state['items'] *= 100\n"
    cluster = Deployment(5)
    cluster.reshard(2)
    members = cluster.nodes.nodes[0].members
    assert members.shard_map is not None
    survivor, *lost = replica_sets(members)[members.shard_map.owner(key_slot("apples"))].nodes
    node, other = (node for node in range(5) if node not in (survivor, *lost))
    cluster.call(node, "add")
    cluster.restart(migrated, *range(5))
    cluster.sleep(5)
    cluster.nodes.kill(survivor)
    assert cluster.call(node, "add") == 101
    cluster.restart(without_upgrade, node, other, *lost)
    cluster.wait_until(lambda: all(each in cluster.routers() and cluster.status(each).number for each in (node, other)))
    for each in lost:
        cluster.nodes.kill(each)
    cluster.restart(without_upgrade, survivor)
    cluster.wait_until(lambda: survivor in cluster.routers() and cluster.status(survivor).number)

    cluster.run(node, cluster.nodes.nodes[node].shard_operations.recover(lost, 1_000))
    cluster.wait_until(lambda: cluster.nodes.nodes[node].members.sharding.active_recovery is None)
    problem = cluster.run(node, cluster.frontend(node).call(ObjectName("stock", "apples"), "add", b"{}")).problem
    assert problem is not None and "stored with schema 1" in problem.message
    assert cluster.call(node, "add", "pears") == 1
    assert "__upgrade__() was removed" in cluster.check(without_upgrade, node).problems[0]
    assert not cluster.check(without_upgrade + "    note: str = ''", node).compatible

    cluster.deploy(migrated, node, other, survivor)
    assert cluster.call(node, "add") == 101
    assert None not in cluster.deploy(without_upgrade, node)
    assert not cluster.registry(node).unconfirmed


@pytest.mark.integration
def test_fence_rejects_commits_and_survives_snapshots_and_slot_moves() -> None:
    cluster = Deployment()
    cluster.call(0, "add")
    row = cluster.shard(cluster.leader).store.objects.get(STOCK_KEY)
    assert row is not None
    commit, fence = Commit((), ((STOCK_KEY, row[1]),)), SchemaFence(5, (SchemaPart(1, "stock"),))

    def apply(store: ObjectsStore, *commands: object) -> list[Any]:
        return store.apply([msgspec.msgpack.encode(command) for command in commands], 1)

    source, loaded, target = ObjectsStore(), ObjectsStore(), ObjectsStore(1)
    apply(source, SetFence(fence), SetFence(SchemaFence(4)))
    loader = loaded.restore()
    for chunk in source.snapshot():
        loader.feed(chunk)
    loader.finish()
    apply(target, Adopt(SlotMove(2, 0, 1, 0, SLOT_COUNT), source=source.source_state()))
    for store in (source, loaded, target):
        assert apply(store, commit, Prepare(Attempt(b"a", 0, 9), commit)) == [Aborted(AbortReason.RETIRED_SCHEMA)] * 2
    assert apply(source, SetFence(SchemaFence(6)), commit) == [0, 1]


@pytest.mark.integration
@pytest.mark.parametrize("signature", ["(self) -> list[Size]", "(self, size: Size) -> None"])
def test_positional_fields_that_clients_use_cannot_be_reordered(signature: str) -> None:
    def source(*names: str) -> str:
        size = "import typing\nclass Size(typing.NamedTuple):\n" + "".join(f"    {name}: int = 0\n" for name in names)
        return f"{size}{FIRST}\n    def measure{signature}: ...\n"

    cluster = Deployment()
    assert cluster.deploy(source("width", "height"), 0) == [2]
    assert cluster.deploy(source("height", "width"), 0) == [None]
    assert "Size.height has taken the position" in str(cluster.status(0).refusal)
    assert cluster.deploy(source("width", "height", "depth"), 0) != [None]
