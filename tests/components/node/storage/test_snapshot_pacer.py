"""Tests for how much of a routine snapshot is written for each byte that clients write."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from quorate.node.storage.snapshotter import MAX_CATCH_UP_BYTES, PACED_LOG_FRACTION, _Pacer

MIB = 1 << 20


class PacedSnapshot:
    """A snapshot of 500 MiB whose clock stands still, so that only writes make it proceed."""

    def __init__(self, max_log_bytes: int) -> None:
        self.written_bytes = 0
        self.wal = Mock(written_bytes=0)
        self.group = Mock(
            snapshot_bytes=500 * MIB,
            bytes_since_snapshot=0,
            applied_index=0,
            max_log_bytes=max_log_bytes,
            shard_count=1,
        )
        writer = Mock(written_bytes=lambda: self.written_bytes)
        self.pacer = _Pacer(self.group, Mock(index=0, log_bytes=0), writer, self.wal, lambda: 0, lambda: False)

    def progress_after(self, log_bytes: int, *, is_own_group: bool = True) -> int:
        """Grow the log, and return how many bytes the snapshot writes beside a slow writer before it pauses."""
        self.wal.written_bytes += log_bytes
        self.group.bytes_since_snapshot += log_bytes if is_own_group else 0
        start_bytes = self.written_bytes
        while self.written_bytes < self.group.snapshot_bytes:
            self.group.applied_index += 1
            if self.pacer._is_ahead():
                break
            self.written_bytes += MIB
        return self.written_bytes - start_bytes


@pytest.mark.parametrize("is_own_group", [True, False])
def test_snapshot_returns_to_its_pace_soon_after_a_burst(is_own_group: bool) -> None:
    snapshot = PacedSnapshot(max_log_bytes=2048 * MIB)
    assert snapshot.progress_after(40 * MIB, is_own_group=is_own_group) == pytest.approx(MAX_CATCH_UP_BYTES, abs=MIB)
    for _ in range(3):
        progress_bytes = snapshot.progress_after(MIB, is_own_group=is_own_group)
        assert progress_bytes == pytest.approx(MIB / PACED_LOG_FRACTION, abs=MIB)


def test_snapshot_does_not_pause_while_the_log_is_close_to_its_limit() -> None:
    snapshot = PacedSnapshot(max_log_bytes=512 * MIB)
    assert snapshot.progress_after(40 * MIB) >= 250 * MIB
    assert not snapshot.pacer.is_behind()
