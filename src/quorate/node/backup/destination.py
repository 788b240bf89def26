"""The child process that lists, saves and deletes scheduled backups. `schedule` decides when it runs.

A bucket or a network file system can hang forever, and verifying a backup takes CPU time. A thread could not be
stopped, and would compete for the interpreter lock. So each `Job` runs in a process, which the node can kill at any
point. Its standard input is a socket, on which it receives the backup and responds with one line: a `JobResult`.

A backup is named `CLUSTER-ID-TIME-nodeN.quorate`. Files with other names are never touched. A cluster that was
restored, recovered or formed again has a new ID, so it cannot delete the backups of the original.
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
from typing import BinaryIO, Final

import msgspec

from quorate.storage.backup import CHUNK_BYTES, PARTIAL_SUFFIX, BackupInfo, BackupReceiver, inspect
from quorate.storage.disk.fsync import sync_directory
from quorate.storage.s3 import S3Client, is_url

MAX_CLOCK_SKEW_S: Final = 60
"""A backup that is dated further in the future is ignored. It would otherwise suspend the schedule and its alert."""
_TIME_FORMAT: Final = "%Y%m%dT%H%M%S%z"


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

    def file_name(self) -> str:
        return f"{self.prefix}-{datetime.fromtimestamp(self.now_s, UTC):%Y%m%dT%H%M%SZ}-node{self.node}.quorate"

    def find_backups(self, names: Iterable[str], suffix: str = "") -> Iterator[tuple[int, str]]:
        """Yield the Unix time and the name of each of this cluster's scheduled backups among `names`."""
        pattern = re.compile(rf"{re.escape(self.prefix)}-(\d{{8}}T\d{{6}}Z)-node\d+\.quorate{re.escape(suffix)}")
        for name in names:
            if match := pattern.fullmatch(name):
                with suppress(ValueError):
                    yield int(datetime.strptime(match[1], _TIME_FORMAT).timestamp()), name


class JobResult(msgspec.Struct, frozen=True):
    """The outcome of a `Job`. If a backup was saved and the retention failed, both fields are set."""

    newest_s: int = 0
    """The Unix time of the newest backup, or 0."""
    problem: str = ""
    skipped_nodes: tuple[int, ...] = ()


class _Directory:
    """A destination in the file system."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._path = Path(job.destination)

    def list_names(self) -> list[str]:
        try:
            return os.listdir(self._path)
        except FileNotFoundError:
            return []

    def save(self, name: str, stream: BinaryIO) -> BackupInfo:
        self._path.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_directory(self._path.parent)
        # The remains of killed jobs could otherwise fill the disk in a restart loop.
        for _, partial in self._job.find_backups(self.list_names(), PARTIAL_SUFFIX):
            self.delete(partial)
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
    saved_s = 0
    try:
        destination = _Bucket(job) if is_url(job.destination) else _Directory(job)
        if not job.should_save:
            times = (time_s for time_s, _ in job.find_backups(destination.list_names()))
            return JobResult(max((time_s for time_s in times if time_s <= job.now_s + MAX_CLOCK_SKEW_S), default=0))
        info = destination.save(job.file_name(), stream)
        saved_s = job.now_s
        # Counting only earlier backups protects the new one from any that are dated in the future.
        earlier = [backup for backup in job.find_backups(destination.list_names()) if backup[0] < saved_s]
        for _, name in sorted(earlier, reverse=True)[job.keep - 1 :]:
            destination.delete(name)
        return JobResult(saved_s, skipped_nodes=info.skipped_nodes)
    except Exception as error:
        context = "the backup was saved, but older ones were not deleted: " if saved_s else ""
        return JobResult(saved_s, f"{context}{str(error) or type(error).__name__}")


def main() -> None:
    job = msgspec.json.decode(sys.argv[1], type=Job)
    signal.alarm(job.timeout_s + 1)  # Ends this process even if the node was killed.
    result = run_job(job, sys.stdin.buffer)
    os.write(sys.stdin.fileno(), msgspec.json.encode(result) + b"\n")


if __name__ == "__main__":
    main()
