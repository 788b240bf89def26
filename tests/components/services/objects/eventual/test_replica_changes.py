"""Tests that `quorum` and `all` keep their guarantees while members change and shards move, on simulated nodes."""

from __future__ import annotations

import json

import pytest

from quorate.net.peer.handshake_messages import RejectionCode
from quorate.node.admin.health import readyz_eventual
from quorate.node.membership.peer_admission import RemovedFromClusterError
from quorate.objects.protocol.slots import key_slot
from quorate.services.membership.commands import Add, Remove
from quorate.services.objects.eventual.repair.anti_entropy import AntiEntropy
from quorate.services.objects.eventual.repair.catch_up import covers_earlier_views
from quorate.services.objects.eventual.requests import EventualOptions, Replicas
from quorate.services.objects.eventual.views import View, ViewHistories, ViewHistory
from tests.support.eventual_cluster import EventualCluster, fail_pull

KEYS = [f"k{number}" for number in range(16)]


def replicas_of(cluster: EventualCluster, key: str) -> set[int]:
    hosted = cluster.nodes.nodes[min(cluster.routers())].routers()[0]
    return {*hosted.replicas(hosted.shard_map().owner(key_slot(key)))}


@pytest.mark.integration
def test_new_replicas_count_only_once_they_hold_the_data() -> None:
    cluster = EventualCluster(6)
    cluster.reshard(1, 3)
    for key in KEYS:
        cluster.write(0, key, "add", item="tea", replicas=Replicas.ALL)
    cluster.wait_until(lambda: len(replicas_of(cluster, KEYS[0])) == 3 and cluster.has_caught_up())
    old = replicas_of(cluster, KEYS[0])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AntiEntropy, "_start_pulls", lambda self: None)
        patch.setattr(AntiEntropy, "pull", fail_pull)
        cluster.reshard(2, 3)
        first, second, *_ = [key for key in KEYS if not replicas_of(cluster, key) & old]
        node = min(replicas_of(cluster, first))
        assert cluster.frontend(node).stats()["eventual_catch_up_slots"] == 8_192
        problem = cluster.call(node, first, "remove", Replicas.ALL, item="tea").problem
        assert problem is not None
        assert problem.code == "unavailable"
        options = EventualOptions(Replicas.QUORUM, timeout_s=1)
        assert cluster.run(node, cluster.frontend(node).eventual.list("cart", "", 99, options)).problem is not None
        assert cluster.read(node, second)["items"] == ["tea"], "level `one` asks the former replicas"
    cluster.write(node, first, "remove", item="tea", replicas=Replicas.ALL)
    assert cluster.read(0, first, replicas=Replicas.QUORUM)["items"] == []

    cluster.wait_until(cluster.has_caught_up)
    admin = cluster.nodes.nodes[0]
    shards = json.loads(cluster.run(0, admin._admin.shard_routes._list(None)).body)["shards"]
    counts = [sum(key_slot(key) // 8_192 == shard for key in KEYS if key != first) for shard in (0, 1)]
    assert [shard["stats"]["objects"] for shard in shards] == counts


@pytest.mark.integration
def test_quorum_write_survives_a_reduction_of_the_replicas() -> None:
    cluster = EventualCluster(5)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AntiEntropy, "_start_pulls", lambda self: None)
        cluster.isolate(0)
        cluster.isolate(1)
        cluster.write(4, "ann", "add", item="tea", replicas=Replicas.QUORUM)
        cluster.sleep(1)
        cluster.heal()
        cluster.sleep(3)
        cluster.reshard(1, 3)
        cluster.wait_until(lambda: replicas_of(cluster, "ann") == {0, 1, 2})
        cluster.wait_until(cluster.has_caught_up)
        cluster.nodes.kill(2)
        assert cluster.read(0, "ann", replicas=Replicas.QUORUM)["items"] == ["tea"]


@pytest.mark.integration
def test_member_that_has_never_started_is_not_a_replica() -> None:
    cluster = EventualCluster()
    change = Add(0, 3, "10.0.0.4:3181", replaces=2)
    assert cluster.run(0, cluster.nodes.nodes[0].operations.change_membership(change)).rejection is None
    cluster.sleep(1)
    cluster.write(0, "ann", "view", replicas=Replicas.ALL)
    cluster.nodes.kill(2)
    cluster.write(0, "ann", "view", replicas=Replicas.QUORUM)
    assert cluster.read(1, "ann", replicas=Replicas.QUORUM)["views"] == 2


def test_request_that_one_replica_refuses_runs_on_another(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = EventualCluster(4)
    cluster.reshard(1, 3)
    cluster.wait_until(lambda: len(replicas_of(cluster, "ann")) == 3 and cluster.has_caught_up())
    healthy, *broken = sorted(replicas_of(cluster, "ann"))
    for node in broken:
        monkeypatch.setattr(cluster.nodes.nodes[node].routers()[0].local_log, "_is_writable", lambda: False)
    for node in range(4):
        for key in KEYS[:3]:
            cluster.write(node, key, "view")
    assert [cluster.read(healthy, key)["views"] for key in KEYS[:3]] == [4, 4, 4]


@pytest.mark.integration
def test_removed_node_refuses_requests_after_a_restart_in_isolation() -> None:
    cluster = EventualCluster()
    cluster.nodes.kill(2)
    assert cluster.run(0, cluster.nodes.nodes[0].operations.change_membership(Remove(0, 2))).rejection is None
    cluster.wait_until(lambda: not any(cluster.nodes.nodes[node].members.leaving for node in (0, 1)))
    cluster.boot(2)
    with pytest.raises(RemovedFromClusterError):
        cluster.sleep(5)
    cluster.isolate(2)
    cluster.restart(2)
    problem = cluster.call(2, "ann", "view").problem
    assert problem is not None
    assert problem.message.startswith("not executed: node 2 was removed from the cluster")
    assert not readyz_eventual(cluster.nodes.nodes[2].status())[0]


@pytest.mark.integration
def test_report_of_a_recovery_counts_only_while_the_cluster_has_no_leader() -> None:
    cluster = EventualCluster()
    admission = cluster.nodes.nodes[0]._admission
    admission.on_rejected_by(2, RejectionCode.RECOVERED, "f" * 32, "a recovered cluster has a new id")
    cluster.write(0, "ann", "view")
    cluster.isolate(0)
    cluster.sleep(10)
    admission.on_rejected_by(2, RejectionCode.RECOVERED, "f" * 32, "a recovered cluster has a new id")
    assert cluster.call(0, "ann", "view").problem is not None
    cluster.heal()
    cluster.wait_until(lambda: admission.exclusion_reason() is None)
    assert cluster.write(0, "ann", "view").value == b"2"


def view(nodes: str) -> View:
    return View({int(node): "first" for node in nodes})


@pytest.mark.parametrize(
    ("histories", "lost", "is_covered"),
    [
        ({0: "012 345", 1: "012 345"}, "", True),
        ({0: "012 345"}, "", False),
        # Node 1 has seen a view that node 0 has skipped.
        ({0: "012 345", 1: "012 678 345"}, "", False),
        ({0: "012 345", 1: "012 678 345", 6: "678 345", 7: "678 345"}, "", True),
        # A wiped node cannot speak for its earlier incarnation.
        ({0: "012 345", 1: "012 345"}, "1", False),
        (dict.fromkeys(range(9), "012 345"), "12", True),
    ],
)
def test_catch_up_needs_a_majority_of_every_earlier_view(
    histories: dict[int, str], lost: str, is_covered: bool
) -> None:
    members = {node: "second" if str(node) in lost else "first" for node in range(9)}
    parsed = dict.fromkeys((3, 4), ViewHistory(0, 1, None, (view("345"),)))
    for node, text in histories.items():
        settled, *later = map(view, text.split())
        parsed[node] = ViewHistory(0, 1, settled, tuple(later))
    assert covers_earlier_views(view("345"), parsed, members) is is_covered


def test_adjacent_slots_with_equal_histories_share_a_range() -> None:
    histories = ViewHistories([ViewHistory(0, 10, view("0")), ViewHistory(20, 16_384, view("0"))])
    histories.set(ViewHistory(5, 15, view("1")))
    assert [(each.start, each.end) for each in histories.ranges(3, 30)] == [(3, 5), (5, 15), (15, 20), (20, 30)]
    histories.set(ViewHistory(5, 20, view("0")))
    assert histories.ranges() == [ViewHistory(0, 16_384, view("0"))]
