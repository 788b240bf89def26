"""Tests the commands that read an old backup: their progress, their temporary copy, and the refusal of damaged data."""

from __future__ import annotations

import io
import os
import pty
import subprocess
import sys
import tarfile
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from quorate.common.runtime.format_version import UnknownFormatError
from quorate.conversion.backup import convert_backup
from quorate.storage.backup import BackupEncoder, BackupGroup, BackupHeader, CorruptBackupError
from quorate.storage.snapshots import SnapshotInfo, SnapshotStream
from tests.formats.frozen.archive import BACKUP, archive_path
from tests.support.deadlines import scaled

RESTORE = [sys.executable, "-m", "quorate", "snapshot", "restore", BACKUP, "--data=new", "--node=0", "--peer=[::1]:1"]


@pytest.fixture
def backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    with tarfile.open(archive_path(22)) as archive:
        file = archive.extractfile(BACKUP)
        assert file is not None
        (tmp_path / BACKUP).write_bytes(file.read())
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    return tmp_path / BACKUP


def convert(path: Path) -> None:
    convert_backup(path, io.BytesIO(), print, lambda done, total: None)


def test_flipped_or_missing_bytes_are_refused(backup: Path) -> None:
    data = backup.read_bytes()
    for offset in [*range(24), *range(24, len(data), 97)]:
        for damaged in (data[:offset], data[:offset] + bytes([data[offset] ^ 4]) + data[offset + 1 :]):
            backup.write_bytes(damaged)
            with pytest.raises(CorruptBackupError):
                convert(backup)


@pytest.mark.parametrize(
    ("file_version", "snapshot_format", "state", "message"),
    [
        (24, 24, b"\x90", "has format 24"),
        (2, 11, b"\x90", "no release wrote format 11"),
        (22, 22, b"\x90", "unknown layout"),
        (22, 22, b"\xc1", "cannot decode it"),
    ],
)
def test_intact_backup_with_unknown_contents_is_refused(
    backup: Path, file_version: int, snapshot_format: int, state: bytes, message: str
) -> None:
    chunks = [msgspec.msgpack.encode([0, b"", snapshot_format]), state]
    snapshot = SnapshotStream(SnapshotInfo(0, 1, 1, "cluster", 0, ""), chunks).read_at(0, 1000)
    encoder = BackupEncoder(file_version)
    backup.write_bytes(
        encoder.begin(BackupHeader(0, "0.1.0", "old", "a" * 32, "raft", b""))
        + encoder.begin_snapshot(BackupGroup(0, "cluster", 1, 1, len(snapshot)))
        + encoder.chunk(snapshot)
        + encoder.finish()
    )
    with pytest.raises(UnknownFormatError, match=message):
        convert(backup)


@pytest.mark.integration
@pytest.mark.processes
def test_sigterm_deletes_the_converted_copy(backup: Path) -> None:
    code = (
        "import pathlib, signal, sys; from quorate.cli.ops.backup_source import open_backup\n"
        "with open_backup(pathlib.Path(sys.argv[1])) as (copy, _, _):\n"
        "    print(copy, flush=True); signal.raise_signal(signal.SIGTERM)"
    )
    result = subprocess.run([sys.executable, "-c", code, backup], capture_output=True, text=True, check=False)
    temporary = backup.parent / "tmp"
    assert result.returncode and result.stdout.startswith(str(temporary)) and not [*temporary.iterdir()]


@pytest.mark.integration
@pytest.mark.processes
def test_full_disk_changes_nothing_and_second_restore_shows_a_progress_bar(backup: Path) -> None:
    directory, original = backup.parent, backup.read_bytes()
    limit = 'ulimit -f 8 && PYTHONDONTWRITEBYTECODE=1 exec "$@"'  # The limit would truncate cached modules too.
    full = subprocess.run(
        ["sh", "-c", limit, "sh", *RESTORE],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=scaled(60),
        check=False,
    )
    assert full.returncode == 1 and "set TMPDIR" in full.stderr, full.stderr
    assert sorted(path.name for path in directory.rglob("*")) == [BACKUP, "tmp"]

    reader, terminal = pty.openpty()
    environment = {name: value for name, value in os.environ.items() if name != "NO_COLOR"} | {"TERM": "xterm"}
    with subprocess.Popen(RESTORE, cwd=directory, env=environment, stdout=subprocess.DEVNULL, stderr=terminal) as run:
        os.close(terminal)
        screen = b""
        with suppress(OSError), open(reader, "rb", buffering=0) as stream:
            while data := stream.read(4096):
                screen += data
    assert run.returncode == 0 and f"converting {BACKUP}" in screen.decode() and "━" in screen.decode(), screen
    assert backup.read_bytes() == original and not [*(directory / "tmp").iterdir()]
