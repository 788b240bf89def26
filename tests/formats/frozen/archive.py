"""Reads and writes the frozen archives.

`FORMAT.tar.xz` holds `node-N/data` for three nodes, `BACKUP` and `BATCHES`.

`COMMIT.tar.xz` was made by a build from before format 26, with the scripts in its `generator` directory. `record.json`
holds that build's responses. The archive has these clusters, as far as the build supported them:

    node-0/        backup.quorate     one killed node with its configuration file, every service and access control
    quorate-data/  up.quorate         `quorate up`
    shop-data/     serve.quorate      `quorate serve shop.py`
    stock-0/       stock.quorate      an embedded state machine of `stock.py`
    journal-0/     journal.quorate    another one, which serializes its own state

That of 5652e788 also has `a9374b5/`, with the backups that it saved after opening the directories of that build.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Mapping
from fnmatch import fnmatch
from pathlib import Path

CLUSTER_NAME = "frozen"
BACKUP = "backup.quorate"
BATCHES = "batches.json"
"""Describes two batches of data. The first is in the snapshots and in the backup, and the second only in the WAL."""
CHECKSUMS = Path(__file__).with_name("SHA256SUMS")
EARLIER_BUILDS = ("8b94893", "a9374b5", "5652e788", "6a764fd7", "fc94db04")


def archive_path(format_or_commit: int | str) -> Path:
    return Path(__file__).with_name(f"{format_or_commit}.tar.xz")


def write_archive(path: Path, files: Mapping[str, bytes]) -> None:
    """Write an archive without the owners and times of its files."""
    with tarfile.open(path, "w:xz") as archive:
        for name, data in sorted(files.items()):
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))


def extract_archive(path: Path, directory: Path, pattern: str = "*") -> None:
    with tarfile.open(path) as archive:
        for member in archive:
            if fnmatch(member.name, pattern) and (file := archive.extractfile(member)) is not None:
                (directory / member.name).parent.mkdir(0o700, parents=True, exist_ok=True)
                (directory / member.name).touch(0o600)  # A node refuses secrets that other users can read.
                (directory / member.name).write_bytes(file.read())
