"""The cluster for tests of applications: what is done to it happens, and nothing is left of it."""

from __future__ import annotations

import os
import tempfile
import threading
import unittest
from pathlib import Path

import pytest
from kazoo.client import KazooClient

import quorate
from quorate.testing import ClusterTestCase
from quorate.testing.cluster import Cluster

pytestmark = pytest.mark.processes

LIMIT_S = 30


def value_at(address: str, key: str) -> bytes | None:
    with quorate.Client(address) as client:
        entry = client.get(key)
        return None if entry is None else entry.value


def test_a_killed_leader_is_replaced_and_catches_up_when_it_is_back(quorate_cluster: Cluster) -> None:
    with quorate.Client(quorate_cluster.address) as client:
        client.put("a", "1")
        killed = quorate_cluster.kill_leader()
        assert quorate_cluster.leader() != killed
        client.put("a", "2")
    quorate_cluster.start(killed)
    with pytest.raises(RuntimeError, match="runs already"):
        quorate_cluster.start(killed)
    quorate_cluster.wait_ready()
    assert [value_at(address, "a") for address in quorate_cluster.addresses] == [b"2"] * 3


def test_a_leader_that_is_cut_off_serves_nobody_until_the_partition_is_over(quorate_cluster: Cluster) -> None:
    with quorate.Client(quorate_cluster.address) as client, quorate_cluster.partition() as partition:
        assert quorate_cluster.leader() != partition.node
        alone = quorate_cluster.addresses[partition.node]
        with quorate.Client(alone, timeout=1) as cut_off, pytest.raises((quorate.Refused, quorate.OutcomeUnknown)):
            cut_off.get("a")
        with quorate.Client([at for at in quorate_cluster.addresses if at != alone]) as others:
            others.put("a", "1")
        partition.heal()
        quorate_cluster.wait_ready()
        assert value_at(alone, "a") == b"1"
        assert client.get("a") is not None


def test_nothing_is_left_of_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Case(ClusterTestCase):
        def runTest(self) -> None:
            zookeeper = KazooClient(self.cluster.zookeeper)
            zookeeper.start(LIMIT_S)
            zookeeper.create("/a")
            zookeeper.stop()
            zookeeper.close()
            self.cluster.kill(0)
            (settings,) = tmp_path.glob("*/node-0.toml")
            settings.write_text("node = 7")
            self.cluster.start(0)
            with self.assertRaisesRegex(quorate.CannotStart, "node 0 has ended by itself(.|\n)*node.0.toml"):
                self.cluster.wait_ready()

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    threads, files = set(threading.enumerate()), len(os.listdir("/dev/fd"))
    result = unittest.TestResult()
    Case().run(result)
    assert result.wasSuccessful() and result.testsRun == 1, result.failures + result.errors
    # Threads and files that earlier tests left may end meanwhile.
    assert set(threading.enumerate()) <= threads and len(os.listdir("/dev/fd")) <= files
    assert not [*tmp_path.iterdir()]
