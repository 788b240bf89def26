"""Tests the output of `quorate status` and `quorate doctor` for 100 nodes."""

from __future__ import annotations

import re

import pytest

from quorate.cli.common.cluster_status.diagnosis import backup_warnings
from quorate.cli.doctor.checks import run_checks
from quorate.cli.doctor.stop_safety import reasons_not_to_stop
from quorate.cli.ops.status import format_status
from tests.support.cli.surveys import FakeCluster


@pytest.fixture
def cluster() -> FakeCluster:
    cluster = FakeCluster(100, voters=[0, 1, 2])
    cluster.group(0).update(learners=[])
    for node in range(3, 100):
        cluster.set_member(node, data_node=True)
        cluster.statuses[node]["groups"].remove(cluster.group(node))
    for node in range(100):
        cluster.add_shard([(node + offset) % 100 for offset in (0, 33, 66)])
    return cluster


def listed_nodes(text: str) -> set[int]:
    return {int(node) for node in re.findall(r"(?m)^ *(\d+)  ", text)}


def test_status_lists_only_core_nodes_and_unhealthy_data_nodes(cluster: FakeCluster) -> None:
    cluster.statuses[42].update(disk_full=True)
    cluster.group(0, group=10).update(caught_up=[33])
    view = cluster.survey().view
    text = format_status(view)
    assert listed_nodes(text) == {0, 1, 2, 42, 66}
    assert "95 healthy data nodes are not listed (see --all)" in text
    assert listed_nodes(format_status(view, show_all=True)) == {*range(100)}


def test_loss_of_many_nodes_is_reported_briefly(cluster: FakeCluster) -> None:
    for node in range(70, 100):
        del cluster.statuses[node]
        cluster.set_member(node, connected=False)
    survey = cluster.survey()
    assert "and 29 similar warnings" in format_status(survey.view)
    messages = [finding.message for check in run_checks(survey, {}, now_s=0) for finding in check.findings]
    assert "nodes 70-99 did not respond" in messages
    assert "no leader with a confirmed quorum for shards 70-99" in messages


def test_data_node_can_stop_unless_its_shard_needs_it(cluster: FakeCluster) -> None:
    assert reasons_not_to_stop(cluster.survey(), 40) == []
    cluster.statuses[73].update(disk_full=True)
    assert any("is not a quorum" in reason for reason in reasons_not_to_stop(cluster.survey(), 40))


def test_only_core_nodes_need_the_backup_schedule(cluster: FakeCluster) -> None:
    for node in (0, 1):
        cluster.statuses[node]["backup"] = {"destination": "/backups", "interval_s": 60, "last_success_s": 0}
    [warning] = backup_warnings(cluster.survey().view)
    assert warning.startswith("node 2 has no [backup] section")
