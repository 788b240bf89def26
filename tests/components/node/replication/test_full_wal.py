"""Tests that a full WAL gets a new segment when outdated snapshots are all that occupies the disk."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tests.support.node.multi_group_cluster import Journal, MultiGroupCluster


@pytest.mark.parametrize(
    ("kept", "deleted", "free"),
    [
        pytest.param([], [1.5], 0.3, id="one snapshot"),
        pytest.param([], [0.5, 0.5, 0.5], 0.3, id="no snapshot frees enough alone"),
        pytest.param([3.0], [0.22], 1.9, id="an earlier snapshot never fits"),
    ],
)
def test_snapshots_of_deleted_data_are_replaced(kept: list[float], deleted: list[float], free: float) -> None:
    """The parameters are the sizes of the snapshots and of the free space, in segments."""
    cluster = MultiGroupCluster(1)
    segment_bytes, disk = cluster.settings.storage.segment_bytes, cluster.disks[0]
    groups, wal = [cluster.create() for _ in kept + deleted], cluster.nodes[0].snapshotter._wal

    def resize(sizes: Sequence[float]) -> None:
        for group, size in zip(groups, sizes, strict=True):
            store = cluster.replica(0, group).store
            assert isinstance(store, Journal)
            store.data = bytes(int(size * segment_bytes))
            cluster.append(group, b"x")

    resize(kept + deleted)
    cluster.take_snapshots(0)
    cluster.pass_time(1)
    resize(kept + [0] * len(deleted))
    disk.capacity_bytes = disk.used_bytes() + int(free * segment_bytes)
    cluster.pass_time(1)  # The node creates its reserve.
    disk.remove(wal.segments()[-1].path)  # As if the spare had never fitted.
    wal._spare = None
    disk.capacity_bytes -= segment_bytes
    assert not wal.try_allocate() and wal.pinning_group() is None
    emptied = [cluster.replica(0, group) for group in groups[len(kept) :]]
    cluster.wait_for(lambda: all(group.snapshot_bytes < segment_bytes // 16 for group in emptied) or None)
    cluster.pass_time(1)
    assert cluster.nodes[0].status().disk_full == bool(kept), "writes resume exactly if every snapshot would fit"
    cluster.close()
