"""Uses each API with a real client, and kills its leader. One shared cluster runs all three protocols."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import dns.message
import dns.query
import httpx
import pytest

import quorate
from tests.support.consul_http import call_consul
from tests.support.e2e import bank
from tests.support.e2e.cart_cluster import call, start_cluster, start_nodes, wait_for_carts
from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, Node, eventually, succeed
from tests.support.etcd.servers import etcdctl, require_etcd
from tests.support.fixtures.process_cluster import CLUSTERS, MakeCluster

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(
        tmp_path_factory.mktemp("smoke"),
        settings={"objects": {"code": str(Path(bank.__file__))}},
        services=["etcd", "zookeeper", "consul", "objects"],
        spare_services=["dns"],
        protocol="etcd=raft,zookeeper=zab,consul=paxos",
    )
    with contextlib.closing(cluster):
        yield cluster.start()


@pytest.fixture
def cluster(shared_cluster: Cluster, request: pytest.FixtureRequest) -> Cluster:
    """The shared cluster, after restarting the node that the previous test killed."""
    request.node.stash[CLUSTERS] = [shared_cluster]
    for node in shared_cluster.nodes:
        if not node.is_running():
            shared_cluster.start_node(node)
    shared_cluster.wait_ready()
    return shared_cluster


def addresses(cluster: Cluster, service: str) -> list[str]:
    return [str(node.config.listen[service]) for node in cluster.nodes if node.is_running()]


def kill_leader(cluster: Cluster, service: str) -> Node:
    """Kill the leader of a service, and return its successor once the remaining nodes follow it."""

    def find_leader() -> Node | None:
        nodes = [node for node in cluster.nodes if node.is_running()]
        groups = [group for node in nodes for group in node.require_status().raw["groups"]]
        leaders = {group["leader"] for group in groups if group["service"] == service}
        return next((node for node in nodes if leaders == {node.node}), None)

    eventually(find_leader, f"{service} has a leader").kill()
    return eventually(find_leader, f"{service} has a new leader")


def test_python_client_keeps_its_lock_and_queue_across_a_failover(cluster: Cluster) -> None:
    url = ",".join(addresses(cluster, "etcd"))
    with quorate.Client(url) as client, quorate.Client(url) as other:
        client.queue("jobs").put("resize")
        with client.lock("printer", ttl=READY_TIMEOUT_S):
            kill_leader(cluster, "etcd")
            with pytest.raises(quorate.NotAcquired), other.lock("printer", timeout=0):
                pass
        with other.queue("jobs").get(timeout=READY_TIMEOUT_S) as job:
            assert job.value == "resize"


def test_etcd_key_survives_a_raft_failover(cluster: Cluster) -> None:
    require_etcd("etcdctl")
    succeed(etcdctl(addresses(cluster, "etcd"), "put", "greeting", "hello"))
    successor = kill_leader(cluster, "etcd")
    assert succeed(etcdctl(addresses(cluster, "etcd"), "get", "greeting")) == "greeting\nhello\n"
    url = f"http://{successor.config.listen['etcd']}/v3/kv/range"
    assert httpx.post(url, json={"key": "Z3JlZXRpbmc="}, timeout=READY_TIMEOUT_S).json()["count"] == "1"


def test_zookeeper_session_survives_a_zab_failover(cluster: Cluster) -> None:
    client = cluster.client(timeout_s=30)
    path = client.create("/worker-", b"ready", ephemeral=True, sequence=True)
    kill_leader(cluster, "zookeeper")
    data, stat = client.retry(client.get, path)
    assert (data, stat.ephemeralOwner) == (b"ready", client.client_id[0])


def test_consul_key_and_service_survive_a_paxos_failover(cluster: Cluster) -> None:
    address = addresses(cluster, "consul")[0]
    call_consul(address, "PUT", "kv/replicas", 3)
    call_consul(address, "PUT", "catalog/register", {"Node": "a", "Address": "10.0.0.7", "Service": {"Service": "web"}})
    listen = kill_leader(cluster, "consul").config.listen
    assert call_consul(str(listen["consul"]), "GET", "kv/replicas?raw&consistent") == 3
    query = dns.message.make_query("web.service.consul", "A")
    [answer] = dns.query.udp(query, "127.0.0.1", READY_TIMEOUT_S, listen["dns"].port).answer
    assert [str(record) for record in answer] == ["10.0.0.7"]


def test_object_transactions_continue_after_a_failover(cluster: Cluster) -> None:
    urls = [f"http://{address}" for address in addresses(cluster, "objects")]
    with quorate.Objects(urls, timeout=READY_TIMEOUT_S) as objects:
        objects.run(bank.transfer, "alice", "bob", 5)
        kill_leader(cluster, "objects")
        objects.run(bank.transfer, "alice", "bob", 2)
        assert [objects.get(bank.Account, key).money for key in ("alice", "bob")] == [-7, 7]


@pytest.mark.integration
def test_eventual_objects_accept_writes_without_a_quorum_and_merge(make_cluster: MakeCluster) -> None:
    first, second = (pair := start_cluster(make_cluster, nodes=2)).nodes
    call(first, "alice/add", "all", item="tea")
    second.kill()
    call(first, "alice/add", item="milk")
    start_nodes(pair, second)
    wait_for_carts(pair.nodes, {"alice": {"items": ["milk", "tea"], "views": 0}})
