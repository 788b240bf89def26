"""Reads and writes `FORMAT.tar.xz`, which holds `node-N/data` for three nodes, `BACKUP` and `BATCHES`."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Mapping
from pathlib import Path

CLUSTER_NAME = "frozen"
BACKUP = "backup.quorate"
BATCHES = "batches.json"
"""Describes two batches of data. The first is in the snapshots and in the backup, and the second only in the WAL."""


def archive_path(version: int) -> Path:
    return Path(__file__).with_name(f"{version}.tar.xz")


def write_archive(path: Path, files: Mapping[str, bytes]) -> None:
    """Write an archive without the owners and times of its files."""
    with tarfile.open(path, "w:xz") as archive:
        for name, data in sorted(files.items()):
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))


def extract_archive(path: Path, directory: Path) -> None:
    with tarfile.open(path) as archive:
        for member in archive:
            if (file := archive.extractfile(member)) is not None:
                (directory / member.name).parent.mkdir(0o700, parents=True, exist_ok=True)
                (directory / member.name).write_bytes(file.read())
