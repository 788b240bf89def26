"""Tests the naming, verification and retention of scheduled backups in a directory."""

from __future__ import annotations

import io
import os
from pathlib import Path

import pytest

from quorate.node.backup.destination import Job, JobResult, run_job
from quorate.storage.backup import BackupEncoder, BackupHeader

PREFIX = f"shop-{'a' * 32}"
HOUR = 3_600


def create_job(directory: Path, now_s: int, *, keep: int = 2, prefix: str = PREFIX, should_save: bool = True) -> Job:
    return Job(str(directory), "", prefix, 0, now_s, keep, 60, should_save)


def run(job: Job, missing_bytes: int = 0) -> JobResult:
    encoder = BackupEncoder()
    data = encoder.begin(BackupHeader(0, "1", "shop", "a" * 32, "raft", b"")) + encoder.finish()
    return run_job(job, io.BytesIO(data[: len(data) - missing_bytes]))


def test_retention_deletes_only_the_oldest_scheduled_backups_of_this_cluster(tmp_path: Path) -> None:
    original = create_job(tmp_path, HOUR, prefix=f"shop-{'b' * 32}")
    old_name = create_job(tmp_path, 1).file_name(1)
    others = {original.file_name(1), f"{original.file_name(1)}.partial", "manual.quorate", f"{old_name}.keep"}
    others |= {f"old-{old_name}", old_name.replace("19700101", "19709999")}
    for name in (*others, f"{old_name}.partial"):
        (tmp_path / name).touch()
    assert run(create_job(tmp_path, 2 * HOUR, should_save=False)) == JobResult(0)
    jobs = [create_job(tmp_path, hours * HOUR) for hours in (2, 3, 4, 5)]
    for number, job in enumerate(jobs, 1):
        assert run(job) == JobResult(job.now_s, saved_name=job.file_name(number))
    assert {*os.listdir(tmp_path)} == others | {jobs[2].file_name(3), jobs[3].file_name(4)}
    assert run(create_job(tmp_path, 9 * HOUR, should_save=False)) == JobResult(5 * HOUR)


def test_incomplete_backup_leaves_no_file_and_deletes_nothing(tmp_path: Path) -> None:
    for hours in (1, 2):
        run(create_job(tmp_path, hours * HOUR))
    before = sorted(os.listdir(tmp_path))
    result = run(create_job(tmp_path, 3 * HOUR, keep=1), missing_bytes=1)
    assert "truncated" in result.problem and not result.newest_s
    assert sorted(os.listdir(tmp_path)) == before


def test_backup_that_the_listing_lacks_is_a_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = run(create_job(tmp_path, HOUR)).saved_name
    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", lambda path: [earlier])
        result = run(create_job(tmp_path, 2 * HOUR, keep=1))
    assert "cannot be listed" in result.problem and not result.newest_s
    assert os.listdir(tmp_path) == [earlier]


def test_backup_from_the_future_neither_counts_nor_displaces_a_new_one(tmp_path: Path) -> None:
    future, present = create_job(tmp_path, 99 * HOUR), create_job(tmp_path, HOUR, keep=1)
    run(future)
    assert run(create_job(tmp_path, HOUR, should_save=False)) == JobResult(0)
    run(present)
    assert os.listdir(tmp_path) == [present.file_name(2)]


def test_backups_of_a_fast_clock_do_not_replace_new_ones_when_their_time_comes(tmp_path: Path) -> None:
    for hours in (11, 12, 13):
        run(create_job(tmp_path, hours * HOUR))
    run(create_job(tmp_path, 10 * HOUR))  # The clock has been corrected.
    assert run(create_job(tmp_path, 13 * HOUR, should_save=False)).newest_s == 10 * HOUR
    run(create_job(tmp_path, 11 * HOUR))
    assert not [*tmp_path.glob("*T1[23]0000Z*")]


def test_failed_retention_is_reported_with_the_saved_backup(tmp_path: Path) -> None:
    (tmp_path / create_job(tmp_path, HOUR).file_name(1)).mkdir()
    result = run(create_job(tmp_path, 2 * HOUR, keep=1))
    assert result.newest_s == 2 * HOUR and "older ones were not deleted" in result.problem


def test_missing_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert "quorate-cluster[s3]" in run(Job("s3://bucket", "", PREFIX, 0, HOUR, 1, 60, False)).problem


def test_backup_that_cannot_be_deleted_does_not_stop_the_retention(tmp_path: Path) -> None:
    """Storage with a retention lock refuses to delete recent files (gardener/etcd-backup-restore#776)."""
    for hours in (1, 2, 3):
        run(create_job(tmp_path, hours * HOUR, keep=9))
    locked = tmp_path / create_job(tmp_path, 2 * HOUR).file_name(2)
    locked.unlink()
    locked.mkdir()
    result = run(create_job(tmp_path, 4 * HOUR, keep=1))
    assert locked.name in result.problem
    assert {*os.listdir(tmp_path)} == {locked.name, result.saved_name}


def test_missing_directory_is_reported_and_not_created(tmp_path: Path) -> None:
    """If its file system is not mounted, the backups would go to the local disk, and nothing would warn of it."""
    for should_save in (False, True):
        assert "does not exist" in run(create_job(tmp_path / "quorate", HOUR, should_save=should_save)).problem
    assert not os.listdir(tmp_path)
