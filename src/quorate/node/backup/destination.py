"""The child process that lists, saves and deletes scheduled backups. `schedule` decides when it runs.

A bucket or a network file system can hang forever, and verifying a backup takes CPU time. A thread could not be
stopped, and would compete for the interpreter lock. So each `Job` runs in a process, which the node can kill at any
point. Its standard input is a socket, on which it receives the backup and responds with one line: a `JobResult`.

A backup is named `CLUSTER-ID-NUMBER-TIME-nodeN.quorate`. Files with other names are never touched. A cluster that was
restored, recovered or formed again has a new ID, so it cannot delete the backups of the original.

The number orders the backups, because their times cannot: after a fast clock is corrected, old backups would pass for
new ones as the time catches up with their names.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

import msgspec

from quorate.storage.backup import CHUNK_BYTES, PARTIAL_SUFFIX, BackupInfo, BackupReceiver, inspect
from quorate.storage.s3 import S3Client, S3Error, is_url

MAX_CLOCK_SKEW_S: Final = 60
"""If the newest backup is dated further in the future, its age is unknown, and another one is due."""
_TIME_FORMAT: Final = "%Y%m%dT%H%M%S%z"


class ScheduledBackup(NamedTuple):
    """A file in the destination. Sorting puts the newest last."""

    number: int
    time_s: int
    name: str


class Job(msgspec.Struct, frozen=True):
    """A request to find the newest backup or, if `should_save` is set, to save one and apply the retention."""

    destination: str
    s3_endpoint: str
    prefix: str
    """The cluster's name and ID."""
    node: int
    now_s: int
    keep: int
    timeout_s: int
    should_save: bool

    def file_name(self, number: int) -> str:
        time = datetime.fromtimestamp(self.now_s, UTC)
        return f"{self.prefix}-{number:06}-{time:%Y%m%dT%H%M%SZ}-node{self.node}.quorate"

    def find_backups(self, names: Iterable[str], suffix: str = "") -> Iterator[ScheduledBackup]:
        """Yield this cluster's scheduled backups among `names`."""
        pattern = re.compile(rf"{re.escape(self.prefix)}-(\d+)-(\d{{8}}T\d{{6}}Z)-node\d+\.quorate{re.escape(suffix)}")
        for name in names:
            if match := pattern.fullmatch(name):
                with suppress(ValueError):
                    time_s = int(datetime.strptime(match[2], _TIME_FORMAT).timestamp())
                    yield ScheduledBackup(int(match[1]), time_s, name)


class JobResult(msgspec.Struct, frozen=True):
    """The outcome of a `Job`. If a backup was saved and the retention failed, `problem` is set too."""

    newest_s: int = 0
    """The Unix time of the newest backup, or 0."""
    problem: str = ""
    skipped_nodes: tuple[int, ...] = ()
    saved_name: str = ""


class _Directory:
    """A destination in the file system. It is never created, because that would hide a missing mount."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._path = Path(job.destination)

    def list_names(self) -> list[str]:
        try:
            return os.listdir(self._path)
        except FileNotFoundError:
            raise OSError(f"{self._path} does not exist: mount its file system, or create it") from None

    def save(self, name: str, stream: BinaryIO) -> BackupInfo:
        # The remains of killed jobs could otherwise fill the disk in a restart loop.
        for partial in self._job.find_backups(self.list_names(), PARTIAL_SUFFIX):
            self.delete(partial.name)
        receiver = BackupReceiver(self._path / name)
        try:
            while data := stream.read(CHUNK_BYTES):
                receiver.write(data)
            return receiver.finish()
        finally:
            receiver.abort()

    def delete(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)


class _Bucket:
    """A destination in S3-compatible storage."""

    def __init__(self, job: Job) -> None:
        self._client = S3Client(job.s3_endpoint)
        self._url = job.destination.rstrip("/")

    def list_names(self) -> list[str]:
        return self._client.list_names(self._url)

    def save(self, name: str, stream: BinaryIO) -> BackupInfo:
        # The file has no name, so a killed job leaves nothing behind.
        with tempfile.TemporaryFile() as file:
            shutil.copyfileobj(stream, file, CHUNK_BYTES)
            path = Path(f"/dev/fd/{file.fileno()}")
            file.seek(0)
            info = inspect(path)
            file.seek(0)
            self._client.upload(path, f"{self._url}/{name}")
        return info

    def delete(self, name: str) -> None:
        self._client.delete(f"{self._url}/{name}")


def run_job(job: Job, stream: BinaryIO) -> JobResult:
    """Run a job to its end, and report any error in the result. Blocks."""
    saved = JobResult()
    try:
        destination = _Bucket(job) if is_url(job.destination) else _Directory(job)
        earlier = sorted(job.find_backups(destination.list_names()), reverse=True)
        newest = earlier[0] if earlier else ScheduledBackup(0, 0, "")
        if not job.should_save:
            return JobResult(newest.time_s if newest.time_s <= job.now_s + MAX_CLOCK_SKEW_S else 0)
        name = job.file_name(newest.number + 1)
        skipped_nodes = destination.save(name, stream).skipped_nodes
        if name not in destination.list_names():
            # Neither the schedule nor the retention would find it, so every retry would leave another one.
            destination.delete(name)
            raise OSError(f"{job.destination} cannot be listed: it did not show the new backup, which was deleted")
        saved = JobResult(job.now_s, skipped_nodes=skipped_nodes, saved_name=name)
        _delete_all(destination, earlier[job.keep - 1 :])
        return saved
    except Exception as error:
        context = "the backup was saved, but older ones were not deleted: " if saved.saved_name else ""
        return msgspec.structs.replace(saved, problem=f"{context}{str(error) or type(error).__name__}")


def _delete_all(destination: _Bucket | _Directory, backups: list[ScheduledBackup]) -> None:
    """Delete the backups, oldest first, and then raise the first error. A locked file must not protect the others."""
    errors: list[Exception] = []
    for backup in sorted(backups):
        try:
            destination.delete(backup.name)
        except (OSError, S3Error) as error:
            errors.append(error)
    if errors:
        raise errors[0]


def main() -> None:
    job = msgspec.json.decode(sys.argv[1], type=Job)
    signal.alarm(job.timeout_s + 1)  # Ends this process even if the node was killed.
    result = run_job(job, sys.stdin.buffer)
    os.write(sys.stdin.fileno(), msgspec.json.encode(result) + b"\n")


if __name__ == "__main__":
    main()
