"""Tests for the recipes of Apache Curator, the most common ZooKeeper library for Java, on a three-node cluster."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from kazoo.security import make_digest_acl

from tests.support.e2e.cluster import READY_TIMEOUT_S, Cluster, eventually, succeed
from tests.support.zookeeper.curator import JARS, JAVA

pytestmark = [
    pytest.mark.processes,
    pytest.mark.needs("javac", *JARS),
]


def test_curator_recipes_work(cluster: Cluster) -> None:
    program = Path(__file__).with_name("CuratorRecipes.java")
    servers = [node.address for node in cluster.nodes]
    result = subprocess.run(
        [*JAVA, str(program), *servers], capture_output=True, text=True, timeout=3 * READY_TIMEOUT_S, check=False
    )
    assert succeed(result).splitlines() == [
        "lock: 15",
        "leader latch: 3",
        "shared count: 7",
        "atomic long: 15",
        "caches: 1",
    ]


def test_curator_cache_follows_protected_znodes_across_leader_failures(cluster: Cluster) -> None:
    writer = cluster.client(timeout_s=40)
    writer.add_auth("digest", "app:password")
    writer.default_acl = [make_digest_acl("app", "password", all=True)]
    expected: dict[str, str] = {}

    def write(path: str, value: str) -> None:
        writer.retry(writer.ensure_path, path)
        writer.retry(writer.set, path, value.encode())
        expected[path] = value

    def delete(path: str) -> None:
        writer.retry(writer.delete, path, recursive=True)
        del expected[path]

    write("/cached", "root")
    program = Path(__file__).with_name("CuratorCacheMirror.java")
    command = [*JAVA, str(program), ",".join(node.address for node in cluster.nodes), "app:password"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as mirror:
        sessions = set()

        def is_current() -> bool:
            assert mirror.stdin is not None and mirror.stdout is not None
            print(file=mirror.stdin, flush=True)
            session, *znodes = mirror.stdout.readline().split()
            sessions.add(session)
            return dict(znode.split("=") for znode in znodes) == expected

        # Every node is killed as the leader, so at least one failure breaks the cache's own connection.
        for node in cluster.nodes:
            write("/cached/deleted", "old")
            eventually(is_current, "the cache is current")
            if cluster.leader() is not node:
                succeed(cluster.command("leader", "transfer", "--to", str(node.node)))
            assert cluster.leader() is node
            node.kill()
            write(f"/cached/{node.node}", "created")
            write("/cached", f"changed-{node.node}")
            delete("/cached/deleted")
            eventually(is_current, "the cache has the changes made during the failover")
            write(f"/cached/{node.node}/child", "created")
            eventually(is_current, "the cache's watch works after the failover")
            cluster.start_node(node)
            cluster.wait_ready()
        assert len(sessions) == 1
