"""Small file systems for tests of full disks."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.e2e.cluster import Node


class SmallDisk:
    """A small file system with a ballast file that can fill it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._ballast = directory / "ballast"

    def fill(self) -> None:
        with self._ballast.open("ab", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(4096))

    def free_space(self) -> None:
        self._ballast.unlink(missing_ok=True)


def stays_full(node: Node) -> bool:
    """Return whether the node is full although all its snapshots are current, so that only deletions can help."""
    status = node.get_json("/status")
    has_snapshots = all(group["snapshot_index"] == group["applied_index"] for group in status["groups"])
    return bool(has_snapshots and status["disk_full"])


@contextlib.contextmanager
def mounted_disk(directory: Path, size_bytes: int) -> Iterator[SmallDisk]:
    """Mount a file system in a new directory, or skip the test if that is not allowed."""
    directory.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(directory)]
    mounted = subprocess.run(command, capture_output=True, text=True, check=False)
    if mounted.returncode:
        pytest.skip(f"a small file system cannot be mounted here: {mounted.stderr.strip()}")
    try:
        yield SmallDisk(directory)
    finally:
        subprocess.run(["umount", "--lazy", str(directory)], check=True)
