"""Tests for snapshots on simulated nodes: all groups are snapshotted, and corrupt files are detected and replaced."""

from __future__ import annotations

from pathlib import Path

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.net.http1.messages import Response, StreamingResponse
from quorate.node.admin import operations
from quorate.node.node import Node
from quorate.storage.backup import inspect
from quorate.storage.disk.api import DiskFullError
from quorate.storage.snapshots import CorruptSnapshotError, SnapshotWriter
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of


def write_some(cluster: ZooKeeperCluster, node: int, name: str) -> None:
    async def write() -> None:
        client = ZooKeeperClient([endpoint_of(node)], cluster.random, 4000)
        await client.start()
        for number in range(30):
            await client.create(f"/{name}-{number}", b"x" * 200)
        client.abandon()

    cluster.run(write())


def request_snapshots(cluster: ZooKeeperCluster, node: int) -> list[int]:
    """Request snapshots as `POST /snapshot` does, and return the IDs of the groups that will take one."""
    started: list[int] = []

    async def request() -> None:
        started.extend(cluster.nodes[node].snapshotter.request_all())

    cluster.run(request())
    return started


def group_indexes(node: Node) -> dict[int, tuple[int, int]]:
    """Return the snapshot index and the applied index of each group."""
    return {group.group_id: (group.snapshot_index, group.applied_index) for group in node.groups()}


def break_snapshots(cluster: ZooKeeperCluster, node: int, *, delete: bool) -> list[str]:
    """Corrupt or delete the snapshot files of the node's service group, and return their names."""
    disk = cluster.disks[node]
    names = [name for name in disk.list("snapshots") if name.startswith("1-")]
    for name in names:
        if delete:
            disk.remove(f"snapshots/{name}")
        else:
            disk.flip_bit(f"snapshots/{name}", 800)
    return names


def assert_snapshots_valid(node: Node) -> None:
    """Assert that each group's newest snapshot is intact and matches the group's snapshot index."""
    for group in node.groups():
        info = node.snapshotter.newest(group.group_id)
        assert info is not None and info.index == group.snapshot_index
        assert list(node.snapshotter._snapshots.open(info))


def test_all_groups_are_snapshotted_in_sequence() -> None:
    cluster = ZooKeeperCluster(1)
    leader = cluster.start_all()
    cluster.pass_time(2)
    write_some(cluster, leader, "a")
    node = cluster.nodes[leader]
    before = group_indexes(node)
    assert request_snapshots(cluster, leader) == [1, 0]
    assert request_snapshots(cluster, leader) == [1, 0], (
        "a repeated request must neither drop nor duplicate pending snapshots"
    )
    cluster.pass_time(1)
    assert group_indexes(node) == {group_id: (applied, applied) for group_id, (_, applied) in before.items()}
    assert request_snapshots(cluster, leader) == [], "nothing has been applied since the last snapshots"
    assert_snapshots_valid(node)
    cluster.close()


def test_failed_snapshot_request_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ZooKeeperCluster(1)
    leader = cluster.start_all()
    cluster.pass_time(2)
    write_some(cluster, leader, "a")
    node = cluster.nodes[leader]

    def raise_disk_full(self: SnapshotWriter, *arguments: object) -> None:
        raise DiskFullError("no room")

    with monkeypatch.context() as patch:
        patch.setattr(SnapshotWriter, "__init__", raise_disk_full)
        request_snapshots(cluster, leader)
        cluster.pass_time(1)
        assert all(index == 0 for index, _ in group_indexes(node).values())
    cluster.pass_time(31)
    assert all(index > 0 for index, _ in group_indexes(node).values())
    cluster.close()


@pytest.mark.integration
def test_backup_is_streamed_from_the_leader_if_no_snapshot_fits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = ZooKeeperCluster(3)
    leader = cluster.start_all()
    cluster.pass_time(2)
    write_some(cluster, leader, "a")
    follower = next(node for number, node in cluster.nodes.items() if number != leader)
    attempts = []

    def raise_disk_full(self: SnapshotWriter, *arguments: object) -> None:
        attempts.append(arguments)
        raise DiskFullError("no room")

    async def back_up() -> None:
        response = await follower.operations.backup(None)
        assert isinstance(response, StreamingResponse)
        (tmp_path / "backup").write_bytes(b"".join([chunk async for chunk in response.chunks]))

    monkeypatch.setattr(SnapshotWriter, "__init__", raise_disk_full)
    cluster.run(back_up())
    indexes = {group.group: group.index for group in inspect(tmp_path / "backup").groups}
    assert indexes == {group.group_id: group.applied_index for group in cluster.nodes[leader].groups()}
    assert len(attempts) <= 3, "a node must remember that its disk is full"
    write_some(cluster, leader, "b")
    cluster.close()


def test_backup_is_complete_although_its_snapshots_are_replaced_during_the_download(tmp_path: Path) -> None:
    cluster = ZooKeeperCluster(1)
    leader = cluster.start_all()
    cluster.pass_time(2)
    responses = []

    async def request_backup() -> None:
        responses.append(await cluster.nodes[leader].operations.backup(None))

    async def download_first() -> bytes:
        assert isinstance(responses[0], StreamingResponse)
        return b"".join([chunk async for chunk in responses[0].chunks])

    for name in "abc":
        write_some(cluster, leader, name)
        cluster.run(request_backup())
        cluster.pass_time(2)
    (tmp_path / "backup").write_bytes(cluster.run(download_first()))
    assert len(inspect(tmp_path / "backup").groups) == len(cluster.nodes[leader].groups())
    cluster.close()


def test_backup_whose_snapshot_times_out_gets_a_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ZooKeeperCluster(1)
    leader = cluster.start_all()
    cluster.pass_time(2)

    async def back_up() -> Response | StreamingResponse:
        return await cluster.nodes[leader].operations.backup(None)

    monkeypatch.setattr(operations, "SNAPSHOT_TIMEOUT_S", 0)
    response = cluster.run(back_up())
    assert isinstance(response, Response) and response.status == 503 and b"were not complete" in response.body
    cluster.close()


@pytest.mark.integration
@pytest.mark.parametrize("delete", [False, True])
def test_wiped_node_resyncs_despite_a_corrupt_or_missing_leader_snapshot(
    delete: bool, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    cluster.wait_for(lambda: cluster.is_settled(1) or None)
    write_some(cluster, 0, "a")
    for node in cluster.initial_members:
        assert request_snapshots(cluster, node) == [1, 0]
    cluster.pass_time(2)
    # Restart the nodes so that the entries covered by the snapshots are no longer in the replicas' log caches.
    for node in cluster.initial_members:
        cluster.kill(node)
    leader = cluster.start_all()
    cluster.pass_time(3)
    leader = cluster.wait_for_leader()
    write_some(cluster, leader, "b")
    assert len(break_snapshots(cluster, leader, delete=delete)) == 1
    wiped = (leader + 1) % 3
    cluster.kill(wiped)
    cluster.wipe(wiped)
    cluster.start(wiped)
    cluster.wait_for(lambda: (cluster.is_settled(3) and wiped in cluster.voters()) or None)
    cluster.pass_time(1)
    assert len(cluster.store_digests()) == 1
    rejections = [line for line in caplog.messages if "was not accepted" in line]
    assert len(rejections) == (0 if delete else 1), "the corrupt snapshot must be sent only once"
    assert sum("taking a new snapshot to replace it" in line for line in caplog.messages) == 1
    assert_snapshots_valid(cluster.nodes[leader])
    # The leader must be able to restart from the replacement snapshot.
    cluster.kill(leader)
    cluster.start_and_wait(leader)
    cluster.wait_for(lambda: cluster.is_settled() or None)
    cluster.close()


def test_corrupt_snapshot_is_replaced_even_without_new_entries() -> None:
    cluster = ZooKeeperCluster(1)
    leader = cluster.start_all()
    cluster.pass_time(2)
    write_some(cluster, leader, "a")
    request_snapshots(cluster, leader)
    cluster.pass_time(1)
    node = cluster.nodes[leader]
    group = node.groups()[0]
    before = group_indexes(node)
    good = node.snapshotter.newest(group.group_id)
    assert good is not None
    cluster.run(node.snapshotter.verify(group, good))
    assert node.snapshotter.newest(group.group_id) == good, "an intact snapshot must be kept"
    cluster.disks[leader].flip_bit(good.path, 800)
    with pytest.raises(CorruptSnapshotError):
        list(node.snapshotter._snapshots.open(good))
    cluster.run(node.snapshotter.verify(group, good))
    assert node.snapshotter.newest(group.group_id) is None, "a corrupt snapshot must no longer be offered"
    cluster.wait_for(lambda: node.snapshotter.newest(group.group_id))
    assert group_indexes(node) == before
    assert_snapshots_valid(node)
    cluster.kill(leader)
    cluster.start_and_wait(leader)
    cluster.close()
