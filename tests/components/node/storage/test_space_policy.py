"""Table-driven tests of the disk space policy. Sizes are in units of 1/16 segment."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from quorate.node.replication.space_limits import NO_LIMITS, UNLIMITED_BYTES, SpaceLimits
from quorate.node.storage.space_policy import (
    AMPLE_BYTES,
    DiskUsage,
    SnapshotEstimate,
    SpaceAction,
    SpaceState,
    fits_backup,
    optional_snapshot_bytes,
    plan_space,
    space_shortage,
)

SEGMENT = 16


def usage(
    free: int,
    snapshots: Sequence[tuple[int, int]] = ((96, 0),),
    *,
    reserve: int = 0,
    transient: int = 0,
    has_spare: bool = True,
    segments: int = 2,
    has_refused: bool = False,
) -> DiskUsage:
    estimates = [SnapshotEstimate(*sizes) for sizes in snapshots]
    return DiskUsage(free, reserve, transient, SEGMENT, has_spare, segments * SEGMENT, estimates, has_refused)


@pytest.mark.parametrize(
    ("disk", "state", "action"),
    [
        pytest.param(usage(1000), "NORMAL", "NONE", id="much space"),
        pytest.param(usage(1000, []), "NORMAL", "NONE", id="no groups"),
        pytest.param(usage(230), "NORMAL", "NONE", id="just above the alert"),
        pytest.param(usage(229), "LOW", "NONE", id="alert"),
        pytest.param(usage(149), "LOW", "TRUNCATE_WAL", id="less than two segments of room"),
        pytest.param(usage(119), "LOW", "TRUNCATE_WAL", id="last byte"),
        pytest.param(usage(118), "FULL", "REPLACE_SNAPSHOTS", id="only the snapshot fits"),
        pytest.param(usage(10, reserve=100), "FULL", "REPLACE_SNAPSHOTS", id="a WAL segment could take the space"),
        pytest.param(usage(0, reserve=110), "LOW", "TRUNCATE_WAL", id="the reserve counts"),
        pytest.param(usage(0, transient=110), "LOW", "TRUNCATE_WAL", id="the reserve counts while it is written"),
        pytest.param(usage(40, transient=200), "NORMAL", "NONE", id="files of a running snapshot count"),
        pytest.param(usage(330, [(100, 100)]), "NORMAL", "TRUNCATE_WAL", id="a long log is no reason for an alert"),
        pytest.param(usage(300, [(100, 0)] * 5), "NORMAL", "NONE", id="snapshots are replaced one at a time"),
        pytest.param(usage(300, [(100, 40)] * 5), "FULL", "REPLACE_SNAPSHOTS", id="all snapshots may grow"),
        pytest.param(usage(0, [(96, 10)], reserve=122), "FULL", "REPLACE_SNAPSHOTS", id="must fit twice"),
        pytest.param(usage(1000, has_spare=False), "FULL", "REPLACE_SNAPSHOTS", id="no spare segment"),
        pytest.param(usage(1000, has_refused=True), "FULL", "REPLACE_SNAPSHOTS", id="refused data"),
    ],
)
def test_state_and_action(disk: DiskUsage, state: str, action: str) -> None:
    plan = plan_space(disk)
    assert (plan.state, plan.action) == (SpaceState[state], SpaceAction[action])
    assert (plan.write_bytes == 0) == (plan.state is SpaceState.FULL)


@pytest.mark.parametrize(
    ("disk", "reserve"),
    [
        pytest.param(usage(AMPLE_BYTES + 500, reserve=110), 0, id="none on a large disk"),
        pytest.param(usage(600), 16, id="grows by one segment at a time"),
        pytest.param(usage(300, reserve=100), 110, id="holds the snapshot and room for writes"),
        pytest.param(usage(5, reserve=100), 104, id="leaves space for small files"),
        pytest.param(usage(0, reserve=100), 100, id="is not given to another program"),
        pytest.param(usage(300, reserve=150), 150, id="keeps a moderate excess"),
        pytest.param(usage(0, reserve=300), 110, id="shrinks after deletions"),
        pytest.param(usage(2, reserve=110, has_spare=False), 96, id="yields a segment if the snapshot still fits"),
        pytest.param(usage(1, reserve=110, has_spare=False), 110, id="outranks a segment otherwise"),
    ],
)
def test_reserve(disk: DiskUsage, reserve: int) -> None:
    assert plan_space(disk).reserve_bytes == reserve


@pytest.mark.parametrize(("free", "write_bytes"), [(118, 0), (119, 2), (434, 100), (1 << 40, UNLIMITED_BYTES)])
def test_largest_write(free: int, write_bytes: int) -> None:
    assert plan_space(usage(free)).write_bytes == write_bytes


@pytest.mark.parametrize(("free", "valid_for_bytes"), [(120, 1), (200, 4), (AMPLE_BYTES + 918, AMPLE_BYTES // 8 + 100)])
def test_plan_expires_before_writes_use_up_the_room_or_outgrow_the_reserve(free: int, valid_for_bytes: int) -> None:
    assert plan_space(usage(free)).valid_for_bytes == valid_for_bytes


@pytest.mark.parametrize(("free", "allocates_spare"), [(111, False), (112, True)])
def test_spare_segment_does_not_take_the_space_of_a_snapshot(free: int, allocates_spare: bool) -> None:
    assert plan_space(usage(free, has_spare=False)).allocates_spare is allocates_spare


@pytest.mark.parametrize(("reserve", "optional_bytes"), [(0, 0), (98, 0), (100, 1), (102, 2), (402, 100)])
def test_follower_stores_optional_entries_slightly_beyond_the_limit(reserve: int, optional_bytes: int) -> None:
    assert plan_space(usage(0, reserve=reserve)).optional_bytes == optional_bytes


@pytest.mark.parametrize(
    ("free", "current", "others", "size_bytes"),
    [
        pytest.param(201, (0, 0), [], 100, id="must fit twice"),
        pytest.param(201, (100, 0), [], 150, id="replaces the current snapshot"),
        pytest.param(201, (0, 0), [(150, 10)], 30, id="leaves space for the snapshot of another group"),
        pytest.param(90, (50, 30), [(150, 0)], 80, id="may always be as large as the data that it replaces"),
        pytest.param(60, (50, 30), [], 60, id="must fit beside the current snapshot"),
    ],
)
def test_optional_snapshot(free: int, current: tuple[int, int], others: list[tuple[int, int]], size_bytes: int) -> None:
    disk = usage(free, [current, *others])
    assert optional_snapshot_bytes(disk, disk.snapshots[0], disk.snapshots[1:]) == size_bytes


def test_optional_data_does_not_take_the_space_of_the_second_segment() -> None:
    disk = usage(0, reserve=98 + SEGMENT, has_spare=False, segments=1)
    assert plan_space(disk).optional_bytes == 0
    assert optional_snapshot_bytes(disk, disk.snapshots[0], []) == 96


@pytest.mark.parametrize(("free", "fits"), [(219, False), (220, True)])
def test_backup_needs_twice_its_size(free: int, fits: bool) -> None:
    assert fits_backup(usage(free), [SnapshotEstimate(100, 10)]) is fits


@pytest.mark.parametrize(
    ("limits", "shortage"), [(NO_LIMITS, 0), (SpaceLimits(1, 1), 0), (SpaceLimits(0, 1), 1), (SpaceLimits(0, 0), 2)]
)
def test_space_shortage(limits: SpaceLimits, shortage: int) -> None:
    assert space_shortage(limits, SEGMENT) == shortage
