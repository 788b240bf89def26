"""Writes, verifies and unpacks backups, which hold all snapshots of a cluster in one checksummed file.

```python
encoder = BackupEncoder()        # On a node. Every call returns bytes to send.
encoder.begin(header)
for frame in encoder.snapshot(info, file): ...
for frame in encoder.local_record(group, record): ...
encoder.finish()

receiver = BackupReceiver(path)  # On the machine that stores the backup.
receiver.write(data)
receiver.finish()                # Verifies and syncs the file, then renames it to `path`.

inspect(path)                    # Verifies everything again.
await unpack(path, disk)         # Stages the snapshots for `rebuild_data_dir`.
```

A backup is accepted only if all of it is intact. The file is a sequence of frames with chained checksums, so the last
frame's checksum covers the whole file and detects truncation, reordering or a flipped bit anywhere. The snapshots' own
checksums are verified too, so that a snapshot that was already corrupt on the node's disk is noticed now and not on the
day it is needed. docs/internals/storage.md describes the layout.

The snapshots may be followed by *local records*, which recreate the state that a service replicates without consensus.
They are streamed, because their total size is not known in advance.
A node that cannot finish a backup ends it with a failure frame, because it has already sent the HTTP status.
"""

from __future__ import annotations

import errno
import os
import struct
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from quorate.common.runtime import format_version
from quorate.storage.checksum import crc32c
from quorate.storage.datadir.metadata import Identity
from quorate.storage.disk import fsync
from quorate.storage.disk.api import Disk
from quorate.storage.rebuild import STAGED_SNAPSHOTS_DIR, discard_staged
from quorate.storage.snapshots import (
    CorruptSnapshotError,
    ReadableFile,
    SnapshotInfo,
    SnapshotStore,
    read_slices,
    snapshot_path,
)

CHUNK_BYTES: Final = 256 << 10
"""The number of snapshot bytes per frame. Only the last chunk of a snapshot may be shorter."""
UNKNOWN_SIZE: Final = 0
"""Announces a snapshot that is streamed from memory. It ends with its first short chunk, which may be empty."""

_MAGIC: Final = b"QUORBKUP"
_PREAMBLE: Final = struct.Struct("<8sI")
_FRAME_HEADER: Final = struct.Struct("<II")
_CRC: Final = struct.Struct("<I")
_LOCAL_HEADER: Final = struct.Struct("<I?")
"""Starts the body of a local frame: the service's first group, and whether this frame ends a record."""
_FRAME_OVERHEAD_BYTES: Final = _FRAME_HEADER.size + _CRC.size
_HEADER_FRAME, _GROUP_FRAME, _CHUNK_FRAME, _END_FRAME, _LOCAL_FRAME, _SKIPPED_FRAME, _FAILURE_FRAME = range(1, 8)
_MAX_BODY_BYTES: Final = 16 << 20
PARTIAL_SUFFIX: Final = ".partial"


class CorruptBackupError(Exception):
    """A backup file is incomplete or corrupt. `offset` is in bytes from the start of the file."""

    def __init__(self, file: str, offset: int, reason: str) -> None:
        super().__init__(f"{file} at offset {offset}: {reason}")
        self.file = file
        self.offset = offset
        self.reason = reason


class AbortedBackupError(CorruptBackupError):
    """A backup file is incomplete because the node could not finish it. `reason` is the node's explanation."""


class OldBackupError(format_version.UnknownFormatError):
    """A backup is older than `format_version.FIRST`, so only `quorate.conversion` can read it."""


class DataDirNotEmptyError(Exception):
    """A backup cannot be unpacked because the data directory already contains state."""


class BackupHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The first frame of a backup, which identifies the cluster and the time of the backup."""

    created_ms: int
    """The creation time in milliseconds since the Unix epoch."""
    quorate_version: str
    cluster: str
    cluster_id: str
    protocol: str
    members: bytes
    """The cluster group's encoded member list, which this module does not interpret."""
    omitted_groups: tuple[int, ...] = ()
    """The groups of the shards that a partial backup lacks, because they had no leader."""


class BackupGroup(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The metadata of one consensus group's snapshot within a backup file."""

    group: int
    service: str
    index: int
    term: int
    size_bytes: int
    """In the frame that announces a snapshot, this may be `UNKNOWN_SIZE`."""


def is_valid_chunk(group: BackupGroup, offset: int, size_bytes: int) -> bool:
    """Return whether the chunk at `offset` of an announced snapshot may have this size."""
    if group.size_bytes == UNKNOWN_SIZE:
        return size_bytes <= CHUNK_BYTES
    return size_bytes == min(CHUNK_BYTES, group.size_bytes - offset)


class BackupInfo(msgspec.Struct, frozen=True):
    """The header, snapshot list and size of a backup file that has been verified."""

    header: BackupHeader
    groups: tuple[BackupGroup, ...]
    size_bytes: int
    """The size of the whole backup file."""
    local_bytes: dict[int, int] = {}
    """The size of the local records of each service that has some, by the service's first group."""
    skipped_nodes: tuple[int, ...] = ()
    """The members whose local records could not be read, so that writes that only they held are missing."""


class _BackupTrailer(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The last frame of a backup, with totals that the reader checks against the preceding frames."""

    group_count: int
    snapshot_bytes: int
    file_bytes: int
    """The size of the file up to this frame."""


class BackupEncoder:
    """Encodes snapshots as the byte stream of a backup.

    Call `begin`, `snapshot` for each group, `local_record` for each record and `finish`, and concatenate their bytes.
    """

    def __init__(self, cluster_format: int = format_version.NEWEST) -> None:
        """`cluster_format` is the newest format (`format_version`) that the snapshots may have. It labels the file."""
        self._version = cluster_format
        self._crc = 0
        self._file_bytes = 0
        self._snapshot_bytes = 0
        self._groups: dict[int, BackupGroup] = {}

    def begin(self, header: BackupHeader) -> bytes:
        """Return the preamble and the header frame."""
        assert not self._file_bytes, "begin() must be called only once"
        preamble = _PREAMBLE.pack(_MAGIC, self._version)
        self._crc = crc32c(preamble)
        self._file_bytes = len(preamble)
        return preamble + self._encode_frame(_HEADER_FRAME, msgspec.msgpack.encode(header))

    def snapshot(self, info: SnapshotInfo, file: ReadableFile) -> Iterator[bytes]:
        """Yield the frames for an unmodified copy of a snapshot file, each of about `CHUNK_BYTES`.

        The caller must consume all frames.

        Raises:
            ValueError: The file is shorter than `info` states. The caller must abort the backup.
            OSError: The file could not be read.
        """
        yield self.begin_snapshot(BackupGroup(info.group, info.service, info.index, info.term, info.size_bytes))
        for offset in range(0, info.size_bytes, CHUNK_BYTES):
            expected_bytes = min(CHUNK_BYTES, info.size_bytes - offset)
            chunk = file.read_at(offset, expected_bytes)
            if len(chunk) != expected_bytes:
                raise ValueError(
                    f"{info.path} is truncated: expected {info.size_bytes} bytes, found {offset + len(chunk)}"
                )
            yield self.chunk(chunk)

    def begin_snapshot(self, group: BackupGroup) -> bytes:
        """Return the frame that announces a snapshot whose file is not local. Calls of `chunk` must follow."""
        assert group.group not in self._groups, f"two snapshots of group {group.group}"
        self._groups[group.group] = group
        return self._encode_frame(_GROUP_FRAME, msgspec.msgpack.encode(group))

    def chunk(self, data: bytes) -> bytes:
        """Return the frame for the next `CHUNK_BYTES` of the announced snapshot, or for its remainder."""
        self._snapshot_bytes += len(data)
        return self._encode_frame(_CHUNK_FRAME, data)

    def local_record(self, first_group: int, record: bytes) -> Iterator[bytes]:
        """Yield the frames for one local record of the service whose first group is `first_group`."""
        for offset in range(0, len(record) or 1, CHUNK_BYTES):
            end = offset + CHUNK_BYTES
            body = _LOCAL_HEADER.pack(first_group, end >= len(record)) + record[offset:end]
            yield self._encode_frame(_LOCAL_FRAME, body)

    def skipped_nodes(self, nodes: Iterable[int]) -> bytes:
        """Return the optional frame for `BackupInfo.skipped_nodes`, which follows the local records."""
        return self._encode_frame(_SKIPPED_FRAME, msgspec.msgpack.encode(sorted(nodes)))

    def failure(self, reason: str) -> bytes:
        """Return a frame that ends an incomplete backup. It may follow any frame."""
        return self._encode_frame(_FAILURE_FRAME, msgspec.msgpack.encode(reason))

    def finish(self) -> bytes:
        """Return the end frame, which holds the totals of the backup."""
        trailer = _BackupTrailer(len(self._groups), self._snapshot_bytes, self._file_bytes)
        return self._encode_frame(_END_FRAME, msgspec.msgpack.encode(trailer))

    def _encode_frame(self, kind: int, body: bytes) -> bytes:
        assert self._file_bytes, "begin() must be called first"
        frame_header = _FRAME_HEADER.pack(len(body), kind)
        self._crc = crc32c(body, crc32c(frame_header, self._crc))
        self._file_bytes += _FRAME_OVERHEAD_BYTES + len(body)
        return b"".join((frame_header, _CRC.pack(self._crc), body))


class BackupReceiver:
    """Saves an incoming backup to a temporary file, and renames it once it has been verified.

    The caller must end with `finish` or `abort`.
    """

    def __init__(self, path: Path) -> None:
        """Create the temporary file next to `path`.

        Raises:
            FileExistsError: `path` exists. A backup is never overwritten.
            OSError: The file could not be created.
        """
        _check_path_unused(path)
        self._path = path
        self._partial_path = path.with_name(path.name + PARTIAL_SUFFIX)
        self._partial_path.unlink(missing_ok=True)  # left by a process that was killed
        self._file = os.fdopen(fsync.create_private(self._partial_path), "wb")

    def write(self, data: bytes) -> None:
        """Append `data` to the backup. After an `OSError`, the caller must call `abort`."""
        self._file.write(data)

    def finish(self) -> BackupInfo:
        """Verify the whole backup, sync it, and rename it to its final path. On any error, delete the temporary file.

        Raises:
            CorruptBackupError: The backup is incomplete or corrupt.
            UnknownFormatError: This release cannot read the backup.
            FileExistsError: Another file has appeared at the final path.
            OSError: The file could not be written.
        """
        try:
            self._file.flush()
            info = inspect(self._partial_path)
            fsync.sync(self._file.fileno())
            self._file.close()
            _check_path_unused(self._path)
            self._partial_path.rename(self._path)
            fsync.sync_directory(self._path.parent)
        except BaseException:
            self.abort()
            raise
        return info

    def failure_reason(self) -> str | None:
        """Return why the node could not finish the backup, if the received data says so. Raises `OSError`."""
        self._file.flush()
        try:
            inspect(self._partial_path)
        except (CorruptBackupError, format_version.UnknownFormatError) as error:
            return error.reason if isinstance(error, AbortedBackupError) else None
        return None

    def abort(self) -> None:
        """Delete the temporary file. This has no effect after `finish`."""
        with suppress(OSError):  # Closing writes the buffer, which fails on a full disk.
            self._file.close()
        self._partial_path.unlink(missing_ok=True)


def inspect(path: Path) -> BackupInfo:
    """Verify every byte of a backup and return a description of its contents.

    Raises `CorruptBackupError`, `UnknownFormatError` or `OSError`.
    """
    with BackupFile(path) as backup:
        return backup.verify()


def snapshot_reader(path: Path) -> tuple[BackupInfo, Callable[[int], Iterator[bytes]]]:
    """Verify a backup, and return its description and a function that reads the slices of one group's snapshot.

    Both raise `CorruptBackupError`, `UnknownFormatError` or `OSError`.
    """
    with BackupFile(path) as verified:
        info = verified.verify()
    groups = {group.group: group for group in info.groups}

    def read(group: int) -> Iterator[bytes]:
        with verified.reopen() as backup:
            yield from backup.slices(groups[group])

    return info, read


@contextmanager
def open_local_records(path: Path) -> Iterator[tuple[BackupInfo, Callable[[int], Iterator[bytes]]]]:
    """Like `snapshot_reader`, but the function reads the local records of a service, given its first group."""
    with BackupFile(path) as backup:
        yield backup.verify(), backup.local_records


async def unpack(path: Path, disk: Disk, skip: Container[int] = ()) -> list[SnapshotInfo]:
    """Copy each group's snapshot durably to the staging directory of `rebuild_data_dir`, except those in `skip`.

    The data directory must be empty. Staged files do not count as state, so a crash is harmless. On an error, the files
    staged so far are removed.

    Raises `CorruptBackupError`, `UnknownFormatError`, `DiskFullError`, `OSError`, or any error of `prepare_staging`.
    """
    with BackupFile(path) as backup:
        info = backup.verify()
        prepare_staging(disk)
        try:
            return [await backup.stage_snapshot(group, disk) for group in info.groups if group.group not in skip]
        except BaseException:
            discard_staged(disk)
            raise


def prepare_staging(disk: Disk) -> None:
    """Check that the data directory has no state, and remove files staged by an earlier attempt.

    Raises `DataDirNotEmptyError`, `UnfinishedRecoveryError` or `CorruptIdentityError`.
    """
    if Identity.load(disk) is not None:
        raise DataDirNotEmptyError("the data directory already belongs to a node: it has an identity file")
    for directory in ("log", "snapshots"):
        if names := disk.list(directory):
            raise DataDirNotEmptyError(f"the data directory is not empty: it contains {directory}/{names[0]}")
    discard_staged(disk)


class BackupFile:
    """Verifies a backup file and reads the snapshots in it. Call `verify` first, because it locates them."""

    def __init__(self, path: Path, old_versions: Sequence[int] = ()) -> None:
        """With `old_versions`, read a backup that has one of those numbers, in order to convert its contents."""
        self._path = path
        self._old_versions = old_versions
        self._file = path.open("rb")
        self._crc = 0
        self._offset = 0
        self._frame_offset = 0
        self._first_chunk_offsets: dict[int, int] = {}
        """Maps each group to the file offset of its first chunk frame."""
        self._local_start = 0, 0
        """The file offset after the last snapshot, and the checksum up to there."""

    def __enter__(self) -> BackupFile:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def reopen(self) -> BackupFile:
        """Return another reader for the snapshots that `verify` has located."""
        other = BackupFile(self._path)
        other._first_chunk_offsets = self._first_chunk_offsets
        return other

    def verify(self) -> BackupInfo:
        """Check the structure and all checksums, including those inside the snapshots, and describe the backup."""
        preamble = self._file.read(_PREAMBLE.size)
        if len(preamble) < _PREAMBLE.size or preamble[: len(_MAGIC)] != _MAGIC:
            raise self._corruption_error(0, "not a backup file: the magic number is missing")
        _, version = _PREAMBLE.unpack(preamble)
        self._crc = crc32c(preamble)
        self._offset = len(preamble)
        # The first frame's checksum covers the preamble. Reading it before the version check distinguishes an unknown
        # format from a corrupt version number.
        kind, body = self._read_frame()
        if version < format_version.FIRST and not self._old_versions:
            raise OldBackupError(
                f"{self._path} is the backup of an older release. Save it with that release's own `quorate snapshot "
                "save`, and restore it with this one"
            )
        format_version.check(str(self._path), version, *self._old_versions, *format_version.readable())
        if kind != _HEADER_FRAME:
            raise self._corruption_error(self._frame_offset, "the header is missing")
        header = self._decode(body, BackupHeader)
        groups: dict[int, BackupGroup] = {}
        self._local_start = self._offset, self._crc
        kind, body = self._read_frame()
        while kind == _GROUP_FRAME:
            group = self._decode(body, BackupGroup)
            if group.group in groups:
                raise self._corruption_error(self._frame_offset, f"duplicate snapshot of group {group.group}")
            self._first_chunk_offsets[group.group] = self._offset
            groups[group.group] = msgspec.structs.replace(group, size_bytes=self._verify_chunks(group))
            self._local_start = self._offset, self._crc
            kind, body = self._read_frame()
        local_bytes: dict[int, int] = {}
        while kind == _LOCAL_FRAME:
            first_group, record = self._read_local_record(body)
            local_bytes[first_group] = local_bytes.get(first_group, 0) + len(record)
            kind, body = self._read_frame()
        skipped_nodes: tuple[int, ...] = ()
        if kind == _SKIPPED_FRAME:
            skipped_nodes = self._decode(body, tuple[int, ...])
            kind, body = self._read_frame()
        if kind not in (_HEADER_FRAME, _GROUP_FRAME, _CHUNK_FRAME, _END_FRAME):
            raise format_version.undecodable_error(
                str(self._path), f"unknown frame kind {kind} at offset {self._frame_offset}"
            )
        if kind != _END_FRAME:
            raise self._corruption_error(self._frame_offset, "expected a snapshot or the end frame")
        expected = _BackupTrailer(len(groups), sum(group.size_bytes for group in groups.values()), self._frame_offset)
        if self._decode(body, _BackupTrailer) != expected:
            raise self._corruption_error(self._frame_offset, "the totals in the end frame do not match the contents")
        if self._file.read(1):
            raise self._corruption_error(self._offset, "unexpected data after the end frame")
        for group in groups.values():
            for _ in self.slices(group):
                pass
        return BackupInfo(header, tuple(groups.values()), self._offset, local_bytes, skipped_nodes)

    def local_records(self, first_group: int) -> Iterator[bytes]:
        """Yield a service's local records, verifying their checksums again. No other read may be interleaved."""
        self._offset, self._crc = self._local_start
        self._file.seek(self._offset)
        while (frame := self._read_frame())[0] == _LOCAL_FRAME:
            group, record = self._read_local_record(frame[1])
            if group == first_group:
                yield record

    def _read_local_record(self, body: bytes) -> tuple[int, bytes]:
        """Return the group and the contents of the record that starts with the local frame `body`."""
        kind, parts = _LOCAL_FRAME, []
        while kind == _LOCAL_FRAME and len(body) >= _LOCAL_HEADER.size:
            first_group, is_last = _LOCAL_HEADER.unpack_from(body)
            parts.append(body[_LOCAL_HEADER.size :])
            if is_last:
                return first_group, b"".join(parts)
            kind, body = self._read_frame()
        raise self._corruption_error(self._frame_offset, "a local record is incomplete")

    async def stage_snapshot(self, group: BackupGroup, disk: Disk) -> SnapshotInfo:
        """Copy a group's snapshot durably to the staging directory on `disk`, and verify the copy."""
        snapshots = SnapshotStore(disk, STAGED_SNAPSHOTS_DIR)
        receiver = snapshots.receive(group.group, group.index, group.term, group.size_bytes, group.service)
        try:
            view = _SnapshotView(self, group)
            for offset in range(0, group.size_bytes, CHUNK_BYTES):
                receiver.write(offset, view.read_at(offset, CHUNK_BYTES))
            return await receiver.finish()
        except CorruptSnapshotError as error:
            # `verify` has just accepted the same bytes.
            raise self._corruption_error(
                self._first_chunk_offsets[group.group], f"the file changed while it was being read: {error}"
            ) from error
        finally:
            receiver.abort()

    def _verify_chunks(self, group: BackupGroup) -> int:
        """Read the chunks of a snapshot, and return its size."""
        size_bytes = 0
        while True:
            kind, body = self._read_frame()
            if kind != _CHUNK_FRAME or not is_valid_chunk(group, size_bytes, len(body)):
                raise self._corruption_error(self._frame_offset, f"the snapshot of group {group.group} is incomplete")
            size_bytes += len(body)
            if len(body) < CHUNK_BYTES or size_bytes == group.size_bytes:
                return size_bytes

    def slices(self, group: BackupGroup) -> Iterator[bytes]:
        """Yield the slices of a group's snapshot, verifying their checksums."""
        try:
            path = snapshot_path("snapshots", group.group, group.index, group.term, group.service)
        except ValueError as error:
            raise self._corruption_error(self._first_chunk_offsets[group.group], str(error)) from error
        info = SnapshotInfo(group.group, group.index, group.term, group.service, group.size_bytes, path)
        try:
            yield from read_slices(_SnapshotView(self, group), info, path, [1] if self._old_versions else [])
        except CorruptSnapshotError as error:
            offset = self._file_offset(group, error.offset)
            reason = f"the snapshot of group {group.group} was already corrupt when the backup was made: {error.reason}"
            raise self._corruption_error(offset, reason) from error

    def read_snapshot(self, group: BackupGroup, offset: int, size: int) -> bytes:
        """Return up to `size` bytes at `offset` of a group's snapshot, skipping the backup's frame headers."""
        parts = []
        end = min(offset + size, group.size_bytes)
        while offset < end:
            part_bytes = min(end - offset, CHUNK_BYTES - offset % CHUNK_BYTES)
            self._file.seek(self._file_offset(group, offset))
            parts.append(self._file.read(part_bytes))
            offset += part_bytes
        return b"".join(parts)

    def _file_offset(self, group: BackupGroup, offset: int) -> int:
        """Convert an offset within a group's snapshot to an offset within the backup file."""
        return self._first_chunk_offsets[group.group] + offset + (offset // CHUNK_BYTES + 1) * _FRAME_OVERHEAD_BYTES

    def _read_frame(self) -> tuple[int, bytes]:
        """Read and verify the next frame, and return its kind and body. Raises `CorruptBackupError`."""
        self._frame_offset = start = self._offset
        frame_header = self._read_exactly(_FRAME_HEADER.size)
        length, kind = _FRAME_HEADER.unpack(frame_header)
        stored_crc = self._read_exactly(_CRC.size)
        if length > _MAX_BODY_BYTES:
            raise self._corruption_error(start, f"invalid frame length of {length} bytes")
        body = self._read_exactly(length)
        self._crc = crc32c(body, crc32c(frame_header, self._crc))
        if stored_crc != _CRC.pack(self._crc):
            raise self._corruption_error(start, "checksum mismatch")
        if kind == _FAILURE_FRAME:
            raise AbortedBackupError(str(self._path), start, self._decode(body, str))
        return kind, body

    def _read_exactly(self, size: int) -> bytes:
        data = self._file.read(size)
        self._offset += len(data)
        if len(data) < size:
            raise self._corruption_error(self._offset, "the file is truncated")
        return data

    def _decode[T](self, body: bytes, struct_type: type[T]) -> T:
        try:
            return msgspec.msgpack.decode(body, type=struct_type)
        except msgspec.DecodeError as error:
            raise format_version.undecodable_error(
                f"the frame at offset {self._frame_offset} of {self._path}", error
            ) from error

    def _corruption_error(self, offset: int, reason: str) -> CorruptBackupError:
        return CorruptBackupError(str(self._path), offset, reason)


class _SnapshotView:
    """Presents one snapshot inside a backup as if it were a standalone snapshot file."""

    def __init__(self, backup: BackupFile, group: BackupGroup) -> None:
        self._backup = backup
        self._group = group

    def read_at(self, offset: int, size: int) -> bytes:
        return self._backup.read_snapshot(self._group, offset, size)


def _check_path_unused(path: Path) -> None:
    if path.exists():
        raise FileExistsError(errno.EEXIST, "the file already exists", str(path))
