"""Tests that the readiness probes of the client ports are cheap, and still follow the leadership at once."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from quorate.node import status
from quorate.node.monitoring.conditions import find_conditions
from tests.support.node.simulated_cluster import ZooKeeperCluster

pytestmark = pytest.mark.integration


def test_probes_share_one_measurement_without_statistics(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ZooKeeperCluster()
    node = (cluster.start_all() + 1) % 3
    cluster.pass_time(1)
    group, reporter = cluster.nodes[node].groups()[0], cluster.nodes[node]._reporter
    monkeypatch.setattr(status, "find_conditions", measure := Mock(wraps=find_conditions))
    assert not any(reporter.unready_reason("zookeeper") for _ in range(100))
    assert measure.call_count == 1
    [measured], complete = measure.call_args.args[0].groups, group.describe()
    assert complete.store and complete.frontend and not measured.store and not measured.frontend
    cluster.pass_time(0.11)
    measure.reset_mock()
    assert reporter.unready_reason("zookeeper") is None and measure.call_count == 1

    monkeypatch.setattr(reporter._monitor.stall_detector, "is_disk_hung", is_hung := Mock(return_value=True))
    cluster.pass_time(0.11)
    assert reporter.unready_reason("zookeeper") == "disk_hung"
    is_hung.return_value = False
    cluster.pass_time(2)

    for peer in {0, 1, 2} - {node}:
        cluster.partition(node, peer)
    while group.leadership.leader is not None:
        assert reporter.unready_reason("zookeeper") is None
        cluster.pass_time(0.005)
    assert reporter.unready_reason("zookeeper") == "no_leader"
