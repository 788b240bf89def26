"""Tests for corrupt, wiped and lost data directories.

The cluster repairs itself when it can, and otherwise reports what the operator must do.
"""

from __future__ import annotations

import random
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.e2e.background_writer import (
    Writer,
    check_nothing_is_lost,
    read_tree,
    wait_for_writes,
    writing_in_background,
)
from tests.support.e2e.cluster import Cluster, Node, eventually, fail, pause, quorate, succeed
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

MANY_SEGMENTS = {"storage": {"segment_bytes": 1 << 16, "snapshot_threshold_bytes": 64 << 20}}
"""Small WAL segments, and a snapshot threshold so high that old segments are never deleted."""
MIN_SEGMENTS = 5
"""The last two segments may still be empty: one is active and one is preallocated."""
WRITERS = 2
WINDOW = 4
PAUSE_S = 0.005


def corrupt_segment(node: Node, rng: random.Random) -> Path:
    """Flip bytes in the middle of a full WAL segment of a stopped node, and return the segment's path."""
    segments = node.segments()
    assert len(segments) >= MIN_SEGMENTS, f"expected a full segment: {segments}"
    segment = segments[1]
    data = bytearray(segment.read_bytes())
    for _ in range(8):
        data[len(data) // 2 + rng.randrange(256)] ^= 0xFF
    segment.write_bytes(data)
    return segment


def incarnation(cluster: Cluster, node: Node) -> str:
    members = eventually(cluster.members, "a node reports the members")
    return next(str(member["incarnation"]) for member in members["members"] if member["node"] == node.node)


def wait_until_resynced(cluster: Cluster, node: Node, old_incarnation: str) -> None:
    """Wait until the node is a voter again under a new incarnation, without operator intervention."""
    numbers = sorted(member.node for member in cluster.nodes)
    eventually(
        lambda: incarnation(cluster, node) != old_incarnation, f"node {node.node} is registered with a new incarnation"
    )
    cluster.wait_settled(numbers)


def test_corrupt_segment_and_deleted_data_dir_are_repaired_under_load(make_cluster: MakeCluster) -> None:
    rng = random.Random(4)
    cluster = make_cluster(settings=MANY_SEGMENTS).start()
    writers = [Writer(cluster, f"writer-{i}", WINDOW, PAUSE_S) for i in range(WRITERS)]
    with writing_in_background(writers):
        corrupted = cluster.followers()[0]
        eventually(lambda: len(corrupted.segments()) >= MIN_SEGMENTS, "the WAL has several segments")
        old_incarnation = incarnation(cluster, corrupted)
        corrupted.kill()
        segment = corrupt_segment(corrupted, rng)
        wait_for_writes(writers)
        since = len(corrupted.log_text())
        cluster.start_node(corrupted)
        line = corrupted.wait_for_log("it was quarantined in", since)
        assert segment.name in line and "offset" in line, line
        wait_until_resynced(cluster, corrupted, old_incarnation)
        assert (corrupted.data / "damaged-1").is_dir()
        wait_for_writes(writers)

        # Now delete the whole data directory of another node, preferably the leader.
        wiped = cluster.leader()
        if wiped is corrupted:
            wiped = cluster.followers()[0]
        old_incarnation = incarnation(cluster, wiped)
        wiped.kill()
        shutil.rmtree(wiped.data)
        wait_for_writes(writers)
        cluster.start_node(wiped)
        wait_until_resynced(cluster, wiped, old_incarnation)
        wait_for_writes(writers)
    check_nothing_is_lost(cluster, writers)

    # Both repaired nodes count toward the quorum again, so writes succeed without the third node.
    third = next(node for node in cluster.nodes if node not in (corrupted, wiped))
    third.kill()
    client = cluster.client([corrupted, wiped])
    client.retry(client.create, "/decided-by-both", b"")
    cluster.start_node(third)
    cluster.wait_ready()
    assert third.require_status().raw["groups"][0]["voters"] == [0, 1, 2]
    for node in cluster.nodes:
        assert "Traceback" not in node.log_text(), node.log_text()[-4000:]


def test_repeatedly_wiped_leader_is_resynced_each_time(make_cluster: MakeCluster) -> None:
    cluster = make_cluster().start()
    writers = [Writer(cluster, "writer-0", WINDOW, PAUSE_S)]
    with writing_in_background(writers):
        for _ in range(3):
            node = cluster.leader()
            old_incarnation = incarnation(cluster, node)
            node.kill()
            shutil.rmtree(node.data)
            cluster.start_node(node)
            wait_until_resynced(cluster, node, old_incarnation)
            wait_for_writes(writers)
    check_nothing_is_lost(cluster, writers)


def test_second_wiped_node_does_not_vote_while_first_is_resyncing(make_cluster: MakeCluster) -> None:
    """Resyncing many megabytes takes long enough to suspend the node while it is a learner."""
    cluster = make_cluster(settings={"replication": {"max_log_cache_bytes": 1 << 16}}).start()
    client = cluster.client()
    for number in range(100):
        client.create(f"/large-{number}", bytes(500_000))
    intact = cluster.leader()
    first, second = cluster.followers()
    for _ in range(5):
        first.kill()
        shutil.rmtree(first.data)
        cluster.start_node(first)

        def is_learner() -> bool | None:
            members = intact.get_json("/members")
            return any(m["node"] == first.node and m["resyncing"] for m in members["members"]) if members else None

        eventually(is_learner, f"node {first.node} is admitted as a learner", every_s=0.001)
        first.suspend()
        # The groups drop the node from their voters shortly after the membership changes. It cannot be promoted while
        # it is suspended.
        pause(1)
        groups = intact.require_status().raw["groups"]
        if all(first.node not in [*group["voters"], *group["old_voters"]] for group in groups):
            break
        first.resume()
        cluster.wait_settled([0, 1, 2])
    else:
        pytest.skip("every resync finished before the node could be suspended: this machine is too fast or too busy")

    second.kill()
    shutil.rmtree(second.data)
    cluster.start_node(second)
    first.resume()
    second.wait_for_log("admitted")
    # This is long enough for several elections and resyncs, if any were possible.
    pause(4)
    for node in cluster.nodes:
        status = node.require_status()
        assert status.role != "leader", f"node {node.node} leads: {status.raw}"
        for group in status.raw["groups"]:
            assert second.node not in group["voters"] or node is not second
    second_status = second.require_status().raw
    assert second_status["state"] == "joining" and "a different data directory" in second_status["waiting_for"], (
        second_status
    )
    result = cluster.command("status")
    assert result.returncode == 1 and "NO QUORUM" in result.stdout, result
    # The intact node knows the addresses of the others, which a resyncing node may not know yet.
    result = quorate("member", "list", "--endpoint", str(intact.config.listen.admin))
    assert "the cluster group has no leader with a quorum" in result.stdout, result.stdout
    assert "a different data directory" in result.stdout, result.stdout


# --- permanent loss of quorum -------------------------------------------------------------------------------


def test_recover_creates_new_cluster_that_old_members_cannot_join(make_cluster: MakeCluster) -> None:
    cluster = make_cluster().start()
    client = cluster.client()
    stat = client.retry(client.create, "/kept", b"for good", include_data=True)[1]
    client.stop()
    old_cluster_id = eventually(cluster.members, "a node reports the members")["cluster_id"]
    survivor, returning, lost = cluster.nodes
    cluster.wait_ready()
    for node in cluster.nodes:
        node.stop()
    shutil.rmtree(lost.data)
    # This node only appears to be lost. It returns later, as if its machine had been switched back on.
    saved_data_dir = returning.data.with_name("kept-away")
    returning.data.rename(saved_data_dir)

    succeed(recover(survivor))
    cluster.start_node(survivor)
    cluster.mark_removed(returning)
    cluster.mark_removed(lost)
    cluster.wait_settled([survivor.node])
    members = eventually(cluster.members, "the survivor reports the members")
    assert members["cluster_id"] not in (old_cluster_id, "", None)
    survivor_client = cluster.client([survivor])
    assert survivor_client.get("/kept") == (b"for good", stat)
    survivor_client.create("/later", b"")

    # The old member cannot join the recovered cluster, even with all of its data.
    saved_data_dir.rename(returning.data)
    since = len(returning.log_text())
    cluster.start_node(returning)
    returning.wait_for_log("does not accept nodes of the old one", since)
    # This is long enough for several elections, if any were possible.
    pause(3)
    after = eventually(cluster.members, "the survivor reports the members")
    assert [member["node"] for member in after["members"]] == [survivor.node]
    assert after["version"] == members["version"]
    assert returning.require_status().role != "leader"
    survivor_client.create("/later-still", b"")
    returning.kill()

    # Adding new nodes makes the cluster fault-tolerant again.
    for number in (7, 8):
        node = cluster.new_node(number)
        cluster.start_node(node)
        succeed(cluster.command("member", "add", str(number), node.peer))
        cluster.wait_until_joined(number)
        cluster.wait_settled(sorted(n.node for n in cluster.nodes if n is not node), [number])
        succeed(cluster.command("member", "promote", str(number), "--force"))
    cluster.wait_settled([survivor.node, 7, 8])
    assert cluster.client([cluster.node(8)]).get("/kept") == (b"for good", stat)


def recover(node: Node, *options: str) -> subprocess.CompletedProcess[str]:
    return quorate("recover", "--data", str(node.data), "--yes", *options)


# --- backups ---------------------------------------------------------------------------------------


def test_backup_taken_under_load_restores_as_new_cluster(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster = make_cluster().start()
    writers = [Writer(cluster, f"writer-{i}", WINDOW, PAUSE_S) for i in range(WRITERS)]
    backup = tmp_path / "backup"
    client = cluster.client()
    for number in range(300):
        client.create(f"/before-{number}", b"x" * 1000)
    with writing_in_background(writers):
        wait_for_writes(writers)
        succeed(cluster.command("snapshot", "save", str(backup)))
        wait_for_writes(writers)
    output = succeed(quorate("snapshot", "inspect", str(backup)))
    members = eventually(cluster.members, "a node reports the members")
    assert members["cluster_id"] in output
    original_tree = read_tree(cluster, cluster.nodes[0])
    check_nothing_is_lost(cluster, writers)

    restored = make_cluster(nodes=1, name=cluster.name)
    [node] = restored.nodes
    check_invalid_backups_are_rejected(backup, node, tmp_path)
    succeed(restore(backup, node))
    restored.start()
    restored_tree = read_tree(restored, node)
    for path in original_tree:
        if path.startswith("/before-"):
            assert restored_tree[path] == original_tree[path]
    # The rest is a point-in-time snapshot, so it contains only paths that the original cluster has.
    assert {path for path in restored_tree if path not in original_tree} == set()
    restored_members = eventually(restored.members, "the restored node reports the members")
    assert restored_members["cluster_id"] not in (members["cluster_id"], "", None)
    client = restored.client()
    config = eventually(lambda: client.get("/zookeeper/config")[0], "the restored node publishes its members")
    assert [line.split(":")[1] for line in config.decode().splitlines()[:-1]] == [node.peer.split(":")[1]]

    # A second restore into the same directory is rejected and changes nothing.
    node.stop()
    before = read_files(node.data)
    fail(restore(backup, node))
    assert read_files(node.data) == before


def restore(backup: Path, node: Node) -> subprocess.CompletedProcess[str]:
    options = ("--data", str(node.data), "--node", str(node.node), "--peer", node.peer)
    return quorate("snapshot", "restore", str(backup), *options)


def check_invalid_backups_are_rejected(backup: Path, node: Node, directory: Path) -> None:
    """Assert that corrupt, truncated and non-backup files are rejected without changing the data directory."""
    original = backup.read_bytes()
    flipped = bytearray(original)
    flipped[len(original) // 2] ^= 1
    cases: Sequence[tuple[str, bytes]] = (
        ("flipped", bytes(flipped)),
        ("cut", original[: len(original) * 2 // 3]),
        ("longer", original + b"x"),
        ("foreign", b"not a backup" * 100),
        ("empty", b""),
    )
    before = read_files(node.data)
    for name, content in cases:
        corrupted = directory / name
        corrupted.write_bytes(content)
        for result in (quorate("snapshot", "inspect", str(corrupted)), restore(corrupted, node)):
            assert str(corrupted) in fail(result), name
        assert read_files(node.data) == before, name


def read_files(directory: Path) -> dict[str, bytes]:
    """Return the contents of all files in a directory, except the lock file that opening it leaves behind."""
    contents = {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    return {name: content for name, content in contents.items() if "lock" not in name}
