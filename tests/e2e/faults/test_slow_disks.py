"""Tests for real nodes on disks that take 200 to 500 ms per sync, like a cloud volume that is out of burst credits."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.e2e.preload import SLOW_SYNCS, build_library
from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes


@pytest.fixture
def slow_sync_flag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of a flag file. While it exists, syncs are slow in all processes that the test starts."""
    flag = tmp_path / "slow"
    monkeypatch.setenv("LD_PRELOAD", str(build_library(tmp_path, SLOW_SYNCS)))
    monkeypatch.setenv("SLOW_SYNCS_WHILE", str(flag))
    return flag


def test_writes_succeed_on_slow_disks_across_leader_failure(make_cluster: MakeCluster, slow_sync_flag: Path) -> None:
    cluster = make_cluster().start()
    client = cluster.client()
    client.create("/counted", b"0")
    slow_sync_flag.touch()
    for number in range(8):
        if number == 4:
            cluster.leader().kill()
        client.retry(client.set, "/counted", str(number).encode())
    assert client.retry(client.get, "/counted")[0] == b"7"
    slow_sync_flag.unlink()
