"""Tests which commands of the objects service a full disk accepts, and how it refuses the others."""

from __future__ import annotations

import msgspec
import pytest

from quorate.node.replication.space_limits import SpaceLimits
from quorate.objects.protocol.messages import DISK_FULL, OUT_OF_DESCRIPTORS, ObjectName
from quorate.objects.protocol.slots import key_slot
from quorate.services.api import RejectReason
from quorate.services.objects.store.commands import (
    Attempt,
    Commit,
    Decide,
    Postpone,
    Prepare,
    Resolve,
    RetryTask,
    StartAttempt,
    is_cleanup,
)
from tests.support.eventual_cluster import EventualCluster
from tests.support.objects_cluster import ObjectsCluster, sharded_cluster

TARGET = ObjectName("cell", "key")
ATTEMPT = Attempt(b"attempt", 0, 0)
READS = ((b"key", 1),)
WRITE, DELETION = Commit(READS, ((b"key", b"state"),)), Commit(READS, ((b"key", None),))


@pytest.mark.parametrize(
    ("command", "is_accepted"),
    [
        pytest.param(WRITE, False, id="write"),
        pytest.param(DELETION, True, id="deletion"),
        pytest.param(Commit(READS, results=((b"id", b"result"),)), False, id="call that stores only its result"),
        pytest.param(Commit(((b"key", 0),), DELETION.writes), False, id="deletion of a missing object"),
        pytest.param(Prepare(ATTEMPT, WRITE), False, id="prepared write"),
        pytest.param(Prepare(ATTEMPT, DELETION), True, id="prepared deletion"),
        pytest.param(msgspec.structs.replace(WRITE, attempt=ATTEMPT), False, id="decision that writes"),
        pytest.param(Commit(READS, attempt=ATTEMPT), True, id="decision that only reads"),
        pytest.param(Resolve(ATTEMPT.id, True), True, id="outcome of a transaction"),
        pytest.param(Decide(ATTEMPT), True, id="abort of a transaction"),
        pytest.param(StartAttempt("task", 1, 7), False, id="start of an activity"),
        pytest.param(StartAttempt("task", 1, 7, is_renewal=True), True, id="renewal of an activity"),
        pytest.param(Commit((), completed_tasks=("task",)), True, id="success of an activity"),
        pytest.param(Postpone("task", 0, attempt_id=7), True, id="failure of an activity"),
        pytest.param(msgspec.structs.replace(WRITE, completed_tasks=("task",)), False, id="scheduled write"),
        pytest.param(RetryTask("task"), False, id="retry of a task"),
    ],
)
def test_full_disk_accepts_only_deletions_and_admitted_work(command: object, is_accepted: bool) -> None:
    assert is_cleanup(command) is is_accepted


@pytest.mark.integration
@pytest.mark.parametrize("full_shard", [0, 1])
def test_transaction_with_a_full_shard_is_refused_and_logs_nothing(
    full_shard: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of the two shards is the primary, and the other is a participant."""
    cluster = sharded_cluster(6, 2)
    shard_map = cluster.frontend(0).locator.map
    keys = [next(key for n in range(99) if shard_map.owner(key_slot(key := f"k{n}")) == shard) for shard in (0, 1)]
    other_leader = cluster.leader_of(1 - full_shard)
    for node in cluster.replicas(full_shard).keys() - cluster.replicas(1 - full_shard).keys():
        cluster.nodes.disks[node].capacity_bytes = cluster.nodes.disks[node].used_bytes()
    cluster.sleep(5)
    group = cluster.nodes.group(cluster.leader_of(full_shard), shard_map.groups[full_shard])
    assert group is not None and not group.has_space_for(1)
    index = group.applied_index
    for shortage, name in (RejectReason.DISK_FULL, DISK_FULL), (RejectReason.OUT_OF_DESCRIPTORS, OUT_OF_DESCRIPTORS):
        for instance in cluster.nodes.nodes.values():
            monkeypatch.setattr(instance.disk_space, "storage_shortage", lambda shortage=shortage: shortage)
        for source, target in (keys, keys[::-1]):
            problem = cluster.move(other_leader, source, target, 0).problem
            assert problem is not None and problem.name == name and shortage.value in problem.message
    cluster.sleep(1)
    assert group.applied_index == index


def test_full_disk_is_reported_and_stores_nothing_for_a_missing_object(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ObjectsCluster()
    node = cluster.leader
    assert cluster.add(node, TARGET, 1).problem is None
    monkeypatch.setattr(cluster.nodes.nodes[node].disk_space, "limits", lambda _: SpaceLimits(0, 10_000))
    for result in (cluster.add(node, TARGET, 1), cluster.move(node, "key", "other", 1)):
        assert result.problem is not None and result.problem.name == DISK_FULL
    assert cluster.run(node, cluster.frontend(node).delete(TARGET)).value == b"true"
    revision = cluster.shard(node).store.revision
    assert cluster.run(node, cluster.frontend(node).delete(TARGET)).value == b"false"
    problem = cluster.run(node, cluster.frontend(node).delete(TARGET, request_id="own-key-1", is_retry=True)).problem
    assert problem is not None and problem.code == "unknown" and RejectReason.DISK_FULL.value in problem.message
    assert cluster.shard(node).store.revision == revision


def test_follower_without_any_space_forwards_a_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ObjectsCluster()
    node = cluster.follower
    assert cluster.add(node, TARGET, 1).problem is None
    cluster.sleep(1)
    monkeypatch.setattr(cluster.nodes.nodes[node].disk_space, "limits", lambda _: SpaceLimits(0, 0))
    assert cluster.run(node, cluster.frontend(node).delete(TARGET)).value == b"true"


def test_refusal_of_an_eventual_write_says_what_to_free(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = EventualCluster(1)
    monkeypatch.setattr(cluster.nodes.nodes[0].disk_space, "limits", lambda _: SpaceLimits(0, 10_000))
    problem = cluster.call(0, "key", "view").problem
    assert problem is not None and problem.name == DISK_FULL and "delete data" in problem.message


def test_full_follower_forwards_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ObjectsCluster()
    node = cluster.follower
    cluster.sleep(1)
    monkeypatch.setattr(cluster.nodes.nodes[node].disk_space, "limits", lambda _: SpaceLimits(0, 10_000))
    assert cluster.move(node, "key", "other", 0).problem is None


def test_deletion_that_never_fits_is_refused_before_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ObjectsCluster()
    assert cluster.add(cluster.leader, TARGET, 1).problem is None
    for instance in cluster.nodes.nodes.values():
        monkeypatch.setattr(instance.disk_space, "limits", lambda _: SpaceLimits(0, 0))
    for node in (cluster.leader, cluster.follower):
        problem = cluster.run(node, cluster.frontend(node).delete(TARGET, timeout_s=1)).problem
        assert problem is not None and problem.name == DISK_FULL
