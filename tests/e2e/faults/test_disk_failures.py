"""Tests for real nodes whose data directory is corrupt, wiped, full or owned by another node."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from kazoo.exceptions import ConnectionLoss, SystemZookeeperError
from kazoo.handlers.threading import KazooTimeoutError

from quorate.storage.wal.format import BLOCK_HEADER_BYTES, Block
from quorate.storage.wal.segments import iter_blocks
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import SMALL_STORAGE, Cluster, Node, eventually, pause
from tests.support.e2e.small_disks import SmallDisk, mounted_disk, stays_full
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

EXIT_CORRUPT_DATA, EXIT_WRONG_CONFIGURATION = 74, 78


def create_znodes(client: Any, name: str, count: int) -> None:
    """Create `count` znodes of 500 bytes each."""
    for result in [client.create_async(f"/{name}-{i:04d}", b"x" * 500) for i in range(count)]:
        result.get(scaled(60))


def flip_byte(path: Path, offset: int) -> None:
    """Change one byte of a file."""
    data = bytearray(path.read_bytes())
    data[offset] ^= 0x55
    path.write_bytes(data)


def blocks_of(segment: Path) -> list[Block]:
    sequence = int(segment.name.partition(".")[0])
    return [block for block in iter_blocks(segment.read_bytes(), sequence) if isinstance(block, Block)]


def active_segment(node: Node) -> Path:
    """Return the segment that the node was last writing to."""
    return next(segment for segment in reversed(node.segments()) if blocks_of(segment))


def restart_and_resync(cluster: Cluster, node: Node) -> str:
    """Start a node that must quarantine its data, wait until it votes again, and return the quarantine log line."""
    since = len(node.log_text())
    cluster.start_node(node)
    line = node.wait_for_log("it was quarantined in damaged-", since)
    cluster.wait_settled([0, 1, 2])
    assert (node.data / "damaged-1" / "WHY.txt").exists()
    return line


# --- corruption -----------------------------------------------------------------------------------------


def test_corrupt_wal_block_is_quarantined_and_node_resyncs(cluster: Cluster) -> None:
    client = cluster.client()
    create_znodes(client, "before", 50)
    node = cluster.followers()[0]
    node.kill()
    [segment] = [segment for segment in node.segments() if blocks_of(segment)]
    blocks = blocks_of(segment)
    corrupted = blocks[len(blocks) // 2]
    flip_byte(segment, corrupted.offset + BLOCK_HEADER_BYTES)
    inspected = subprocess.run(
        [sys.executable, "-m", "quorate", "wal", "inspect", os.fspath(node.data)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert inspected.returncode != 0
    assert str(corrupted.offset) in inspected.stdout + inspected.stderr
    assert f"log/{segment.name} at offset {corrupted.offset}" in restart_and_resync(cluster, node)
    reader = cluster.client([node])
    reader.sync("/")
    assert len([name for name in reader.get_children("/") if name.startswith("before")]) == 50


def test_sole_voter_exits_without_quarantining_corrupt_data(make_cluster: MakeCluster) -> None:
    """There is no peer to resync from, so every start fails with the same message until an operator intervenes."""
    cluster = make_cluster(nodes=1).start()
    create_znodes(cluster.client(), "before", 20)
    node = cluster.nodes[0]
    node.kill()
    segment = active_segment(node)
    corrupted = blocks_of(segment)[2]
    flip_byte(segment, corrupted.offset + BLOCK_HEADER_BYTES)
    for _ in range(2):
        since = len(node.log_text())
        cluster.start_node(node)
        assert node.exit_code() == EXIT_CORRUPT_DATA
        text = node.log_text()[since:]
        assert f"log/{segment.name} at offset {corrupted.offset}" in text
        assert "will not vote or serve clients" in text
    assert not (node.data / "damaged-1").exists()


def test_corrupt_last_block_after_clean_shutdown_is_not_a_torn_tail(cluster: Cluster) -> None:
    create_znodes(cluster.client(), "before", 20)
    node = cluster.followers()[0]
    assert node.stop() == 0
    segment = active_segment(node)
    last = [block for block in blocks_of(segment) if block.body][-1]
    flip_byte(segment, last.offset + BLOCK_HEADER_BYTES)
    assert f"log/{segment.name} at offset {last.offset}" in restart_and_resync(cluster, node)


def test_truncated_wal_is_quarantined(cluster: Cluster) -> None:
    create_znodes(cluster.client(), "before", 20)
    node = cluster.followers()[0]
    node.kill()
    segment = active_segment(node)
    os.truncate(segment, blocks_of(segment)[2].offset + 10)
    assert f"log/{segment.name} at offset" in restart_and_resync(cluster, node)


@pytest.mark.parametrize("corruption", ["half a block more", "newest block flipped", "newest block zeroed"])
def test_torn_tail_is_truncated_and_logged_and_node_catches_up(cluster: Cluster, corruption: str) -> None:
    """A write interrupted by a crash is indistinguishable from corruption of the last block after its sync."""
    client = cluster.client()
    create_znodes(client, "before", 20)
    node = cluster.followers()[0]
    node.kill()
    segment = active_segment(node)
    data = bytearray(segment.read_bytes())
    last = blocks_of(segment)[-1]
    cut_at = last.offset
    if corruption == "half a block more":
        cut_at = last.end
        data[last.end : last.end + 60] = data[last.offset : last.offset + 60]
    elif corruption == "newest block flipped":
        data[last.offset + BLOCK_HEADER_BYTES] ^= 0x55
    else:
        data[last.offset + BLOCK_HEADER_BYTES : last.end] = bytes(last.end - last.offset - BLOCK_HEADER_BYTES)
    segment.write_bytes(data)
    create_znodes(client, "while-down", 5)
    cluster.start_node(node)
    line = node.wait_for_log("truncated a torn tail")
    assert f"log/{segment.name} at offset {cut_at}" in line
    cluster.wait_ready()
    reader = cluster.client([node])
    reader.sync("/")
    assert len([name for name in reader.get_children("/") if name.startswith(("before", "while-down"))]) == 25


def test_corrupt_snapshot_is_quarantined(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(settings=SMALL_STORAGE).start()
    client = cluster.client()
    create_znodes(client, "before", 400)
    node = cluster.followers()[0]
    eventually(lambda: node.require_status().snapshot_index > 0, "a snapshot is taken")
    assert node.stop() == 0
    # Corrupt all snapshots, because the node would not read the newest one if the WAL does not refer to it yet.
    for snapshot in (node.data / "snapshots").glob("*.snapshot"):
        flip_byte(snapshot, snapshot.stat().st_size // 2)
    assert ".snapshot at offset" in restart_and_resync(cluster, node)
    create_znodes(client, "after", 10)


def test_missing_snapshot_triggers_resync(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(settings=SMALL_STORAGE).start()
    create_znodes(cluster.client(), "before", 400)
    node = cluster.followers()[0]
    eventually(lambda: node.require_status().snapshot_index > 0, "a snapshot is taken")
    assert node.stop() == 0
    shutil.rmtree(node.data / "snapshots")
    assert "is missing from snapshots/" in restart_and_resync(cluster, node)


def test_missing_wal_triggers_resync(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    assert node.stop() == 0
    shutil.rmtree(node.data / "log")
    assert "its WAL is missing" in restart_and_resync(cluster, node)


def test_corrupt_identity_file_is_quarantined(cluster: Cluster) -> None:
    node = cluster.followers()[0]
    assert node.stop() == 0
    identity = node.data / "identity.json"
    identity.write_text(identity.read_text().replace('"node": ', '"node": 1'))
    assert "identity.json is corrupt" in restart_and_resync(cluster, node)


# --- data directory ownership ---------------------------------------------------------------------------


def test_node_rejects_data_dir_of_another_node(cluster: Cluster) -> None:
    node_a, other = cluster.followers()
    for node in (node_a, other):
        assert node.stop() == 0
    shutil.rmtree(node_a.data)
    shutil.copytree(other.data, node_a.data)
    cluster.start_node(node_a)
    assert node_a.exit_code() == EXIT_WRONG_CONFIGURATION
    assert f"belongs to node {other.node}, not node {node_a.node}" in node_a.log_text()


def test_node_rejects_data_dir_of_another_cluster(make_cluster: MakeCluster, tmp_path: Path) -> None:
    former = make_cluster(nodes=1, name="former").start()
    assert former.nodes[0].stop() == 0
    cluster = make_cluster(nodes=1, name="latter", data_directories={0: former.nodes[0].data})
    cluster.start_node(cluster.nodes[0])
    assert cluster.nodes[0].exit_code() == EXIT_WRONG_CONFIGURATION
    assert "belongs to cluster 'former', not 'latter'" in cluster.nodes[0].log_text()


def test_data_dir_cannot_be_opened_by_second_process(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    second = Node(node.config, node.directory / "second", ())
    cluster.start_node(second)
    assert second.exit_code() == EXIT_WRONG_CONFIGURATION
    assert "in use by another process" in second.log_text()


def members_version(node: Node) -> int:
    return int(node.require_status().raw["membership"]["version"])


def test_wiped_node_does_not_vote_until_resynced(cluster: Cluster) -> None:
    client = cluster.client()
    client.create("/kept", b"1")
    wiped, other = cluster.followers()
    leader = cluster.leader()
    # Without `other`, a majority would need the vote of the node that has lost its voting record.
    other.kill()
    wiped.kill()
    shutil.rmtree(wiped.data)
    eventually(lambda: leader.require_status().leader is None, "the leader steps down without a quorum")
    cluster.start_node(wiped)
    wiped.wait_for_log("it rejected this node")
    pause(3)
    assert leader.require_status().leader is None
    assert wiped.require_status().leader is None
    before = members_version(leader)
    cluster.start_node(other)
    # The node becomes a learner and then a voter. Until a leader is elected, the old membership still looks settled.
    eventually(lambda: members_version(leader) >= before + 2, "the wiped node has been promoted to voter")
    cluster.wait_settled([0, 1, 2])
    client.retry(client.set, "/kept", b"2")
    assert client.retry(client.get, "/kept")[0] == b"2"
    # The wiped node votes again, so it forms a quorum with the leader.
    other.kill()
    cluster.leader()
    assert client.retry(client.get, "/kept")[0] == b"2"


# --- full disks -----------------------------------------------------------------------------------

TMPFS_BYTES = 1 << 20


@pytest.fixture
def small_disks(tmp_path: Path) -> Iterator[list[SmallDisk]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(mounted_disk(tmp_path / f"disk-{number}", TMPFS_BYTES)) for number in range(3)]


def start_on_small_disks(make_cluster: MakeCluster, disks: list[SmallDisk]) -> Cluster:
    data_dirs = {number: disk.directory / "data" for number, disk in enumerate(disks)}
    return make_cluster(settings=SMALL_STORAGE, data_directories=data_dirs).start()


def write_until_rejected(clients: list[Any], disks: list[SmallDisk]) -> dict[str, bytes]:
    """Create znodes until all writes have been rejected for a while, and return the acknowledged ones.

    A node that has just become full may accept writes again, because its next snapshot is smaller than it estimated.
    """
    written: dict[str, bytes] = {}
    last_success_s = time.monotonic()
    for number in range(10_000):
        for disk in disks:
            disk.fill()
        path, data = f"/full-{number:04d}", b"%04d" % number * 100
        client = clients[number % len(clients)]
        try:
            # A write in flight may have an unknown outcome when its node fills up, which closes its connection.
            if client.connected:
                client.create_async(path, data).get(timeout=scaled(5))
                written[path], last_success_s = data, time.monotonic()
        except SystemZookeeperError:
            if time.monotonic() > last_success_s + scaled(5):
                return written
            pause(0.05)
        except ConnectionLoss, KazooTimeoutError:
            last_success_s = time.monotonic()
    raise AssertionError("the disks are full, but writes still succeed")


def test_full_disks_reject_writes_and_serve_reads_until_space_is_freed(
    small_disks: list[SmallDisk], make_cluster: MakeCluster
) -> None:
    cluster = start_on_small_disks(make_cluster, small_disks)
    states: list[Any] = []
    # A full follower rejects its own clients' writes although the others have space, so write through each node.
    clients = [cluster.client([node]) for node in cluster.nodes]
    clients[0].create("/before", b"1")
    written = write_until_rejected(clients, small_disks)
    assert written, "some writes must succeed before the disks are full"
    leader = cluster.leader()
    client = clients[leader.node]
    client.add_listener(states.append)

    # Writes fail repeatedly with a clear error, while the connection stays open and reads still succeed.
    for _ in range(3):
        with pytest.raises(SystemZookeeperError):
            client.set("/before", b"2")
        assert client.get("/before")[0] == b"1"
    client.sync("/before")
    assert states == [], "the connection must stay open"
    # Writes stop when a majority is full, which need not include the leader.
    full = [node for node in cluster.nodes if node.require_status().disk_full]
    assert len(full) >= 2
    for node in full:
        node.wait_for_log("the disk is full")
    backup = cluster.directory / "backup.quorate"
    eventually(lambda: cluster.command("snapshot", "save", str(backup)).returncode == 0, "a backup is saved")

    # A node can start on a full disk, and the others can still elect a leader, because votes still fit. That leader may
    # not be ready: it cannot commit while its only follower has no space for the missing entries.
    leader.kill()
    others = [node for node in cluster.nodes if node is not leader]
    eventually(
        lambda: len({node.require_status().leader for node in others} - {leader.node, None}) == 1,
        "the others follow a new leader",
    )
    cluster.start_node(leader)
    eventually(lambda: leader.require_status().leader is not None, "the former leader follows the new one")

    for disk in small_disks:
        disk.free_space()
    cluster.wait_ready()
    eventually(
        lambda: not any(node.require_status().disk_full for node in cluster.nodes), "the disks have free space again"
    )
    client.retry(client.set, "/before", b"2")
    for node in cluster.nodes:
        reader = cluster.client([node])
        reader.sync("/")
        actual = {path: reader.get(path)[0] for path in written}
        assert actual == written, "an acknowledged write was lost"
        assert node.log_text().count("writes are rejected until there is space") <= 6, "the log must not be flooded"


def test_follower_with_full_disk_does_not_block_writes_and_catches_up(
    small_disks: list[SmallDisk], make_cluster: MakeCluster
) -> None:
    cluster = start_on_small_disks(make_cluster, small_disks)
    follower = cluster.followers()[0]
    disk = small_disks[follower.node]
    client = cluster.client([node for node in cluster.nodes if node is not follower])
    for number in range(600):
        if number % 20 == 0:
            disk.fill()
        client.create(f"/counted-{number}", b"%d" % number * 120)  # The other disks must not fill up.
    eventually(lambda: follower.require_status().disk_full, "the follower's disk is full")
    follower.wait_for_log("the disk is full")
    assert follower.require_status().commit_index < cluster.leader().require_status().commit_index

    disk.free_space()
    cluster.wait_ready()
    assert follower.log_text().count("writes are rejected until there is space") <= 6, "the log must not be flooded"
    reader = cluster.client([follower])
    reader.sync("/")
    assert reader.get("/counted-599")[0] == b"599" * 120


def test_leader_rejects_writes_when_follower_disks_are_full(
    small_disks: list[SmallDisk], make_cluster: MakeCluster
) -> None:
    """The leader can store more entries but no quorum can, and its clients must not wait forever."""
    cluster = start_on_small_disks(make_cluster, small_disks)
    leader = cluster.leader()
    follower_disks = [disk for disk in small_disks if disk is not small_disks[leader.node]]
    client = cluster.client([leader])
    states: list[Any] = []
    client.add_listener(states.append)
    client.create("/before", b"1")
    written = write_until_rejected([client], follower_disks)
    for _ in range(3):
        with pytest.raises(SystemZookeeperError):
            client.set("/before", b"2")
        assert client.get("/before")[0] == b"1"
    assert states == [], "the connection must stay open"
    assert not leader.require_status().disk_full

    small_disks[cluster.followers()[0].node].free_space()
    eventually(lambda: can_write(client, "/before"), "writes succeed once one follower has free space")
    for disk in follower_disks:
        disk.free_space()
    cluster.wait_ready()
    for node in cluster.nodes:
        reader = cluster.client([node])
        reader.sync("/")
        assert {path: reader.get(path)[0] for path in written} == written, "an acknowledged write was lost"


def can_write(client: Any, path: str) -> bool:
    try:
        client.set(path, b"2")
    except SystemZookeeperError:
        return False
    return True


def test_full_disk_recovers_after_deletions_in_a_service_that_did_not_fill_it(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    """ZooKeeper's writes resume only once Consul's old snapshot has been replaced."""
    settings = {"storage": {"segment_bytes": 1 << 20, "snapshot_threshold_bytes": 64 << 20}}
    with mounted_disk(tmp_path / "disk", 20 << 20) as disk:
        data_dirs = {0: disk.directory / "data"}
        cluster = make_cluster(1, settings, data_directories=data_dirs, services=["zookeeper", "consul"]).start()
        [node], client, value = cluster.nodes, cluster.client(), b"x" * 100_000

        def send(method: str, listener: str, path: str, body: bytes | None = None) -> None:
            url, headers = f"http://{node.config.listen[listener]}{path}", {"content-type": "application/json"}
            urllib.request.urlopen(
                urllib.request.Request(url, body, headers, method=method), timeout=scaled(60)
            ).close()

        def can_create() -> bool:
            with contextlib.suppress(SystemZookeeperError):
                return bool(client.create("/znode-", value, sequence=True))
            return False

        def is_full_for_good() -> bool:
            while can_create():
                pass
            return stays_full(node)

        def consul_snapshot_bytes() -> int:
            with contextlib.suppress(FileNotFoundError):
                return sum(path.stat().st_size for path in node.data.glob("snapshots/*-consul.snapshot"))
            return -1

        for number in range(50):
            send("PUT", "consul", f"/v1/kv/old/{number}", value)
        send("POST", "admin", "/snapshot", b"{}")
        eventually(lambda: consul_snapshot_bytes() > 50 * len(value), "Consul's snapshot has all keys")
        eventually(is_full_for_good, "writes are rejected, and no snapshot would change that")
        send("DELETE", "consul", "/v1/kv/old?recurse")
        eventually(can_create, "writes are accepted again")
