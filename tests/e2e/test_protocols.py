"""Tests that no service loses writes on any protocol under load, kill -9, membership changes and a full restart.

The other tests in this directory use the default protocols. To run all of them on another protocol, use
`QUORATE_TEST_PROTOCOL=paxos pytest -m processes`.
"""

from __future__ import annotations

import os
import subprocess
import threading

import pytest

from tests.support.deadlines import scaled
from tests.support.e2e.background_writer import Writer, check_nothing_is_lost, wait_for_writes, writing_in_background
from tests.support.e2e.cluster import SMALL_STORAGE, Cluster, Node, eventually, running, succeed
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

WRITERS = 2
WINDOW = 4
PAUSE_S = 0.005


class EtcdCounter:
    """Increments one etcd key with `etcdctl`, and retries failed attempts."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.acknowledged = 0

    def write(self, stopping: threading.Event) -> None:
        while not stopping.wait(0.2):  # Each write starts a process.
            if self._etcdctl(self.cluster.nodes, "put", "counter", str(self.acknowledged + 1)) == "OK\n":
                self.acknowledged += 1

    def read(self, node: Node) -> int:
        """Return the counter's value from a linearizable read on one node."""
        return int(
            eventually(
                lambda: self._etcdctl([node], "get", "counter", "--print-value-only"), f"node {node.node} serves etcd"
            )
        )

    def _etcdctl(self, nodes: list[Node], *arguments: str) -> str:
        """Run `etcdctl` and return its output, or "" if it failed."""
        endpoints = ",".join(str(node.config.listen["etcd"]) for node in nodes if node.is_running())
        command = ["etcdctl", "--endpoints", endpoints, "--command-timeout=2s", "--dial-timeout=1s", *arguments]
        environment = {**os.environ, "ETCDCTL_API": "3"}
        result = subprocess.run(
            command, capture_output=True, text=True, timeout=scaled(60), check=False, env=environment
        )
        return result.stdout if result.returncode == 0 else ""


@pytest.mark.needs("etcdctl")
@pytest.mark.parametrize("protocol", ["paxos", "zab"])
def test_no_write_is_lost_across_kills_membership_changes_and_restart(make_cluster: MakeCluster, protocol: str) -> None:
    cluster = make_cluster(services=("zookeeper", "etcd"), settings=SMALL_STORAGE, protocol=protocol).start()
    writers = [Writer(cluster, f"writer-{i}", WINDOW, PAUSE_S) for i in range(WRITERS)]
    counter = EtcdCounter(cluster)
    with writing_in_background(writers), running(counter.write):
        wait_for_writes(writers)
        killed = cluster.leader()
        killed.kill()
        wait_for_writes(writers)
        cluster.start_node(killed)

        new = cluster.new_node(3)
        cluster.start_node(new)
        succeed(cluster.command("member", "add", "3", new.peer))
        cluster.wait_until_joined(3)
        eventually(lambda: cluster.command("member", "promote", "3").returncode == 0, "node 3 is promoted")
        leader = cluster.wait_settled([0, 1, 2, 3])
        succeed(cluster.command("member", "remove", str(leader.node)))
        cluster.mark_removed(leader)
        remaining = sorted(node.node for node in cluster.nodes)
        cluster.wait_settled(remaining)
        for writer in writers:
            writer.client.set_hosts(",".join(node.address for node in cluster.nodes))
        wait_for_writes(writers)

        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            cluster.start_node(node)
        wait_for_writes(writers)
        before = counter.acknowledged
        eventually(lambda: counter.acknowledged > before, "etcd writes resume")
    cluster.wait_ready()
    check_nothing_is_lost(cluster, writers)
    values = [counter.read(node) for node in cluster.nodes]
    assert values[0] in (counter.acknowledged, counter.acknowledged + 1) and len(set(values)) == 1, values
    term_name = {"raft": "term", "paxos": "ballot", "zab": "epoch"}[protocol]
    headline = succeed(cluster.command("status")).splitlines()[0]
    assert f", {protocol}): node " in headline and f" leads etcd in {term_name} " in headline, headline
