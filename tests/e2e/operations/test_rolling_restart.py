"""Tests that clients see nothing worse than a lost connection during a rolling restart."""

from __future__ import annotations

import signal
import threading
from functools import partial
from typing import Any

import httpx
import pytest
from kazoo.exceptions import KazooException

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Cluster, eventually, fail, running, succeed
from tests.support.e2e.rolling_restart import CounterClient, restart, wait_for_increments
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

ELECTION_TIMEOUT_MS = 5_000
"""Long enough that an election after a timeout cannot explain the progress that the test observes."""


def test_rolling_restart_loses_no_write_and_needs_no_election_timeout(make_cluster: MakeCluster) -> None:
    timing = {"election_timeout_ms": ELECTION_TIMEOUT_MS, "max_election_timeout_ms": ELECTION_TIMEOUT_MS}
    cluster = make_cluster(settings={"timing": timing}).start()
    counters = [CounterClient(cluster, f"/counter-{i}") for i in range(3)]
    unstarted = list(counters)
    transfers = 0
    with running(lambda stopping: unstarted.pop().write(stopping), count=len(counters)):
        wait_for_increments(counters)
        # Start with the leader, so that its successor is restarted too.
        for node in [cluster.leader(), *cluster.followers()]:
            was_leader = cluster.leader() is node
            leadership_number = cluster.leader().require_status().leadership_number()
            losses_before = [len(counter.connection_losses) for counter in counters]
            shutdown_log = restart(cluster, node)
            wait_for_increments(counters)
            if was_leader:
                transfers += 1
                assert "transferred leadership to node" in shutdown_log, shutdown_log
                assert "leadership was not transferred" not in shutdown_log, shutdown_log
                # The transfer starts exactly one new term. An election after a timeout would have started another.
                assert cluster.leader().require_status().leadership_number() == leadership_number + 1
            else:
                assert cluster.leader().require_status().leadership_number() == leadership_number
            # Only the clients of the restarted node lose their connection, and each at most a few times.
            for counter, before in zip(counters, losses_before, strict=True):
                assert len(counter.connection_losses) - before <= 3, (
                    f"{counter.path}: {counter.connection_losses[before:]}"
                )
    assert transfers >= 2
    for counter in counters:
        assert int(counter.client.retry(counter.client.get, counter.path)[0]) >= counter.acknowledged
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text(), node.log_text()[-4000:]


def test_follower_clients_stay_connected_when_leader_stops(cluster: Cluster) -> None:
    leader = cluster.leader()
    client: Any = cluster.client(cluster.followers())
    client.create("/steady", b"")
    states: list[Any] = []
    client.add_listener(states.append)
    failures: list[KazooException] = []

    def write(stopping: threading.Event) -> None:
        while not stopping.is_set():
            try:
                client.set("/steady", b"x")
            except KazooException as error:
                failures.append(error)

    # Use enough threads that a write is always in flight when the leader stops.
    with running(write, count=8):
        eventually(lambda: client.get("/steady")[1].version > 100, "writes make progress")
        assert leader.stop(signal.SIGTERM) == 0
        eventually(lambda: cluster.leader() is not leader, "another node leads")
        before = client.get("/steady")[1].version
        eventually(lambda: client.get("/steady")[1].version > before + 20, "writes make progress")
    assert failures == [] and states == []


@pytest.fixture
def stable_cluster(make_cluster: MakeCluster) -> Cluster:
    """A cluster whose leader does not change merely because the machine is busy."""
    return make_cluster(settings={"timing": {"election_timeout_ms": 2_000}}).start()


def test_forwarded_transfer_moves_groups_with_different_leaders(stable_cluster: Cluster) -> None:
    def transfer(service: str | None, target: int, **options: bool) -> bool:
        body = {"service": service, "node": target, "forward": True, **options}
        url = f"http://{stable_cluster.node(2).config.listen.admin}/transfer"
        return bool(httpx.post(url, json=body, timeout=scaled(30)).json()["done"])

    def leaders() -> dict[str, int]:
        return {group["service"]: group["leader"] for group in stable_cluster.node(2).require_status().raw["groups"]}

    for service, target in (("zookeeper", 0), ("cluster", 1)):
        eventually(partial(transfer, service, target), f"node {target} leads {service}")
    assert not transfer(None, 2, dry_run=True)
    assert leaders() == {"zookeeper": 0, "cluster": 1}
    eventually(partial(transfer, None, 2), "the transfer is accepted")
    assert leaders() == {"zookeeper": 2, "cluster": 2}


def test_leader_transfer_command_moves_leadership(stable_cluster: Cluster) -> None:
    cluster = stable_cluster
    leader = cluster.leader()
    [target, other] = cluster.followers()
    client = cluster.client([other])
    client.create("/steady", b"")
    dry_run = ("leader", "transfer", "--to", str(target.node), "--dry-run")
    eventually(lambda: cluster.command(*dry_run).returncode == 0, "the leader knows the target's progress")
    assert cluster.leader() is leader
    succeed(cluster.command("leader", "transfer", "--to", str(target.node)))
    eventually(lambda: cluster.leader() is target, "the target leads")
    client.set("/steady", b"after")
    for group in target.require_status().raw["groups"]:
        assert group["leader"] == target.node, group
    assert "no node 9" in fail(cluster.command("leader", "transfer", "--to", "9"))
    assert cluster.leader() is target
