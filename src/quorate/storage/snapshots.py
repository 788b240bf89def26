"""Writes, receives and reads snapshot files, and verifies their checksums on every read.

Each file holds the state of one group at one log index. It consists of a header, one frame for each *slice* (a byte
string produced by the store, whose order and boundaries are preserved), and an end frame that counts the slices.

```text
 0-7    "QUORSNAP"
 8-11   file version, 2
12-15   group
16-23   index
24-31   term
32-63   service name
64-67   checksum of bytes 0-63
```

Each frame has a length, a kind (1 slice, 2 end) and a checksum of 4 bytes each, and then a body. Numbers are
little-endian, and checksums are CRC-32C.

A snapshot gets its final name only when all of it is durable. A crash therefore leaves at most a `.partial` file, which
is removed at the next startup.

Snapshots are written concurrently with other work, and are synced every `WRITE_BACK_BYTES`. A single sync of several
hundred MB at the end would delay the WAL's syncs on the same disk.

A snapshot is the only way to free disk space, but needs space itself. On a disk that is running low, the store
therefore keeps a preallocated file, the *reserve*, and writes the next snapshot into it.
"""

from __future__ import annotations

import asyncio
import re
import struct
from collections.abc import Generator, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final, Protocol

from quorate.common.runtime import format_version
from quorate.storage.checksum import crc32c
from quorate.storage.disk.api import Disk, DiskFullError, File

FORMAT_VERSION: Final = 2
"""Version 1 has the same layout, but the contents of formats up to 9."""
_MAGIC: Final = b"QUORSNAP"
_HEADER: Final = struct.Struct("<8sIIQQ32s")
_CRC: Final = struct.Struct("<I")
_FRAME_HEADER: Final = struct.Struct("<II")
_SLICE_FRAME, _END_FRAME = 1, 2
_END_BODY: Final = struct.Struct("<QQ")
_MAX_SLICE_BYTES: Final = 1 << 30
_FILE_NAME_PATTERN: Final = re.compile(r"(\d+)-(\d{20})-(\d{20})-([a-z0-9_]{1,32})\.snapshot")
_PARTIAL_SUFFIX: Final = ".partial"
_RESERVE_NAME: Final = "reserve"

WRITE_BACK_BYTES: Final = 1 << 20
_VERIFY_STEP_BYTES: Final = 1 << 20


class CorruptSnapshotError(Exception):
    """A snapshot file is corrupt or does not match its name. `file` is relative to the data directory."""

    def __init__(self, file: str, offset: int, reason: str) -> None:
        super().__init__(f"{file} at offset {offset}: {reason}")
        self.file = file
        self.offset = offset
        self.reason = reason


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """Describes a complete snapshot file. `index` and `term` are those of the last entry that it includes."""

    group: int
    index: int
    term: int
    service: str
    size_bytes: int
    path: str


class SnapshotStore:
    """Creates, lists, opens and prunes the snapshot files of all groups in a node's snapshot directory."""

    def __init__(self, disk: Disk, directory: str = "snapshots") -> None:
        self._disk = disk
        self.directory = directory
        self._partial_count = 0
        self._reserve_path = f"{directory}/{_RESERVE_NAME}"

    def transient_bytes(self) -> int:
        """Return the size of the partial files, and of the snapshots that newer ones replace. Raises `OSError`."""
        transient: list[str] = []
        newest: dict[str, str] = {}
        for name in self._disk.list(self.directory):  # The names of a group's snapshots sort by index.
            if name.endswith(_PARTIAL_SUFFIX):
                transient.append(name)
            elif (match := _FILE_NAME_PATTERN.fullmatch(name)) is not None:
                if match[1] in newest:
                    transient.append(newest[match[1]])
                newest[match[1]] = name
        return sum([self._size_of(f"{self.directory}/{name}") for name in transient])

    def _size_of(self, path: str) -> int:
        with closing(self._disk.open(path)) as file:
            return file.size()

    def reserve_bytes(self) -> int:
        """Return the size of the reserve, or 0 if there is none. Raises `OSError`."""
        return self._size_of(self._reserve_path) if self._disk.exists(self._reserve_path) else 0

    def resize_reserve(self, size_bytes: int) -> None:
        """Create, resize or remove the reserve. Raises `DiskFullError` or `OSError`.

        It does not grow while a snapshot is being written or received, because that may need the space.
        """
        if size_bytes > self.reserve_bytes() and any(
            name.endswith(_PARTIAL_SUFFIX) for name in self._disk.list(self.directory)
        ):
            return
        if not size_bytes:
            if self._disk.exists(self._reserve_path):
                self._disk.remove(self._reserve_path)
            return
        if not self._disk.exists(self.directory):
            self._disk.make_directory(self.directory)
        with closing(self._disk.open(self._reserve_path, create=True)) as file:
            if size_bytes < file.size():
                file.truncate(size_bytes)
            else:
                file.allocate(size_bytes)

    def remove_partial_files(self) -> None:
        """Remove the partial files left by a crash. No snapshot may be in the process of being written or received."""
        for name in self._disk.list(self.directory):
            if name.endswith(_PARTIAL_SUFFIX):
                self._disk.remove(f"{self.directory}/{name}")

    def list_snapshots(self, group: int) -> list[SnapshotInfo]:
        """Return the group's snapshots, newest first."""
        snapshots = []
        for name in self._disk.list(self.directory):
            match = _FILE_NAME_PATTERN.fullmatch(name)
            if match is not None and int(match[1]) == group:
                path = f"{self.directory}/{name}"
                file = self._disk.open(path)
                size_bytes = file.size()
                file.close()
                snapshots.append(SnapshotInfo(group, int(match[2]), int(match[3]), match[4], size_bytes, path))
        return sorted(snapshots, key=lambda info: info.index, reverse=True)

    def newest(self, group: int) -> SnapshotInfo | None:
        return next(iter(self.list_snapshots(group)), None)

    def create(self, group: int, index: int, term: int, service: str) -> SnapshotWriter:
        """Start writing a snapshot of local state. Raises `DiskFullError` or `OSError`."""
        path = snapshot_path(self.directory, group, index, term, service)
        info = SnapshotInfo(group, index, term, service, 0, path)
        return SnapshotWriter(self._disk, self.directory, info, self._new_partial_path(info), self._reserve_path)

    def receive(self, group: int, index: int, term: int, size_bytes: int, service: str) -> SnapshotReceiver:
        """Start receiving a snapshot file from a peer. Raises `DiskFullError` if it does not fit, or `OSError`."""
        path = snapshot_path(self.directory, group, index, term, service)
        info = SnapshotInfo(group, index, term, service, size_bytes, path)
        if 0 < size_bytes - self._disk.free_bytes() <= self.reserve_bytes():
            self.resize_reserve(0)
        return SnapshotReceiver(self._disk, self.directory, info, self._new_partial_path(info))

    def open(self, info: SnapshotInfo) -> Generator[bytes]:
        """Yield the snapshot's slices as they were written.

        Raises `CorruptSnapshotError` on reaching the first corrupt frame, `UnknownFormatError` or `OSError`.
        """
        file = self._disk.open(info.path)
        try:
            yield from read_slices(file, info, info.path)
        finally:
            file.close()

    def open_file(self, info: SnapshotInfo) -> File:
        """Open the raw snapshot file in order to send it to a peer. The caller must close it.

        The open file stays readable even if `remove_older` unlinks it. Raises `FileNotFoundError` or another `OSError`.
        """
        return self._disk.open(info.path)

    def remove_older(self, group: int, keep_index: int) -> None:
        """Remove the group's snapshots whose index is less than `keep_index`."""
        for info in self.list_snapshots(group):
            if info.index < keep_index:
                self._disk.remove(info.path)

    def remove_others(self, group: int, keep_index: int) -> None:
        """Remove the group's snapshots whose index is not `keep_index`, whether they are older or newer."""
        for info in self.list_snapshots(group):
            if info.index != keep_index:
                self._disk.remove(info.path)

    def remove_all(self, group: int) -> None:
        """Remove all snapshots of a group."""
        for info in self.list_snapshots(group):
            self._disk.remove(info.path)

    def groups(self) -> set[int]:
        """Return the IDs of the groups that have a snapshot."""
        matches = map(_FILE_NAME_PATTERN.fullmatch, self._disk.list(self.directory))
        return {int(match[1]) for match in matches if match is not None}

    def _new_partial_path(self, info: SnapshotInfo) -> str:
        """Return a unique temporary path, because a node may write or receive the same snapshot twice concurrently."""
        if not self._disk.exists(self.directory):
            self._disk.make_directory(self.directory)
        self._partial_count += 1
        return f"{info.path}.{self._partial_count}{_PARTIAL_SUFFIX}"


class _SnapshotEncoder:
    """Encodes the parts of a snapshot file, which must be requested in order: the header, each slice, and the end."""

    def __init__(self, info: SnapshotInfo) -> None:
        header = _encode_header(info)
        self._crc = crc32c(header)
        """The checksum of the header and all frames so far. Chaining the checksums detects reordered frames."""
        self.header = header + _CRC.pack(self._crc)
        self._slice_count = 0
        self._slice_bytes = 0

    def slice(self, slice_: bytes) -> bytes:
        if len(slice_) > _MAX_SLICE_BYTES:
            raise ValueError(f"a snapshot slice of {len(slice_)} bytes exceeds the limit of {_MAX_SLICE_BYTES} bytes")
        self._slice_count += 1
        self._slice_bytes += len(slice_)
        return self._frame(_SLICE_FRAME, slice_)

    def end(self) -> bytes:
        return self._frame(_END_FRAME, _END_BODY.pack(self._slice_count, self._slice_bytes))

    def _frame(self, kind: int, body: bytes) -> bytes:
        frame_header = _FRAME_HEADER.pack(len(body), kind)
        self._crc = crc32c(body, crc32c(frame_header, self._crc))
        return b"".join((frame_header, _CRC.pack(self._crc), body))


class SnapshotWriter:
    """Writes a snapshot of local state to a temporary file, which becomes visible only on `finish`.

    The caller must end with `finish` or `abort`, and must call `abort` after any `OSError`.
    """

    def __init__(self, disk: Disk, directory: str, info: SnapshotInfo, partial_path: str, reserve_path: str) -> None:
        """Create the temporary file. Use `SnapshotStore.create` instead of calling this directly."""
        self._disk = disk
        self._directory = directory
        self._info = info
        self._partial_path = partial_path
        self._reserve_path = reserve_path
        # Deleting the reserve instead would let the WAL or another program take its space.
        if disk.exists(reserve_path):
            disk.rename(reserve_path, partial_path)
        self._file = disk.open(partial_path, create=True)
        self._reserve_bytes = self._file.size()
        self._offset = 0
        self._unsynced_bytes = 0
        self._encoder = _SnapshotEncoder(info)
        try:
            self._append(self._encoder.header)
        except OSError:
            self.abort()
            raise

    def written_bytes(self) -> int:
        return self._offset

    async def write(self, slice_: bytes) -> None:
        """Append a slice, and sync if enough unsynced data has accumulated. Raises `DiskFullError` or `OSError`."""
        self._append(self._encoder.slice(slice_))
        if self._unsynced_bytes >= WRITE_BACK_BYTES:
            self._unsynced_bytes = 0
            await self._file.sync_async()

    async def finish(self) -> SnapshotInfo:
        """Sync the snapshot and rename it to its final path. Raises `DiskFullError` or `OSError`."""
        self._append(self._encoder.end())
        if self._offset < self._reserve_bytes:
            self._file.truncate(self._offset)
            # Keep the rest for the next group, before another program takes it. A block can be lost to rounding.
            with suppress(DiskFullError), closing(self._disk.open(self._reserve_path, create=True)) as reserve:
                reserve.allocate(min(self._reserve_bytes - self._offset, self._disk.free_bytes()))
        await self._file.sync_async()
        self._file.close()
        self._disk.rename(self._partial_path, self._info.path)
        await self._disk.sync_directory_async(self._directory)
        info = self._info
        return SnapshotInfo(info.group, info.index, info.term, info.service, self._offset, info.path)

    def abort(self) -> None:
        """Delete the temporary file, or make it the reserve again. This has no effect after `finish`."""
        self._file.close()
        if not self._disk.exists(self._partial_path):
            return
        if not self._reserve_bytes:
            self._disk.remove(self._partial_path)
            return
        self._disk.rename(self._partial_path, self._reserve_path)
        with closing(self._disk.open(self._reserve_path)) as file:
            file.truncate(min(file.size(), self._reserve_bytes))

    def _append(self, data: bytes) -> None:
        self._file.write_at(self._offset, data)
        self._offset += len(data)
        self._unsynced_bytes += len(data)


class SnapshotStream:
    """Produces the bytes of a snapshot file on demand, for a node that has no space to write the file.

    It implements `ReadableFile`, except that a read must not start before the previous one did.
    """

    def __init__(self, info: SnapshotInfo, slices: Iterable[bytes]) -> None:
        self._encoder = _SnapshotEncoder(info)
        self._slices: Iterator[bytes] | None = iter(slices)
        self._buffer = bytearray(self._encoder.header)
        self._buffer_offset = 0

    def read_at(self, offset: int, size: int) -> bytes:
        """Return `size` bytes, or fewer at the end. Raises `OSError` if the bytes at `offset` are not available."""
        if not 0 <= offset - self._buffer_offset <= len(self._buffer):
            raise OSError(f"the snapshot is streamed, and cannot jump from offset {self._buffer_offset} to {offset}")
        del self._buffer[: offset - self._buffer_offset]
        self._buffer_offset = offset
        while len(self._buffer) < size and self._slices is not None:
            if (slice_ := next(self._slices, None)) is not None:
                self._buffer += self._encoder.slice(slice_)
            else:
                self._buffer += self._encoder.end()
                self._slices = None
        return bytes(self._buffer[:size])

    def close(self) -> None:
        self._slices = None


class SnapshotReceiver:
    """Saves a snapshot file that arrives from a peer in chunks, and verifies it before making it visible."""

    def __init__(self, disk: Disk, directory: str, info: SnapshotInfo, partial_path: str) -> None:
        """Preallocate the temporary file. Use `SnapshotStore.receive` instead of calling this directly."""
        if info.size_bytes > disk.free_bytes():
            raise DiskFullError(f"not enough disk space for a snapshot of {info.size_bytes} bytes")
        self._disk = disk
        self._directory = directory
        self._info = info
        self._partial_path = partial_path
        self._file = disk.open(partial_path, create=True)
        self._unsynced_bytes = 0
        self._sync_task: asyncio.Task[None] | None = None
        try:
            self._file.allocate(info.size_bytes)
        except OSError:
            self.abort()
            raise

    def write(self, offset: int, data: bytes) -> None:
        """Write a chunk at `offset`. Missing or corrupt chunks are detected later, by `finish`. Raises `OSError`."""
        self._file.write_at(offset, data)
        self._unsynced_bytes += len(data)
        if self._unsynced_bytes >= WRITE_BACK_BYTES and (self._sync_task is None or self._sync_task.done()):
            if self._sync_task is not None:
                self._sync_task.result()
            self._unsynced_bytes = 0
            self._sync_task = asyncio.get_running_loop().create_task(self._file.sync_async())

    async def finish(self) -> SnapshotInfo:
        """Verify every checksum, sync the file, and rename it to its final path.

        On any error, delete the temporary file.

        Raises:
            CorruptSnapshotError: The file is corrupt or is not the announced snapshot.
            OSError: A disk operation failed.
        """
        try:
            if self._sync_task is not None:
                await self._sync_task
            if self._file.size() != self._info.size_bytes:
                reason = f"received {self._file.size()} bytes, expected {self._info.size_bytes}"
                raise CorruptSnapshotError(self._partial_path, self._info.size_bytes, reason)
            bytes_since_yield = 0
            for slice_ in read_slices(self._file, self._info, self._partial_path):
                bytes_since_yield += len(slice_)
                if bytes_since_yield >= _VERIFY_STEP_BYTES:
                    bytes_since_yield = 0
                    await asyncio.sleep(0)
            await self._file.sync_async()
            self._file.close()
            self._disk.rename(self._partial_path, self._info.path)
            await self._disk.sync_directory_async(self._directory)
        except BaseException:
            self.abort()
            raise
        return self._info

    def abort(self) -> None:
        """Delete the temporary file. This has no effect after `finish`."""
        if self._sync_task is not None:
            self._sync_task.cancel()
        self._file.close()
        if self._disk.exists(self._partial_path):
            self._disk.remove(self._partial_path)


def snapshot_path(directory: str, group: int, index: int, term: int, service: str) -> str:
    """Return the path of a snapshot file. Raises `ValueError` if the arguments do not form a valid file name."""
    name = f"{group}-{index:020d}-{term:020d}-{service}.snapshot"
    if _FILE_NAME_PATTERN.fullmatch(name) is None:
        raise ValueError(f"invalid snapshot file name: {name!r}")
    return f"{directory}/{name}"


def _encode_header(info: SnapshotInfo) -> bytes:
    return _HEADER.pack(_MAGIC, FORMAT_VERSION, info.group, info.index, info.term, info.service.encode("ascii"))


class ReadableFile(Protocol):
    """The subset of `File` that is needed to read and verify a snapshot."""

    def read_at(self, offset: int, size: int) -> bytes: ...


class _SequentialReader:
    """Reads a snapshot file from its start. It has no buffer, which would copy each slice two more times."""

    def __init__(self, file: ReadableFile, path: str) -> None:
        self._file = file
        self._path = path
        self.offset = 0
        """The file offset of the next byte that `read_exactly` returns."""

    def read_exactly(self, size: int) -> bytes:
        data = self._file.read_at(self.offset, size)
        if len(data) < size:
            raise CorruptSnapshotError(self._path, self.offset + len(data), "the file is truncated")
        self.offset += size
        return data


def read_slices(file: ReadableFile, info: SnapshotInfo, path: str, old_versions: Iterable[int] = ()) -> Iterator[bytes]:
    """Yield the slices of a snapshot file, verifying each one. `path` is used only in error messages.

    All format versions share the same header layout, so an unknown version can be distinguished from corruption.

    Raises:
        CorruptSnapshotError: The file is corrupt or does not match `info`. Earlier slices may already have been
            yielded.
        UnknownFormatError: This release cannot read the file.
    """
    reader = _SequentialReader(file, path)
    header = reader.read_exactly(_HEADER.size)
    magic, version, group, index, term, service = _HEADER.unpack(header)
    crc = crc32c(header)
    if magic != _MAGIC or reader.read_exactly(_CRC.size) != _CRC.pack(crc):
        raise CorruptSnapshotError(path, 0, "the header is corrupt")
    format_version.check(path, version, *old_versions, FORMAT_VERSION)
    header_fields = (group, index, term, service.rstrip(b"\0").decode("ascii", "replace"))
    if header_fields != (info.group, info.index, info.term, info.service):
        raise CorruptSnapshotError(
            path, 0, f"the header describes a different snapshot: (group, index, term, service) is {header_fields}"
        )
    slice_count = slice_bytes = 0
    while True:
        frame_offset = reader.offset
        frame_header = reader.read_exactly(_FRAME_HEADER.size)
        length, kind = _FRAME_HEADER.unpack(frame_header)
        stored_crc = reader.read_exactly(_CRC.size)
        if length > _MAX_SLICE_BYTES:
            raise CorruptSnapshotError(path, frame_offset, "invalid frame length")
        if reader.offset + length > info.size_bytes:
            raise CorruptSnapshotError(
                path, frame_offset, f"a frame of {length} bytes extends past the end of the file"
            )
        body = reader.read_exactly(length)
        crc = crc32c(body, crc32c(frame_header, crc))
        if stored_crc != _CRC.pack(crc):
            raise CorruptSnapshotError(path, frame_offset, "frame checksum mismatch")
        if kind == _END_FRAME:
            break
        if kind != _SLICE_FRAME:
            raise format_version.undecodable_error(path, f"unknown frame kind {kind} at offset {frame_offset}")
        slice_count += 1
        slice_bytes += length
        yield body
    if body != _END_BODY.pack(slice_count, slice_bytes):
        # The checksums are chained, so no frame is missing: the writer used another layout.
        raise format_version.undecodable_error(
            path, f"the end frame does not match the {slice_count} slices and {slice_bytes} bytes that were read"
        )
    if reader.offset != info.size_bytes:
        raise CorruptSnapshotError(path, reader.offset, "unexpected data after the end frame")
