"""Tests that `limits.quota_bytes` bounds the memory used by objects and their tasks."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from itertools import count

import msgspec
import pytest

import quorate
from quorate.node.sharding.decisions import plan
from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import key_slot
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.common.quota import NodeUsage, StorageQuota, Usage
from quorate.services.common.shard_map import MoveObstacle
from quorate.services.membership.commands import CreateGroup, DropGroup
from quorate.services.objects.execution.quota import NodeQuota, Quota
from quorate.services.objects.store.commands import OPAQUE_PREFIX, Commit, Task
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.tasks.task_scheduler import MAX_CONCURRENT_CALLS
from tests.support.objects.resharding import CELLS, MOVING, STAYING
from tests.support.objects_cluster import APPLES, PEARS, Cell, ObjectsCluster, SynchronizedCluster, sharded_cluster

pytestmark = pytest.mark.integration


LARGE = ObjectName("cell", "large")


def exhaust_quota(cluster: ObjectsCluster) -> None:
    assert cluster.run(0, cluster.frontend(0).call(LARGE, "grow", b'{"bytes": 100000}')).problem is None


def scheduling_arguments(*calls: tuple[int, str, dict[str, int]]) -> bytes:
    """Return arguments for `add` that schedule `calls`, each given as (time, path, arguments)."""
    return json.dumps({"n": 0, "later": [{"at_ms": at, "url": url, "body": body} for at, url, body in calls]}).encode()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_growth_is_rejected_while_the_quota_is_exhausted(role: str) -> None:
    cluster = ObjectsCluster(quota_bytes=100_000)
    node = getattr(cluster, role)
    cluster.add(node, APPLES, 5)
    exhaust_quota(cluster)
    cluster.add(node, APPLES, 0)
    assert cluster.shard(node).context.config.quota.is_reached()
    for rejected in (
        cluster.add(node, PEARS, 1),
        cluster.move(node, "apples", "pears", 1),
        cluster.run(node, cluster.frontend(node).call(APPLES, "grow", b'{"bytes": 5000}')),
    ):
        assert rejected.problem is not None and rejected.problem.code == "unavailable"
        assert "limits.quota_bytes" in rejected.problem.message
    assert cluster.add(node, APPLES, 1).value == b"6", "a change that does not grow the object is allowed"
    assert cluster.run(node, cluster.frontend(node).delete(LARGE)).value == b"true"
    assert cluster.move(node, "apples", "pears", 1).value == b"[5,1]"
    assert not cluster.shard(node).context.config.quota.is_reached()


def test_call_over_quota_does_not_fail_the_rest_of_its_batch() -> None:
    cluster = ObjectsCluster(quota_bytes=100_000)
    cluster.add(0, APPLES, 5)
    exhaust_quota(cluster)
    machine, frontend = cluster.nodes.machine(cluster.leader), cluster.frontend(cluster.leader)
    calls = [
        cluster.simulation.start(machine, frontend.call(APPLES, method, arguments))
        for method, arguments in (("add", b'{"n": 1}'), ("grow", b'{"bytes": 5000}'), ("count", b"{}"))
    ]
    cluster.simulation.step_while(lambda: not all(call.done() for call in calls))
    assert [call.result().value for call in calls] == [b"6", b"", b"6"]


def test_tasks_over_quota_do_not_block_a_task_that_frees_space() -> None:
    cluster = ObjectsCluster(quota_bytes=100_000)
    cluster.add(0, APPLES, 5)
    due_ms = cluster.time_ms() + 2_000
    growth_tasks = [(due_ms, f"/cell/new{number}/grow", {"bytes": 200}) for number in range(MAX_CONCURRENT_CALLS)]
    cluster.run(
        0,
        cluster.frontend(0).call(
            APPLES, "add", scheduling_arguments(*growth_tasks, (due_ms + 1, "/cell/large/grow", {"bytes": 0}))
        ),
    )
    exhaust_quota(cluster)
    assert len(cluster.shard(cluster.leader).store.objects) == 2
    until_s = cluster.simulation.now_s + 15
    cluster.simulation.step_while(lambda: cluster.simulation.now_s < until_s)
    assert len(cluster.shard(cluster.leader).store.objects) == MAX_CONCURRENT_CALLS + 2


def test_replacing_a_named_task_is_allowed_over_quota() -> None:
    store = ObjectsStore()
    timer, other = (Commit((), tasks=(Task(TaskSpec(1, "/cell/a/add", b"{}", name=name)),)) for name in "ab")
    store.apply([msgspec.msgpack.encode(timer)], 0)
    quota = Quota(store, NodeQuota(StorageQuota(1), lambda shard: ()), lambda: 0)
    assert not quota.rejects(timer) and quota.rejects(other)


def test_quota_limits_the_total_of_the_shards_on_a_node() -> None:
    cluster = sharded_cluster(3, 4, quota_bytes=100_000)
    problems = []
    for number in range(20):
        call = cluster.frontend(0).call(ObjectName("cell", str(number)), "grow", b'{"bytes": 10000}')
        problems.append(cluster.run(0, call).problem)
        cluster.sleep(0.3)
    assert [problem and problem.name for problem in problems] == [None] * 10 + ["OverQuota"] * 10
    assert cluster.run(0, cluster.frontend(0).delete(ObjectName("cell", "0"))).value == b"true"
    cluster.sleep(0.3)
    assert cluster.add(0, APPLES, 1).problem is None


def test_shards_stop_growing_when_a_follower_is_full_of_other_shards() -> None:
    cluster = sharded_cluster(5, 5, quota_bytes=100_000)
    full = cluster.leader_of(0)
    quota = cluster.shard(full).context.config.quota
    quota.measure = lambda: quota.own_limit_bytes
    cluster.sleep(2)
    followed = [shard for shard in cluster.frontend(full).shards if cluster.leader_of(shard) != full]
    exhausted = {shard for shard in range(5) if cluster.shard(cluster.leader_of(shard), shard).quota.is_exhausted()}
    assert exhausted and exhausted <= {*followed}
    quotas = [cluster.shard(cluster.leader_of(shard), shard).quota for shard in exhausted]
    assert not any(each.is_far_exceeded() for each in quotas)
    quota.measure = lambda: quota.hard_limit_bytes
    cluster.wait_until(lambda: all(each.is_far_exceeded() for each in quotas))
    quota.measure = lambda: 0
    cluster.wait_until(lambda: not any(r.quota.is_exhausted() for s in range(5) for r in cluster.replicas(s).values()))


def test_high_usage_of_several_shards_is_reported_at_once() -> None:
    cluster = sharded_cluster(3, 2, quota_bytes=64_000)
    cluster.sleep(2)
    quota, view = (cluster.shard(node).context.config.quota for node in (1, 0))
    quota.measure_shards = lambda: {0: 20_000, 1: 20_000}
    cluster.sleep(1)
    for used_bytes in range(50_000, 56_000, 1_000):
        quota.measure = partial(int, used_bytes)
        cluster.sleep(0.1)
        assert view.usage.nodes[1].used_bytes == used_bytes


def test_reported_sizes_of_shards_are_rounded_up() -> None:
    cluster = sharded_cluster(3, 2, quota_bytes=1_024_000)
    cluster.shard(1).context.config.quota.own_limit_bytes = 1 << 30  # The smallest quota sets the unit.
    cluster.shard(1).context.config.quota.measure_shards = lambda: {0: 1_001, 1: 2_000}
    cluster.sleep(1)
    assert cluster.shard(0).context.config.quota.usage.nodes[1].shard_bytes == {0: 2_000, 1: 2_000}


def test_rounding_of_sizes_does_not_depend_on_the_placement() -> None:
    """Otherwise a move would change the sizes for which it was planned, and the replica could move back."""
    cluster = sharded_cluster(6, 2, quota_bytes=2_048_000)
    cluster.wait_until(lambda: cluster.replicas(0).keys().isdisjoint(cluster.replicas(1)))
    (node, replica), (_, other) = (next(iter(cluster.replicas(shard).items())) for shard in (0, 1))
    other.context.config.quota.own_limit_bytes = 1_024_000
    replica.context.config.quota.measure_shards = lambda: {0: 1}
    cluster.sleep(10)
    assert other.context.config.quota.usage.nodes[node].shard_bytes == {0: 1_000}


def test_node_whose_small_quota_has_filled_the_others_can_be_drained() -> None:
    cluster = sharded_cluster(4, 8, quota_bytes=3_000_000)
    operations = cluster.nodes.nodes[0].shard_operations
    for cell in CELLS:
        assert cluster.run(0, cluster.frontend(0).call(cell, "grow", b'{"bytes": 4000}')).problem is None
    next(each[3] for each in map(cluster.replicas, range(8)) if 3 in each).context.config.quota.own_limit_bytes = 4000
    cluster.wait_until(lambda: len(operations.health().full) == 4)
    cluster.run(0, operations.drain(3))
    cluster.wait_until(lambda: not any(3 in cluster.replicas(shard) for shard in range(8)))
    cluster.wait_until(lambda: cluster.add(0, PEARS, 1).problem is None)


def test_full_node_stops_no_shard_while_it_is_down() -> None:
    cluster = sharded_cluster(5, 5, quota_bytes=100_000)
    full = cluster.leader_of(0)
    cluster.shard(full).context.config.quota.measure = lambda: 100_000
    others = [replica.quota for s in range(5) for node, replica in cluster.replicas(s).items() if node != full]
    cluster.wait_until(lambda: any(quota.is_exhausted() for quota in others))
    cluster.nodes.kill(full)
    cluster.wait_until(lambda: not any(quota.is_exhausted() for quota in others))


def test_updates_use_the_headroom_and_deletion_works_at_the_hard_limit() -> None:
    cluster = ObjectsCluster(quota_bytes=100_000, node_count=1)
    cluster.add(0, APPLES, 5)
    exhaust_quota(cluster)
    frontend, quota = cluster.frontend(0), cluster.shard(0).quota
    arguments = scheduling_arguments((0, "/cell/pears/add", {"n": 1}))
    assert cluster.run(0, frontend.call(APPLES, "add", arguments)).problem is None
    cluster.wait_until(lambda: len(cluster.shard(0).store.objects) == 3)
    results = [cluster.run(0, frontend.call(APPLES, "grow", b'{"bytes": %d}' % (1_000 * n))) for n in range(1, 16)]
    assert results[10].problem is None and results[-1].problem is not None
    assert 112_500 <= quota.used_bytes() < 114_000
    assert quota.rejects(Commit((), results=((OPAQUE_PREFIX + b"key", b"result"),)))
    assert cluster.run(0, frontend.delete(APPLES, request_id="opaque-key")).value == b"true"


@quorate.transaction
async def rename(t: quorate.Transaction, source: str, to: str) -> None:
    old = await t.get(Cell, source)
    (await t.get(Cell, to)).add(old.count())
    t.delete(old)


def test_participants_apply_the_quota_to_the_purpose_of_the_whole_transaction() -> None:
    cluster = sharded_cluster(3, 2, quota_bytes=100_000, served=(Cell, rename))
    frontend = cluster.frontend(0)
    keys = [next(key for key in map(str, count()) if frontend.locator.map.owner(key_slot(key)) == s) for s in (0, 1)]
    cluster.add(0, ObjectName("cell", keys[0]), 5)
    exhaust_quota(cluster)
    cluster.sleep(1)
    assert cluster.add(0, ObjectName("cell", keys[1]), 5).problem is not None
    for source, to in [keys, keys[::-1]] * 4:
        assert cluster.run(0, frontend.run("rename", json.dumps({"source": source, "to": to}).encode())).problem is None


@quorate.activity
async def export(text: str) -> None:
    pass


class Report(quorate.Object):
    is_exported: bool = False

    def start(self) -> None:
        self.later(1).run(export, "x" * 120_000).then(Report.finish)

    def finish(self, result: None) -> None:
        self.is_exported = True


def test_tasks_with_callbacks_drain_if_they_fill_the_headroom_themselves() -> None:
    cluster = SynchronizedCluster(quota_bytes=100_000, node_count=1, served=(Report, export))
    assert cluster.run(0, cluster.frontend(0).call(ObjectName("report", "a"), "start", b"{}")).problem is None
    assert cluster.shard(0).quota.is_far_exceeded()
    cluster.wait_until(lambda: not cluster.shard(0).quota.is_exhausted(), 10)


def test_results_make_room_for_objects_but_the_newest_stay() -> None:
    cluster = SynchronizedCluster(quota_bytes=110_000, node_count=1)
    exhaust_quota(cluster)
    for _ in range(300):
        assert cluster.add(0, APPLES, 1).problem is None
        cluster.sleep(0.01)
    assert cluster.add(0, PEARS, 1).problem is None
    cluster.sleep(20)
    assert cluster.shard(0).store.results.rows.memory_bytes() > 110_000 // 9


def test_results_are_evicted_early_and_then_stop_counting() -> None:
    cluster = ObjectsCluster(quota_bytes=10_000)
    leader = cluster.leader
    problems = [cluster.add(leader, APPLES, 1).problem for _ in range(60)]
    assert problems[0] is None and problems[-1] is not None and problems[-1].name == "OverQuota"
    assert cluster.shard(leader).context.config.quota.is_reached()
    assert cluster.run(leader, cluster.frontend(leader).delete(APPLES)).problem is None
    cluster.wait_until(lambda: not cluster.shard(leader).quota.is_half_used(), 15)
    assert cluster.add(leader, APPLES, 1).problem is None


@pytest.mark.parametrize("is_opaque", [True, False])
def test_results_that_cannot_be_evicted_do_not_fill_the_quota(is_opaque: bool) -> None:
    cluster = ObjectsCluster(quota_bytes=10_000, node_count=1)
    prefix = "opaque" if is_opaque else cluster.time_ms() + 3_600_000
    problems = [cluster.add(0, APPLES, 1, f"{prefix}-{number:08}").problem for number in range(60)]
    assert problems[0] is None and problems[-1] is not None
    assert problems[-1].name == ("IdempotencyCacheFull" if is_opaque else "RequestTooOld")
    cluster.sleep(120)
    assert cluster.add(0, PEARS, 1).problem is None


@pytest.mark.parametrize("is_transaction", [False, True])
def test_deletions_with_future_ids_do_not_fill_the_quota(is_transaction: bool) -> None:
    cluster = ObjectsCluster(quota_bytes=10_000, node_count=1, served=(Cell, rename))
    frontend, keys = cluster.frontend(0), ["apples", "pears"]
    cluster.add(0, APPLES, 1)
    for number in range(60):
        request_id = f"{cluster.time_ms() + 3_600_000}-{number:08}"
        if is_transaction:
            arguments = json.dumps({"source": keys[number % 2], "to": keys[1 - number % 2]}).encode()
            problem = cluster.run(0, frontend.run("rename", arguments, request_id=request_id)).problem
        else:
            problem = cluster.run(0, frontend.delete(PEARS, request_id=request_id)).problem
        if problem is not None:
            break
    assert problem is not None and problem.code == "too_old"
    assert not cluster.shard(0).quota.is_half_used()
    assert cluster.run(0, frontend.delete(APPLES)).problem is None


def test_full_quota_is_reported_to_a_client_with_a_fast_clock() -> None:
    cluster = ObjectsCluster(quota_bytes=100_000, node_count=1)
    exhaust_quota(cluster)
    request_id = f"{cluster.time_ms() + 3_600_000}-abcdefgh"
    problem = cluster.add(0, APPLES, 1, request_id).problem
    assert problem is not None and problem.name == "OverQuota"


def test_call_is_not_repeated_after_the_early_eviction_of_its_result() -> None:
    cluster = SynchronizedCluster(quota_bytes=10_000, node_count=1)
    request_id = f"{cluster.time_ms()}-abcdefgh"
    assert cluster.add(0, PEARS, 1, request_id).value == b"1"
    for _ in range(60):
        cluster.add(0, APPLES, 1)
    cluster.sleep(2)
    problem = cluster.add(0, PEARS, 1, request_id).problem
    assert problem is not None and problem.code == "too_old"
    assert cluster.add(0, PEARS, 0).value == b"1"


def test_other_shards_limit_a_slot_move_only_if_its_source_is_on_another_node() -> None:
    quota = Quota(ObjectsStore(), NodeQuota(StorageQuota(1_000), lambda shard: ()), lambda: 0)
    quota.node.storage.measure = lambda: 900
    has_room_for = partial(quota.has_room_for, 200, own_node=0, is_sure=False)
    assert has_room_for([1]) and not has_room_for([0])


@pytest.mark.parametrize(("next_version", "unreported_bytes"), [(1, 0), (2, 100), (3, 700)])
def test_batches_count_against_a_peer_until_it_reports(next_version: int, unreported_bytes: int) -> None:
    """A batch that went to another leader could have been all the data."""
    storage = StorageQuota(1_000)
    storage.usage = Usage(
        {1: NodeUsage(1_000, used_bytes=200, shard_bytes={0: 200}), 2: NodeUsage(1, shard_bytes={1: 400})}
    )
    quota = Quota(ObjectsStore(), NodeQuota(storage, lambda shard: ()), lambda: 0)
    quota.node.count_offer(1, 100)
    quota.node.count_offer(next_version, 50)
    has_room_for = partial(quota.has_room_for, receivers=[1], own_node=0, is_sure=True)
    assert has_room_for(800 - unreported_bytes) and not has_room_for(801 - unreported_bytes)
    storage.usage = Usage({1: NodeUsage(1_000, used_bytes=200, moved_bytes=storage.moved_bytes)})
    assert has_room_for(800)


def test_slots_do_not_move_to_a_full_follower() -> None:
    cluster = sharded_cluster(5, 2, quota_bytes=100_000)
    cluster.add(0, MOVING[0], 1)
    cluster.wait_until(lambda: cluster.leader_of(0) != cluster.leader_of(1))  # Balancing must not promote the follower.
    full = min(cluster.replicas(0).keys() - cluster.replicas(1).keys() - {cluster.leader_of(0)})
    quota = cluster.shard(full).context.config.quota
    quota.measure = lambda: quota.own_limit_bytes
    cluster.sleep(2)
    cluster.start_reshard(1)
    sources = cluster.replicas(1).values()
    cluster.wait_until(lambda: any(source.stats()["move_obstacle"] == MoveObstacle.QUOTA for source in sources), 10)
    quota.measure = lambda: 0
    cluster.wait_until(lambda: cluster.is_resharded(1))


def assert_merge_does_not_overfill_a_follower(cluster: ObjectsCluster, room_bytes: int) -> None:
    cluster.sleep(2)
    sources = [replica for shard in (1, 2, 3) for replica in cluster.replicas(shard).values()]
    follower = max(cluster.replicas(0).keys() - {cluster.leader_of(0)})
    quota = cluster.shard(follower).context.config.quota
    measure, other_bytes = quota.measure, quota.limit_bytes - quota.measure() - room_bytes
    quota.measure = lambda: measure() + other_bytes
    cluster.sleep(1)
    cluster.start_reshard(1)
    cluster.wait_until(
        lambda: cluster.is_resharded(1) or any(s.mover.stats()["move_obstacle"] == MoveObstacle.QUOTA for s in sources)
    )
    assert 0 < quota.limit_bytes - quota.measure() < 12_000
    quota.measure = measure
    cluster.wait_until(lambda: cluster.is_resharded(1))


def test_consecutive_batches_of_slots_do_not_overfill_a_follower() -> None:
    """The follower has room for either of the two shards that it lacks, but not for both."""
    cluster = sharded_cluster(6, 4, quota_bytes=1_000_000)
    for cell in CELLS:
        assert cluster.run(0, cluster.frontend(0).call(cell, "grow", b'{"bytes": 1000}')).problem is None
    assert_merge_does_not_overfill_a_follower(cluster, room_bytes=12_000)


def test_batches_after_an_oversized_slot_do_not_overfill_a_follower() -> None:
    cluster = sharded_cluster(6, 2, quota_bytes=1_000_000)
    cluster.wait_until(lambda: cluster.replicas(0).keys().isdisjoint(cluster.replicas(1)))
    for replica in (*cluster.replicas(0).values(), *cluster.replicas(1).values()):
        replica.store.move_size_divisor = 200
    first = min(MOVING, key=lambda cell: key_slot(cell.key))
    for cell in MOVING:
        arguments = json.dumps({"bytes": 200_000 if cell == first else 3000}).encode()
        assert cluster.run(0, cluster.frontend(0).call(cell, "grow", arguments)).problem is None
    assert_merge_does_not_overfill_a_follower(cluster, room_bytes=210_000)


@pytest.mark.parametrize("has_reports", [True, False])
def test_replica_that_does_not_fit_into_the_quota_is_not_moved(has_reports: bool) -> None:
    cluster = sharded_cluster(6, 2, quota_bytes=100_000)
    cluster.wait_until(lambda: cluster.replicas(0).keys().isdisjoint(cluster.replicas(1)))
    for cell in (STAYING[0], MOVING[0]):
        assert cluster.run(0, cluster.frontend(0).call(cell, "grow", b'{"bytes": 68000}')).problem is None
    cluster.sleep(2)
    if not has_reports:  # The node has just started.
        cluster.nodes.nodes[0].quotas._nodes["objects"].clear()
        controller = cluster.nodes.nodes[0]._admin.placement
        controller.reports.clear()
        controller.live_since_ms.clear()
    with pytest.raises(Exception, match="has no room for the shard"):
        cluster.run(0, cluster.nodes.nodes[0].shard_operations.move(1, cluster.leader_of(1), cluster.leader_of(0)))


def test_node_that_a_move_has_overfilled_gives_up_a_replica() -> None:
    cluster = sharded_cluster(6, 2, quota_bytes=100_000)
    cluster.wait_until(lambda: cluster.replicas(0).keys().isdisjoint(cluster.replicas(1)))
    for cell in (STAYING[0], MOVING[0]):
        assert cluster.run(0, cluster.frontend(0).call(cell, "grow", b'{"bytes": 68000}')).problem is None
    operations, target = cluster.nodes.nodes[0].shard_operations, cluster.leader_of(0)
    operations.plan = partial(plan, cluster.nodes.nodes[0].members, operations.health(), Usage())  # Without sizes.
    cluster.run(0, operations.move(1, cluster.leader_of(1), target))
    cluster.wait_until(lambda: target in cluster.replicas(0) and target in cluster.replicas(1))
    cluster.wait_until(lambda: cluster.replicas(0).keys().isdisjoint(cluster.replicas(1)))
    cluster.sleep(2)
    for cell in (STAYING[1], MOVING[1]):
        assert cluster.add(0, cell, 1).problem is None


def test_drain_does_not_overfill_a_node_with_the_small_quota_of_its_new_peer() -> None:
    cluster = sharded_cluster(6, 2, quota_bytes=1_000_000)
    cluster.wait_until(lambda: cluster.replicas(0).keys().isdisjoint(cluster.replicas(1)))
    small, source, _ = cluster.replicas(0)
    cluster.replicas(0)[small].context.config.quota.own_limit_bytes = 100_000
    assert cluster.run(0, cluster.frontend(0).call(MOVING[0], "grow", b'{"bytes": 200000}')).problem is None
    cluster.sleep(2)
    with pytest.raises(ClusterChangeError, match="has no room"):
        cluster.run(0, cluster.nodes.nodes[0].shard_operations.drain(source))
    cluster.run(0, cluster.nodes.nodes[0].shard_operations.drain(small))
    cluster.wait_until(lambda: small not in cluster.replicas(0))
    cluster.sleep(2)
    for cell in (STAYING[1], MOVING[1]):
        assert cluster.add(0, cell, 1).problem is None


def test_reshard_waits_for_the_report_of_a_full_node_that_has_just_connected() -> None:
    cluster = sharded_cluster(4, 2, quota_bytes=100_000)
    full = min(range(1, 4), key=lambda node: sum(node in cluster.replicas(shard) for shard in (0, 1)))
    hosted = next(replicas[full] for shard in (0, 1) if full in (replicas := cluster.replicas(shard)))
    hosted.context.config.quota.measure = lambda: 100_000
    cluster.sleep(2)
    controller = cluster.nodes.nodes[0]._admin.placement
    assert controller.health().full == {full}
    del controller.reports[full], controller.live_since_ms[full], cluster.nodes.nodes[0].quotas._nodes["objects"][full]
    cluster.run(0, cluster.nodes.nodes[0].shard_operations.reshard(3))
    cluster.wait_until(lambda: len(cluster.replicas(2)) == 3)
    assert full not in cluster.replicas(2)


def test_only_commands_that_place_replicas_wait_for_usage_reports() -> None:
    cluster = sharded_cluster(4, 2)
    operations = cluster.nodes.nodes[0].shard_operations
    operations.plan = partial(plan, cluster.nodes.nodes[0].members, operations.health(), Usage(awaited=frozenset([2])))
    cluster.run(0, operations.set_leader_zone(""))
    cluster.run(0, operations.drain(1, cancel=True, dry_run=True))
    for command in (operations.rebalance, partial(operations.reshard, 3), partial(operations.drain, 1)):
        with pytest.raises(ClusterChangeError, match="nothing was changed"):
            cluster.run(0, command())


def test_node_that_a_moved_replica_overfills_reports_it_and_accepts_deletions(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "quorate.node.quotas")
    cluster = sharded_cluster(6, 2, quota_bytes=100_000)
    cluster.wait_until(lambda: cluster.replicas(0).keys().isdisjoint(cluster.replicas(1)))
    for cell in (STAYING[0], MOVING[0]):
        assert cluster.run(0, cluster.frontend(0).call(cell, "grow", b'{"bytes": 68000}')).problem is None
    target, source = cluster.leader_of(0), cluster.leader_of(1)
    cluster.run(0, cluster.nodes.nodes[0].shard_operations.move(1, source, target))
    cluster.run(0, cluster.nodes.nodes[0].shard_operations.drain(source))  # No node has room for a replica now.
    cluster.wait_until(lambda: "objects has reached its storage quota" in caplog.text)
    cluster.wait_until(cluster.shard(target).quota.is_far_exceeded)
    assert cluster.run(0, cluster.frontend(0).delete(MOVING[0])).value == b"true"
    cluster.wait_until(lambda: "objects is below its storage quota" in caplog.text)
    assert cluster.add(0, APPLES, 1).problem is None


def test_node_that_was_full_when_its_reports_stopped_can_take_shards() -> None:
    cluster = sharded_cluster(3, 2, quota_bytes=100_000)
    exhaust_quota(cluster)
    operations = cluster.nodes.nodes[0].shard_operations
    cluster.wait_until(lambda: len(operations.health().full) == 3)
    frontend = cluster.nodes.nodes[0].cluster_frontend
    assert frontend is not None

    async def disable_objects() -> None:
        assert frontend.store.shard_map is not None
        await frontend.submit(CreateGroup("zookeeper", "raft"))  # The last service cannot be disabled.
        await asyncio.sleep(3)
        assert (await frontend.submit(DropGroup(frontend.store.shard_map.groups[0]))).problem is None

    cluster.run(0, disable_objects())
    cluster.wait_until(lambda: not operations.health().full, 5)
