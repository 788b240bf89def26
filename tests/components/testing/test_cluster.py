"""Tests for the `Cluster` that applications use in their tests: killing nodes, partitions and cleanup."""

from __future__ import annotations

import os
import tempfile
import threading
import unittest
import urllib.error
import urllib.request
from pathlib import Path

import pytest
from kazoo.client import KazooClient

import quorate
from quorate.testing import ClusterTestCase
from quorate.testing.cluster import Cluster
from tests.support.consul_http import call_consul
from tests.support.deadlines import scaled

pytestmark = pytest.mark.processes

TIMEOUT_S = scaled(30)


def value_at(address: str, key: str) -> bytes | None:
    with quorate.Client(address) as client:
        entry = client.get(key)
        return None if entry is None else entry.value


@pytest.mark.integration
def test_killed_leader_is_replaced_and_catches_up_after_restart(quorate_cluster: Cluster) -> None:
    with quorate.Client(quorate_cluster.address) as client:
        client.put("a", "1")
        assert call_consul(os.environ["CONSUL_HTTP_ADDR"], "PUT", "kv/a", 1) is True
        killed = quorate_cluster.kill_leader()
        assert quorate_cluster.leader() != killed
        client.put("a", "2")
    quorate_cluster.start(killed)
    with pytest.raises(RuntimeError, match="is already running"):
        quorate_cluster.start(killed)
    quorate_cluster.wait_ready()
    assert [value_at(address, "a") for address in quorate_cluster.addresses] == [b"2"] * 3
    assert [call_consul(address, "GET", "kv/a?raw") for address in quorate_cluster.consul] == [1] * 3


@pytest.mark.integration
def test_partitioned_leader_serves_no_requests_until_healed(quorate_cluster: Cluster) -> None:
    with quorate.Client(quorate_cluster.address) as client, quorate_cluster.partition() as partition:
        assert quorate_cluster.leader() != partition.node
        isolated_address = quorate_cluster.addresses[partition.node]
        with (
            quorate.Client(isolated_address, timeout=1) as isolated_client,
            pytest.raises((quorate.Refused, quorate.OutcomeUnknown)),
        ):
            isolated_client.get("a")
        with quorate.Client(
            [address for address in quorate_cluster.addresses if address != isolated_address]
        ) as others:
            others.put("a", "1")
        partition.heal()
        quorate_cluster.wait_ready()
        assert value_at(isolated_address, "a") == b"1"
        assert client.get("a") is not None


@pytest.mark.integration
def test_cluster_leaks_no_threads_or_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Case(ClusterTestCase):
        """A test case that uses the cluster and then restarts a node with an invalid configuration."""

        def runTest(self) -> None:
            zookeeper = KazooClient(self.cluster.zookeeper)
            zookeeper.start(TIMEOUT_S)
            zookeeper.create("/a")
            zookeeper.stop()
            zookeeper.close()
            self.cluster.kill(0)
            (settings,) = tmp_path.glob("*/node-0.toml")
            settings.write_text("node = 7")
            self.cluster.start(0)
            with self.assertRaisesRegex(quorate.CannotStart, "node 0 exited unexpectedly(.|\n)*node.0.toml"):
                self.cluster.wait_ready()

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    threads, open_files = set(threading.enumerate()), len(os.listdir("/dev/fd"))
    result = unittest.TestResult()
    Case().run(result)
    assert result.wasSuccessful() and result.testsRun == 1, result.failures + result.errors
    # Threads and files left over from earlier tests may be closed in the meantime.
    assert set(threading.enumerate()) <= threads and len(os.listdir("/dev/fd")) <= open_files
    assert not [*tmp_path.iterdir()]


@pytest.mark.integration
def test_objects_are_served_and_any_node_can_be_isolated(tmp_path: Path) -> None:
    code = tmp_path / "shop.py"
    code.write_text("import quorate\nclass Stock(quorate.Object):\n    items: int = 0\n")
    with Cluster(objects=code) as cluster:
        follower = (cluster.leader("objects") + 1) % 3
        request = urllib.request.Request(f"{cluster.objects[follower]}/stock", headers={"quorate-timeout": "2"})
        urllib.request.urlopen(request).close()
        with cluster.isolate(follower), pytest.raises(urllib.error.HTTPError, match="503"):
            urllib.request.urlopen(request)
