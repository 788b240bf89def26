"""Tests for real nodes on disks that take 200 to 500 ms per sync, like a cloud volume that is out of burst credits."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.fixtures.process_cluster import MakeCluster

pytestmark = pytest.mark.processes

SLOW_SYNCS = r"""
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int fdatasync(int descriptor) {
    struct timespec now;
    if (access(getenv("SLOW_SYNCS_WHILE"), F_OK) == 0) {
        clock_gettime(CLOCK_MONOTONIC, &now);
        usleep(200000 + now.tv_nsec % 300000);
    }
    return syscall(SYS_fdatasync, descriptor);
}
"""


@pytest.fixture
def slow_sync_flag(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path of a flag file. While it exists, syncs are slow in all processes that the test starts."""
    compiler = shutil.which("cc")
    if compiler is None or sys.platform != "linux":
        pytest.skip("SLOW DISKS ARE NOT TESTED: that needs Linux and a C compiler (Debian: apt install gcc libc6-dev)")
    library, flag = tmp_path / "slow_syncs.so", tmp_path / "slow"
    command = [compiler, "-shared", "-fPIC", "-x", "c", "-", "-o", str(library)]
    subprocess.run(command, input=SLOW_SYNCS.encode(), check=True)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    monkeypatch.setenv("SLOW_SYNCS_WHILE", str(flag))
    return flag


@pytest.mark.thorough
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
