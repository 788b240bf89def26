"""Tests for a cluster of real processes whose nodes stop, restart, pause or fall behind, and for session failover."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
import time

import pytest
from kazoo.exceptions import ConnectionLoss

from tests.support.deadlines import scaled
from tests.support.e2e.cluster import SMALL_STORAGE, Cluster, eventually, pause, running
from tests.support.e2e.raw_zookeeper_client import EPHEMERAL, RawClient, create_body, get_data_body
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

NO_NODE, SESSION_MOVED = -101, -118


def quorate_status(cluster: Cluster, node: int, *options: str) -> subprocess.CompletedProcess[str]:
    endpoint = str(cluster.nodes[node].config.listen.admin)
    command = [sys.executable, "-m", "quorate", "status", "--endpoint", endpoint, *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=scaled(60), check=False)


def test_nodes_stop_cleanly_on_signal_and_keep_their_data(cluster: Cluster) -> None:
    client = cluster.client()
    client.create("/kept", b"for good")
    stat = client.get("/kept")[1]
    client.stop()
    codes = [
        node.stop(number)
        for node, number in zip(cluster.nodes, (signal.SIGTERM, signal.SIGINT, signal.SIGTERM), strict=True)
    ]
    assert codes == [0, 0, 0]
    for node in cluster.nodes:
        assert "stopping" in node.log_text()
        assert "Traceback" not in node.log_text()
    cluster.start()
    for node in cluster.nodes:
        assert cluster.client([node]).get("/kept") == (b"for good", stat)
        assert "torn tail" not in node.log_text(), "a clean shutdown must not leave a torn tail"


def test_single_node_cluster_survives_kill_9(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(nodes=1).start()
    [node] = cluster.nodes
    client = cluster.client()
    client.create("/alone", b"1")
    node.kill()
    cluster.start()
    eventually(lambda: client.connected, "the client is connected again")
    version = client.retry(client.set, "/alone", b"2").version
    assert client.retry(client.get, "/alone")[0] == b"2"
    assert version in (1, 2)
    assert quorate_status(cluster, 0).returncode == 0


def test_status_exit_code_reports_quorum(cluster: Cluster) -> None:
    leader = cluster.leader()
    result = quorate_status(cluster, leader.node, "--json")
    assert result.returncode == 0, result
    assert json.loads(result.stdout)["services"]["zookeeper"]["leader"] == leader.node

    followers = cluster.followers()
    followers[0].kill()
    result = quorate_status(cluster, leader.node)
    assert result.returncode == 0, result
    assert "unreachable" in result.stdout

    followers[1].kill()
    # A leader notices the loss of its quorum within one election timeout.
    result = eventually(
        lambda: attempt if "NO QUORUM" in (attempt := quorate_status(cluster, leader.node)).stdout else None,
        "no quorum",
    )
    assert result.returncode == 1

    leader.kill()
    assert quorate_status(cluster, leader.node).returncode == 1


def test_follower_behind_compacted_log_receives_snapshot(make_cluster: MakeCluster) -> None:
    settings = {**SMALL_STORAGE, "replication": {"max_log_cache_bytes": 1 << 16}}
    cluster = make_cluster(settings=settings).start()
    lagging = cluster.followers()[0]
    client = cluster.client([node for node in cluster.nodes if node is not lagging])
    client.create("/before", b"seen")
    assert lagging.stop() == 0
    missed_from = client.get("/before")[1].mzxid
    for result in [client.create_async(f"/missed-{i:04d}", b"x" * 1000) for i in range(600)]:
        result.get(scaled(60))
    client.delete("/before")
    eventually(
        lambda: all(node.require_status().snapshot_index > 0 for node in cluster.nodes if node.is_running()),
        "the others have taken snapshots",
    )
    cluster.start_node(lagging)
    lagging.wait_for_log("installed the snapshot")
    cluster.wait_ready()

    reader = cluster.client([lagging])
    reader.sync("/")
    names = reader.get_children("/")
    assert sum(name.startswith("missed-") for name in names) == 600
    assert "before" not in names
    assert reader.get("/missed-0599")[1].czxid > missed_from
    # The installed snapshot is durable, so the node restores it after a restart without help from its peers.
    assert lagging.stop() == 0
    cluster.start_node(lagging)
    cluster.wait_ready()
    assert len(cluster.client([lagging]).get_children("/")) == len(names)


def test_suspended_leader_is_replaced_and_becomes_follower(cluster: Cluster) -> None:
    old = cluster.leader()
    others = cluster.followers()
    old_leader_client = cluster.client([old], timeout_s=30)
    old_leader_client.create("/counted", b"")
    holder = cluster.client(others, timeout_s=10)
    holder.create("/held", b"", ephemeral=True)
    acknowledged: list[int] = []

    def write(stopping: threading.Event) -> None:
        writer = cluster.client(others)
        while not stopping.is_set():
            try:
                acknowledged.append(writer.set("/counted", b"x").version)
            except ConnectionLoss:
                pause(0.01)

    with running(write):
        eventually(lambda: len(acknowledged) > 20, "writes are acknowledged")
        old.suspend()
        started_s = time.monotonic()
        # The pause lasts a fixed three seconds, during which the other nodes must not wait for the old leader.
        before = len(acknowledged)
        pause(3 - (time.monotonic() - started_s))
        during = len(acknowledged) - before
        old.resume()
        new = eventually(
            lambda: (
                node if (node := cluster.leader()) is not old and old.require_status().leader == node.node else None
            ),
            "the old leader follows the new one",
        )
    assert new is not old
    assert during > 0, "writes must continue while the old leader is suspended"
    assert old.require_status().role == "follower"
    assert acknowledged == sorted(set(acknowledged)), "a version was acknowledged twice or out of order"

    reader = cluster.client([old])
    reader.sync("/counted")
    stat = reader.get("/counted")[1]
    assert stat.version >= acknowledged[-1]
    # Both sessions survived the pause, including the one on the suspended node.
    assert old_leader_client.retry(old_leader_client.exists, "/held").ephemeralOwner == holder.client_id[0]
    assert old_leader_client.retry(old_leader_client.set, "/counted", b"y").version > stat.version


def test_session_expires_on_time_after_leader_is_killed(cluster: Cluster) -> None:
    leader = cluster.leader()
    followers = cluster.followers()
    live_client = cluster.client(followers, timeout_s=3)
    live_client.create("/living", b"", ephemeral=True)
    watcher = cluster.client(followers)
    expired = threading.Event()
    with RawClient(followers[0].config.listen["zookeeper"]) as lost_client:
        assert lost_client.open_session(3_000) == 3_000
        assert lost_client.call(create_body(1, "/dying", b"", EPHEMERAL))[0] == 0
        # Sync first, because a watch on a znode that this node does not have yet would fire on its creation.
        watcher.sync("/dying")
        assert watcher.exists("/dying", watch=lambda event: expired.set())
        leader.kill()
        killed_s = time.monotonic()
    # The client disconnects without closing its session, as if it had crashed.
    assert expired.wait(scaled(60)), "the session of the disconnected client did not expire"
    elapsed_s = time.monotonic() - killed_s
    assert elapsed_s > 2.5, f"the session of 3 s ended after {elapsed_s:.1f} s"
    assert watcher.retry(watcher.exists, "/dying") is None
    assert watcher.retry(watcher.exists, "/living") is not None

    cluster.start_node(leader)
    cluster.wait_ready()
    reader = cluster.client([leader])
    assert reader.exists("/dying") is None
    assert reader.exists("/living") is not None
    with RawClient(leader.config.listen["zookeeper"]) as reconnected:
        assert reconnected.open_session(3_000, lost_client.session, lost_client.password) == 0, (
            "a timeout of 0 means that the session has expired"
        )


def test_session_moves_to_another_node_only_with_its_password(cluster: Cluster) -> None:
    first, second, third = (node.config.listen["zookeeper"] for node in cluster.nodes)
    with RawClient(first) as before, RawClient(second) as impostor, RawClient(third) as after:
        before.open_session(10_000)
        assert before.call(create_body(1, "/mine", b"", EPHEMERAL))[0] == 0
        assert impostor.open_session(10_000, before.session, b"x" * 16) == 0
        assert after.open_session(10_000, before.session, before.password) == 10_000
        assert after.call(get_data_body(1, "/mine"))[0] == 0
        # The old connection is notified that the session has moved, and is closed.
        try:
            code, _ = before.call(create_body(2, "/too-late", b""))
        except EOFError, ConnectionError:
            code = SESSION_MOVED
        assert code == SESSION_MOVED
        assert after.call(get_data_body(2, "/too-late"))[0] == NO_NODE
