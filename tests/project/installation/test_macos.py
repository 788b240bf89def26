"""Tests that nodes write durably when Python has neither `fdatasync` nor `posix_fallocate`, as on macOS."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.storage.disk import fsync
from tests.support.installation import smoke_check

MACOS_EMULATION_SCRIPT = """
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


@pytest.mark.integration
@pytest.mark.processes
def test_node_uses_full_fsync_and_restarts_on_macos() -> None:
    command = [sys.executable, smoke_check.__file__, MACOS_EMULATION_SCRIPT]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    for synced_path in ("/log/0000000000000001.segment", "/log/0000000000000002.segment", "/log\n", "/identity.json"):
        assert any(
            line.startswith("full sync of") and synced_path in f"{line}\n" for line in result.stderr.splitlines()
        ), synced_path


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delattr("os.posix_fallocate")
    file = tmp_path / "file"
    file.write_bytes(b"abc")
    return file


def test_preallocate_falls_back_to_writing_zeros(file: Path) -> None:
    with file.open("r+b") as stream:
        fsync.preallocate(stream.fileno(), 3_000_000)
        fsync.preallocate(stream.fileno(), 10)
    assert file.read_bytes() == b"abc" + bytes(3_000_000 - 3)
    assert file.stat().st_blocks * 512 >= 3_000_000


def test_preallocate_of_a_huge_file_writes_a_bounded_amount(file: Path) -> None:
    with file.open("r+b") as stream:
        fsync.preallocate(stream.fileno(), 1 << 40)
    assert file.stat().st_size == 1 << 40
    assert file.stat().st_blocks * 512 < 100 << 20


def test_preallocate_on_a_full_disk_leaves_the_file_unchanged(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write, free_bytes = os.pwrite, [2 << 20]

    def write_until_disk_is_full(descriptor: int, data: bytes, offset: int) -> int:
        if not free_bytes[0]:
            raise OSError(errno.ENOSPC, "no space")
        free_bytes[0] -= min(len(data), free_bytes[0])
        return write(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write_until_disk_is_full)
    with file.open("r+b") as stream, pytest.raises(OSError, match="no space"):
        fsync.preallocate(stream.fileno(), 3_000_000)
    assert file.read_bytes() == b"abc"
