"""Tests that no frozen archive is deleted or replaced, and that this release accepts the backups in all of them."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from quorate.cli.main import main
from quorate.common.runtime.format_version import readable
from tests.formats.frozen.archive import CHECKSUMS, EARLIER_BUILDS, archive_path, extract_archive
from tests.support.paths import ROOT

FIRST_GUARDED_COMMIT = "4da7c215e"
PINNED = {name: digest for digest, name in map(str.split, CHECKSUMS.read_text().splitlines())}


def git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)


def test_archives_have_their_pinned_checksums() -> None:
    archives = CHECKSUMS.parent.glob("*.tar.xz")
    assert {path.name: hashlib.sha256(path.read_bytes()).hexdigest() for path in archives} == PINNED


@pytest.mark.parametrize("name", [*EARLIER_BUILDS, 22, *readable()])
def test_build_or_format_has_an_archive(name: str | int) -> None:
    assert archive_path(name).name in PINNED, "for a new format, run `python -m tests.formats.frozen`"


def test_archives_are_as_they_were_first_committed() -> None:
    """Catches a change that also edits the checksums."""
    probe = ["git", "cat-file", "-e", FIRST_GUARDED_COMMIT]
    if not shutil.which("git") or subprocess.run(probe, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip("needs the history of the repository")
    directory = CHECKSUMS.parent.relative_to(ROOT).as_posix()
    commits = git("rev-list", "--reverse", "--full-history", f"{FIRST_GUARDED_COMMIT}..HEAD", "--", f"{directory}/*.xz")
    first_blobs: dict[str, str] = {}
    for commit in (FIRST_GUARDED_COMMIT, *commits.split()):
        for _, _, blob, path in map(str.split, git("ls-tree", commit, f"{directory}/").splitlines()):
            if path.endswith(".tar.xz"):
                first_blobs.setdefault(path, blob)
    assert first_blobs
    assert {path: git("hash-object", path).strip() for path in first_blobs if (ROOT / path).exists()} == first_blobs


@pytest.mark.integration
@pytest.mark.parametrize("name", PINNED)
def test_every_frozen_backup_can_be_restored(name: str, tmp_path: Path) -> None:
    """Fails if `FIRST` rises without a conversion of the formats below it."""
    extract_archive(CHECKSUMS.with_name(name), tmp_path, "*.quorate")
    backups = sorted(tmp_path.rglob("*.quorate"))
    assert backups
    for backup in backups:
        options = ["--data", str(backup.with_suffix("")), "--node", "0", "--peer", "127.0.0.1:3181"]
        result = CliRunner().invoke(main, ["snapshot", "restore", str(backup), *options], catch_exceptions=False)
        assert result.exit_code == 0, result.output
