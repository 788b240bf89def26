"""Nodes write durably where Python has neither fdatasync nor posix_fallocate, as on macOS."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.storage.disk import fsync
from tests.support.installation import smoke_check

LIKE_MACOS = """
import fcntl, os, sys
del os.fdatasync, os.posix_fallocate
real, fcntl.F_FULLFSYNC = fcntl.fcntl, 51
def full_sync(descriptor, command, argument=0):
    if command != fcntl.F_FULLFSYNC:
        return real(descriptor, command, argument)
    print("full sync of", os.readlink(f"/proc/self/fd/{descriptor}"), file=sys.stderr, flush=True)
    os.fsync(descriptor)
fcntl.fcntl = full_sync
from quorate.__main__ import run
run()
"""


@pytest.mark.processes
def test_a_node_writes_and_starts_again_on_macos() -> None:
    command = [sys.executable, smoke_check.__file__, LIKE_MACOS]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    for synced in ("/log/0000000000000001.segment", "/log/0000000000000002.segment", "/log\n", "/identity.json"):
        assert any(line.startswith("full sync of") and synced in f"{line}\n" for line in done.stderr.splitlines()), (
            synced
        )


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delattr("os.posix_fallocate")
    file = tmp_path / "file"
    file.write_bytes(b"abc")
    return file


def test_space_is_taken_by_writing_zeros(file: Path) -> None:
    with file.open("r+b") as opened:
        fsync.preallocate(opened.fileno(), 3_000_000)
        fsync.preallocate(opened.fileno(), 10)
    assert file.read_bytes() == b"abc" + bytes(3_000_000 - 3)
    assert file.stat().st_blocks * 512 >= 3_000_000


def test_a_large_snapshot_does_not_stop_the_loop_for_long(file: Path) -> None:
    with file.open("r+b") as opened:
        fsync.preallocate(opened.fileno(), 1 << 40)
    assert file.stat().st_size == 1 << 40
    assert file.stat().st_blocks * 512 < 100 << 20


def test_a_disk_that_is_full_leaves_the_file_as_it_was(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write, room = os.pwrite, [2 << 20]

    def write_while_there_is_room(descriptor: int, data: bytes, offset: int) -> int:
        if not room[0]:
            raise OSError(errno.ENOSPC, "no space")
        room[0] -= min(len(data), room[0])
        return write(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write_while_there_is_room)
    with file.open("r+b") as opened, pytest.raises(OSError, match="no space"):
        fsync.preallocate(opened.fileno(), 3_000_000)
    assert file.read_bytes() == b"abc"
