"""Copies an old backup to a backup of format 26, with one chunk in memory at a time. The frames have never changed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final

from msgspec.structs import replace

from quorate.conversion.eventual_before_22 import convert_local_record
from quorate.conversion.services import CLUSTER_GROUP, TARGET_FORMAT, convert_snapshot, format_of
from quorate.conversion.source import Source, converting
from quorate.storage.backup import CHUNK_BYTES, UNKNOWN_SIZE, BackupEncoder, BackupFile, BackupGroup, BackupInfo
from quorate.storage.snapshots import SnapshotInfo, SnapshotStream

_FILE_VERSIONS: Final = (1, 2, 15, 22)
"""Up to format 9, a backup had a number of its own: 2 if it could have local records, and otherwise 1."""


def convert_backup(
    path: Path, output: BinaryIO, report: Callable[[str], None], on_progress: Callable[[int, int], None]
) -> BackupInfo:
    """Verify an old backup, write its conversion to `output`, and describe the old file.

    `on_progress` receives the number of bytes that have been converted, and their total.

    Raises `CorruptBackupError`, `UnknownFormatError` or `OSError`.
    """
    with BackupFile(path, _FILE_VERSIONS) as backup:
        info, done_bytes = backup.verify(), 0

        def counted(parts: Iterator[bytes]) -> Iterator[bytes]:
            nonlocal done_bytes
            for part in parts:
                done_bytes += len(part)
                on_progress(done_bytes, info.size_bytes)
                yield part

        with converting(f"the membership in {path}"):
            [cluster] = [group for group in info.groups if group.group == CLUSTER_GROUP]
            source = Source(format_of(next(backup.slices(cluster), b"")), report, info.header.protocol)
            _, *members = convert_snapshot(cluster.service, backup.slices(cluster), source)
        header, encoder = replace(info.header, members=b"".join(members)), BackupEncoder(TARGET_FORMAT)
        output.write(encoder.begin(header))
        for group in info.groups:
            with converting(f"the snapshot of {group.service} in {path}"):
                chunks = convert_snapshot(group.service, counted(backup.slices(group)), source)
                output.writelines(_snapshot_frames(encoder, group, chunks))
        for first_group in info.local_bytes:
            with converting(f"an eventually consistent object in {path}"):
                for record in counted(backup.local_records(first_group)):
                    output.writelines(encoder.local_record(first_group, convert_local_record(record, source)))
        output.write(encoder.finish())
    return replace(info, header=header)


def _snapshot_frames(encoder: BackupEncoder, group: BackupGroup, chunks: Iterator[bytes]) -> Iterator[bytes]:
    stream = SnapshotStream(SnapshotInfo(group.group, group.index, group.term, group.service, 0, ""), chunks)
    yield encoder.begin_snapshot(replace(group, size_bytes=UNKNOWN_SIZE))
    for offset in count(0, CHUNK_BYTES):
        data = stream.read_at(offset, CHUNK_BYTES)
        yield encoder.chunk(data)
        if len(data) < CHUNK_BYTES:
            return
