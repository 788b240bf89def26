"""Table-driven tests of the disk space policy. Sizes are in units of 1/16 segment."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from quorate.node.replication.space_limits import NO_LIMITS, UNLIMITED_BYTES, SpaceLimits
from quorate.node.storage.space_policy import (
    DiskUsage,
    SnapshotEstimate,
    SpaceAction,
    SpaceState,
    fits_backup,
    leader_rank,
    plan_space,
)

SEGMENT = 16


def usage(
    free: int,
    snapshots: Sequence[tuple[int, int]] = ((100, 0),),
    *,
    reserve: int = 0,
    transient: int = 0,
    has_spare: bool = True,
    has_refused: bool = False,
) -> DiskUsage:
    estimates = [SnapshotEstimate(*sizes) for sizes in snapshots]
    return DiskUsage(free, reserve, transient, SEGMENT, has_spare, estimates, has_refused)


@pytest.mark.parametrize(
    ("disk", "state", "action"),
    [
        pytest.param(usage(1000), "NORMAL", "NONE", id="much space"),
        pytest.param(usage(1000, []), "NORMAL", "NONE", id="no groups"),
        pytest.param(usage(232), "NORMAL", "NONE", id="just above the alert"),
        pytest.param(usage(231), "LOW", "NONE", id="alert"),
        pytest.param(usage(149), "LOW", "TRUNCATE_WAL", id="less than two segments of room"),
        pytest.param(usage(119), "LOW", "TRUNCATE_WAL", id="last byte"),
        pytest.param(usage(118), "FULL", "REPLACE_SNAPSHOTS", id="only the snapshot fits"),
        pytest.param(usage(10, reserve=100), "FULL", "REPLACE_SNAPSHOTS", id="a WAL segment could take the space"),
        pytest.param(usage(0, reserve=110), "LOW", "TRUNCATE_WAL", id="the reserve counts"),
        pytest.param(usage(40, transient=200), "NORMAL", "NONE", id="files of a running snapshot count"),
        pytest.param(usage(330, [(100, 100)]), "NORMAL", "TRUNCATE_WAL", id="a long log is no reason for an alert"),
        pytest.param(usage(300, [(100, 0)] * 5), "NORMAL", "NONE", id="snapshots are replaced one at a time"),
        pytest.param(usage(300, [(100, 40)] * 5), "FULL", "REPLACE_SNAPSHOTS", id="all snapshots may grow"),
        pytest.param(usage(0, [(100, 10)], reserve=122), "FULL", "REPLACE_SNAPSHOTS", id="must fit twice"),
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
        pytest.param(usage(600, reserve=110), 0, id="none on a large disk"),
        pytest.param(usage(600), 16, id="grows by one segment at a time"),
        pytest.param(usage(300, reserve=100), 110, id="holds the snapshot and room for writes"),
        pytest.param(usage(5, reserve=100), 104, id="leaves space for small files"),
        pytest.param(usage(0, reserve=100), 100, id="is not given to another program"),
        pytest.param(usage(300, reserve=150), 150, id="keeps a moderate excess"),
        pytest.param(usage(0, reserve=300), 110, id="shrinks after deletions"),
        pytest.param(usage(8, reserve=110, has_spare=False), 102, id="yields a segment if the snapshot still fits"),
        pytest.param(usage(7, reserve=110, has_spare=False), 110, id="outranks a segment otherwise"),
    ],
)
def test_reserve(disk: DiskUsage, reserve: int) -> None:
    assert plan_space(disk).reserve_bytes == reserve


@pytest.mark.parametrize(("free", "write_bytes"), [(118, 0), (119, 2), (434, 100), (1 << 40, UNLIMITED_BYTES)])
def test_largest_write(free: int, write_bytes: int) -> None:
    assert plan_space(usage(free)).write_bytes == write_bytes


@pytest.mark.parametrize(("free", "valid_for_bytes"), [(120, 1), (200, 4), (918, 100)])
def test_plan_expires_before_writes_use_up_the_room_or_outgrow_the_reserve(free: int, valid_for_bytes: int) -> None:
    assert plan_space(usage(free)).valid_for_bytes == valid_for_bytes


@pytest.mark.parametrize(("free", "allocates_spare"), [(117, False), (118, True)])
def test_spare_segment_does_not_take_the_space_of_a_snapshot(free: int, allocates_spare: bool) -> None:
    assert plan_space(usage(free, has_spare=False)).allocates_spare is allocates_spare


@pytest.mark.parametrize(("free", "fits"), [(219, False), (220, True)])
def test_backup_needs_twice_its_size(free: int, fits: bool) -> None:
    assert fits_backup(usage(free), [SnapshotEstimate(100, 10)]) is fits


@pytest.mark.parametrize(
    ("limits", "rank"), [(NO_LIMITS, 2), (SpaceLimits(1, 1), 2), (SpaceLimits(0, 1), 1), (SpaceLimits(0, 0), 0)]
)
def test_leader_rank(limits: SpaceLimits, rank: int) -> None:
    assert leader_rank(limits, SEGMENT) == rank
