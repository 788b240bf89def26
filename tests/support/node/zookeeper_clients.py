"""Creates ZooKeeper clients for a simulated three-node cluster."""

from __future__ import annotations

from random import Random

from quorate.client.zookeeper.client import ZooKeeperClient
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

ALL_HOSTS = [endpoint_of(node) for node in range(3)]


def make_client(cluster: ZooKeeperCluster, *nodes: int) -> ZooKeeperClient:
    hosts = [ALL_HOSTS[node] for node in nodes] or ALL_HOSTS
    return ZooKeeperClient(hosts, Random(cluster.random.getrandbits(32)), timeout_ms=4_000)
