"""Tests that a node with new replicas becomes ready, and only after it has caught up."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.net.http1.messages import StreamingResponse
from quorate.node.cluster_restore import plan_cluster, restore_cluster
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.disaster_recovery import inspect_backup
from quorate.node.groups.catalog import HostedService
from quorate.services.membership.commands import Add, AnyCommand, CreateGroup, Member, NodeLabels
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.simulation.harness.cluster import LATE_SERVICE_GROUP, SimulatedCluster, client_port, node_host
from quorate.simulation.liveness.readiness import unready_reason
from quorate.simulation.runtime.gc_control import isolated_run
from tests.support.objects_cluster import APPLES, ObjectsCluster, sharded_cluster

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _isolate() -> Iterator[None]:
    with isolated_run():
        yield


def write(cluster: ObjectsCluster) -> dict[int, int]:
    """Write more than the log cache holds, and return the applied index of each group."""
    for _ in range(30):
        assert cluster.add(0, APPLES, 1).problem is None
    return {group.group_id: group.applied_index for group in cluster.nodes.nodes[0].groups()}


def submit(cluster: ObjectsCluster, command: AnyCommand) -> None:
    async def run() -> None:
        assert (frontend := cluster.nodes.nodes[0].cluster_frontend) is not None
        assert (await frontend.submit(command)).problem is None

    cluster.run(0, run())


def slow_down(cluster: ObjectsCluster, node: int) -> None:
    for peer in cluster.nodes.all_node_ids:
        for link in (node, peer), (peer, node):
            cluster.simulation.network.link(*map(node_host, link)).delay_s = 0.04, 0.041


def check_first_readiness(nodes: SimulatedCluster, node: int, indexes: dict[int, int]) -> None:
    """Wait until the node is ready, and check that it has applied these indexes by then."""
    deadline_s = nodes.simulation.now_s + 20
    while reason := unready_reason(nodes, node):
        assert nodes.simulation.now_s < deadline_s, reason
        nodes.simulation.run_until(nodes.simulation.now_s + 0.005)
    assert not {group: index for group, index in indexes.items() if nodes.applied_index(node, group) < index}


@pytest.mark.parametrize("protocol", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("is_replacement", [False, True], ids=["learner", "replacement"])
def test_new_member(protocol: str, is_replacement: bool) -> None:
    cluster = ObjectsCluster(spares=1, protocol=protocol)
    cluster.sleep(1)
    indexes = write(cluster)
    store, address = cluster.nodes.nodes[0].members, cluster.nodes.peer_address(3)
    submit(cluster, Add(store.version, 3, address, 2) if is_replacement else Add(store.version, 3, address))
    if is_replacement:
        cluster.nodes.kill(2)
    slow_down(cluster, 3)
    cluster.boot(3)
    check_first_readiness(cluster.nodes, 3, indexes)
    cluster.sleep(3)
    assert (3 in store.voters) == is_replacement and not unready_reason(cluster.nodes, 3)


def test_member_that_has_lost_its_disk() -> None:
    cluster = ObjectsCluster()
    cluster.sleep(1)
    indexes = write(cluster)
    cluster.nodes.kill(2)
    cluster.nodes.wipe(2)
    slow_down(cluster, 2)
    cluster.boot(2)
    check_first_readiness(cluster.nodes, 2, indexes)


def test_data_node_without_replicas() -> None:
    cluster = sharded_cluster(3, 2, 1, data_nodes=1, shards=2)
    indexes = write(cluster)
    slow_down(cluster, 3)
    cluster.boot(3)
    check_first_readiness(cluster.nodes, 3, {CLUSTER_GROUP: indexes[CLUSTER_GROUP]})
    router = cluster.frontend(3)
    assert not router.shards and router.locator.map.version == cluster.frontend(0).locator.map.version
    assert cluster.add(3, APPLES, 1).problem is None


@pytest.mark.parametrize("was_down", [False, True])
def test_service_that_is_enabled_later(was_down: bool) -> None:
    cluster = ObjectsCluster()
    nodes, port = cluster.nodes, client_port(LATE_SERVICE_GROUP)
    nodes.find_service = lambda node, _: HostedService(LATE_SERVICE_GROUP, ZOOKEEPER, node_host(node), port)
    cluster.sleep(1)
    slow_down(cluster, 2)
    if was_down:
        nodes.kill(2)
        cluster.sleep(2)
    submit(cluster, CreateGroup(ZOOKEEPER.name, "zab"))
    if was_down:
        cluster.sleep(2)
        cluster.boot(2)
    else:
        cluster.wait_until(lambda: nodes.nodes[2].members.directory.groups_of(ZOOKEEPER.name))
    check_first_readiness(nodes, 2, {LATE_SERVICE_GROUP: 1})


def test_restored_cluster(tmp_path: Path) -> None:
    cluster, path = sharded_cluster(3, 2), tmp_path / "backup"
    nodes = cluster.nodes
    write(cluster)

    async def download() -> bytes:
        response = await nodes.nodes[0].operations.backup(None)
        assert isinstance(response, StreamingResponse)
        try:
            return b"".join([chunk async for chunk in response.chunks])
        finally:
            response.on_close()

    path.write_bytes(cluster.run(0, download()))
    for node in range(3):
        nodes.kill(node)
        nodes.wipe(node)
    source = inspect_backup(path)
    members = [Member(node, nodes.peer_address(node), "", str(node) * 32, True) for node in range(3)]
    plan, _ = plan_cluster(path, source, "e" * 32, members, dict.fromkeys(range(3), NodeLabels()))
    asyncio.run(restore_cluster(nodes.disks, path, source, plan, "simulated", 1000))
    cluster.boot(0)
    cluster.sleep(2)
    assert unready_reason(nodes, 0)
    cluster.boot(1)
    check_first_readiness(nodes, 0, {})
    check_first_readiness(nodes, 1, {})
    indexes = write(cluster)
    slow_down(cluster, 2)
    cluster.boot(2)
    check_first_readiness(nodes, 2, indexes)
