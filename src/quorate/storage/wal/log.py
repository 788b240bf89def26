"""Appends the records of all of a node's groups to one write-ahead log (WAL) of preallocated segment files.

```python
wal, recovery = WriteAheadLog.open(disk)
wal.append(group, records)  # Buffers the records in memory.
wal.write()                 # Writes them as one block.
wal.sync()                  # Or: await wal.sync_async()
...                         # Only now may the node send a vote, an acknowledgement or a response.
```

The WAL is a sequence of preallocated segment files. Each segment starts with every group's state, so an older segment
is needed only while it holds an entry that some group has not compacted.

Disk space is consumed only when a segment is allocated, and one segment, the *spare*, is always allocated in advance.
If the spare cannot be allocated because there is no disk space or no free file descriptor, `is_full` becomes true.
Callers then reject new entries, while votes and other small records still fit in the active segment.

Zeros are written ahead of the blocks in chunks, and reach the disk with the next sync. The first write to reserved
space forces `fdatasync` to commit the file system's journal. Writing zeros pays that cost once for many blocks (see
"How to sync" in docs/internals/storage.md).
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from typing import Final, Self

from quorate.consensus.api.records import TruncateFrom
from quorate.storage.disk.api import Disk, DiskFullError, File
from quorate.storage.wal.errors import WalSyncError
from quorate.storage.wal.format import (
    BLOCK_HEADER_BYTES,
    CLOSING_BLOCK,
    OPENING_BLOCK,
    RECORDS_BLOCK,
    SEGMENT_HEADER_BYTES,
    BlockBuilder,
    DiscardGroup,
    OldestNeeded,
    SegmentHeader,
    WalRecord,
    encode_segment_header,
)
from quorate.storage.wal.recovery import RecoveryResult, TornTail, WalContents, read_wal_contents
from quorate.storage.wal.retention import GroupRetention
from quorate.storage.wal.segments import SegmentInfo, segment_path

DEFAULT_SEGMENT_BYTES: Final = 16 << 20
_ZEROS_AHEAD: Final = bytes(256 << 10)
_MAX_BYTES_FOR_ZEROS: Final = len(_ZEROS_AHEAD) // 8
"""A larger block is not followed by zeros. They would double the bytes written, and save only a few journal commits."""
_FD_LIMIT_ERRNOS: Final = (errno.EMFILE, errno.ENFILE)
"""Running out of file descriptors depends on the number of client connections. It is temporary, and does not put the
data on disk in doubt.
"""


def _entry_limit(segment_bytes: int) -> int:
    """Return the offset from which a segment is reserved for small records if no other segment can follow it."""
    return segment_bytes - segment_bytes // 8


class _Segment:
    """An open WAL segment file, with the offsets up to which it has been written, synced and zeroed."""

    __slots__ = ("durable_end", "end", "file", "sequence", "size_bytes", "zeroed_end")

    def __init__(self, sequence: int, file: File, size_bytes: int) -> None:
        self.sequence = sequence
        self.file = file
        self.size_bytes = size_bytes
        self.end = 0
        """The offset at which the next block will be written."""
        self.durable_end = 0
        """All bytes before this offset are known to be durable."""
        self.zeroed_end = 0
        """The offset up to which zeros have been written."""


class WriteAheadLog:
    """An append-only, segmented log on disk that stores the entries and hard state of all groups on a node.

    The module docstring explains the design. This class is not thread-safe.

    Example:
        ```python
        wal, recovery = WriteAheadLog.open(disk)
        wal.append(group, [SaveEntry(entry)])
        wal.commit()
        wal.close()
        ```
    """

    def __init__(self, disk: Disk, directory: str, segment_bytes: int) -> None:
        """Initialize the fields. Use `open` or `read` instead of calling this directly."""
        self._disk = disk
        self._directory = directory
        self._recovered: WalContents | None = None
        """The contents that `read` recovered. They are kept until `resume` succeeds."""
        self.segment_bytes = max(segment_bytes, SEGMENT_HEADER_BYTES + 2 * BLOCK_HEADER_BYTES)
        self._active: _Segment
        self._spare: _Segment | None = None
        self._sealed_sizes: dict[int, int] = {}
        self._retention: dict[int, GroupRetention] = {}
        self._oldest_needed = 1
        self._pending_deletion: tuple[int, int, int] | None = None
        """`(n, segment, offset)`: the segments before `n` may be deleted once `segment` is durable up to `offset`."""
        self._buffered: list[tuple[int, Sequence[WalRecord]]] = []
        self._allocation_error: OSError | None = None
        """The error from the last attempt to allocate the spare, if it failed."""
        self._growth_error: DiskFullError | None = None
        """The error from the last attempt to enlarge the spare for an oversized block, if it failed."""
        self._admitted_bytes = 0
        """The size of the entries that `admit` has accepted for the next block."""
        self.written_bytes = 0
        """The size of all blocks that this object has written."""
        self._failure: OSError | None = None

    @classmethod
    def open(
        cls, disk: Disk, directory: str = "log", *, segment_bytes: int = DEFAULT_SEGMENT_BYTES
    ) -> tuple[Self, RecoveryResult]:
        """Recover the WAL and prepare it for writing. This is `read` followed by `resume`."""
        wal, recovery = cls.read(disk, directory, segment_bytes=segment_bytes)
        wal.resume()
        return wal, recovery

    @classmethod
    def read(
        cls, disk: Disk, directory: str = "log", *, segment_bytes: int = DEFAULT_SEGMENT_BYTES
    ) -> tuple[Self, RecoveryResult]:
        """Recover the WAL without modifying the disk.

        Until `resume` is called, only `segments` and `close` may be used.

        Args:
            disk: The data directory.
            directory: The subdirectory that holds the segment files.
            segment_bytes: The size of newly allocated segments.

        Returns:
            The WAL and the recovered state of its groups.

        Raises:
            CorruptWalError: Acknowledged data may be missing or corrupt.
            UnknownFormatError: This release cannot read a segment.
            OSError: A segment could not be read.
        """
        wal = cls(disk, directory, segment_bytes)
        contents = wal._recovered = read_wal_contents(disk, directory)
        metadata = {group: kept.metadata for group, kept in contents.retention.items() if kept.metadata is not None}
        return wal, RecoveryResult(
            contents.groups, next(iter(contents.torn_tails), None), contents.active_sequence is None, metadata
        )

    def resume(self) -> None:
        """Erase any torn tail, and prepare to append after the last valid block.

        Raises:
            DiskFullError: There is no space for the first segment of a new WAL.
            WalSyncError: Another disk operation failed.
        """
        assert self._recovered is not None, "resume() must be called only once"
        try:
            self._resume(self._recovered)
        except DiskFullError:
            raise
        except OSError as error:
            raise WalSyncError(f"the WAL could not be opened for writing: {error}") from error
        self._recovered = None

    # --- writing -----------------------------------------------------------------------------

    def append(self, group: int, records: Sequence[WalRecord]) -> None:
        """Buffer records for the next `write`. The caller must not modify `records` until then."""
        if records:
            self._buffered.append((group, records))

    def write(self) -> None:
        """Write all buffered records as one block, so that recovery sees either all of them or none.

        Raises:
            DiskFullError: A new segment is needed and cannot be allocated. Nothing was written, and the records remain
                buffered.
            WalSyncError: The write failed.
        """
        if not self._buffered:
            return
        self._check_usable()
        builder = BlockBuilder()
        for group, records in self._buffered:
            builder.add(group, records)
        size_bytes = builder.size_bytes()
        prefix = b""
        if self._active.end + size_bytes > self._active.size_bytes:
            prefix = self._rotate(size_bytes)
        active = self._active
        block_offset = active.end + len(prefix)
        block = builder.finish(RECORDS_BLOCK, active.sequence, block_offset, active.durable_end)
        self._write_active(prefix + block if prefix else block)
        self.written_bytes += size_bytes
        for group, records in self._buffered:
            for record in records:
                if isinstance(record, OldestNeeded):
                    self._pending_deletion = (record.sequence, active.sequence, active.end)
                elif isinstance(record, DiscardGroup):
                    self._retention.pop(group, None)
                else:
                    self._retention_for(group).observe(record, active.sequence)
        self._buffered, self._admitted_bytes = [], 0

    def sync(self) -> None:
        """Block until everything written is durable.

        Raises:
            WalSyncError: The sync failed. The caller must stop the node and never retry.
        """
        self._check_usable()
        active = self._active
        end = active.end
        try:
            if end != active.durable_end:
                active.file.sync()
                self._on_synced(active, end)
        except OSError as error:
            raise self._record_failure(error) from error

    async def sync_async(self) -> None:
        """Like `sync`, but without blocking the event loop.

        It covers the blocks written before the call. More blocks may be written while it runs.
        """
        self._check_usable()
        active = self._active
        end = active.end
        try:
            if end != active.durable_end:
                await active.file.sync_async()
                self._on_synced(active, end)
        except OSError as error:
            raise self._record_failure(error) from error

    def commit(self) -> None:
        """Write and sync the buffered records, then allocate the spare segment if necessary."""
        self.write()
        self.sync()
        if self.needs_spare():
            self.try_allocate()

    # --- disk space ------------------------------------------------------------------------------------

    @property
    def is_full(self) -> bool:
        """Whether the spare segment could not be allocated or enlarged, in which case callers must reject new entries.

        `try_allocate` retries the allocation, and `write` retries the enlargement.
        """
        return self._allocation_error is not None or self._growth_error is not None

    @property
    def allocation_error(self) -> OSError | None:
        """The error that prevented allocating the spare (no disk space or no file descriptor), or `None`."""
        return self._allocation_error or self._growth_error

    @property
    def lacks_descriptors(self) -> bool:
        """Whether `is_full` is true because the spare could not be opened, which says nothing about disk space."""
        return self._allocation_error is not None and self._allocation_error.errno in _FD_LIMIT_ERRNOS

    def admit(self, size_bytes: int) -> bool:
        """Return whether the next block can take more entries, and count them if so.

        A backlog can exceed the spare before `is_full` is true. Its block would stay buffered, and hold up the records
        that free space.
        """
        block_bytes = size_bytes + (self._admitted_bytes if self._buffered else 0)
        if not self.can_hold(block_bytes) or (self.is_full and size_bytes > self.preallocated_bytes()):
            return False
        self._admitted_bytes = block_bytes
        return True

    def can_hold(self, block_bytes: int) -> bool:
        """Return whether a block fits, and leaves an eighth of its segment or a new spare for small records."""
        if block_bytes <= _entry_limit(self._active.size_bytes) - self._active.end:
            return True
        needed_bytes = self.segment_bytes if self._spare is None else 0
        if block_bytes > _entry_limit(self.segment_bytes):
            needed_bytes += max(block_bytes, self.segment_bytes)
        try:
            return not needed_bytes or needed_bytes <= self._disk.free_bytes()
        except OSError:
            return True  # The write reports a failed disk.

    def preallocated_bytes(self) -> int:
        """Return how many more bytes of entries the next block can take without allocating disk space.

        One eighth of the last segment is reserved for small records such as votes.
        """
        builder = BlockBuilder()
        for group, records in self._buffered:
            builder.add(group, records)
        limit_bytes = _entry_limit(self._active.size_bytes) - self._active.end
        if self._spare is not None:
            limit_bytes = max(limit_bytes, _entry_limit(self._spare.size_bytes))
        return max(0, limit_bytes - builder.size_bytes())

    def try_allocate(self) -> bool:
        """Allocate the spare segment if there is none. Call this periodically while `is_full` is true.

        Returns:
            `False` if there is no disk space or no file descriptor for the spare, or if it must wait for a sync.

        Raises:
            WalSyncError: The allocation failed for another reason.
        """
        self._check_usable()
        if self._spare is None:
            if not self._is_active_started():
                return False
            sequence = self._active.sequence + 1
            try:
                self._spare = self._create_segment(sequence)
            except OSError as error:
                self._on_allocation_error(error)
                return False
        self._allocation_error = None
        return True

    async def allocate_async(self) -> None:
        """Allocate the spare segment if it is needed, without blocking the event loop. Raises `WalSyncError`."""
        if not self.needs_spare():
            return
        self._check_usable()
        sequence = self._active.sequence + 1
        path = segment_path(self._directory, sequence)
        file = None
        try:
            file = self._disk.open(path, create=True)
            await file.allocate_async(self.segment_bytes)
            await file.sync_async()
            await self._disk.sync_directory_async(self._directory)
        except OSError as error:
            if file is not None:
                file.close()  # the blank file may stay, because the next attempt can reuse it
            if isinstance(error, DiskFullError):
                if self._was_attempted_inline(sequence):
                    return
                if file is not None:
                    self._disk.remove(path)
            self._on_allocation_error(error)
            return
        if self._was_attempted_inline(sequence):
            file.close()
        else:
            self._spare = _Segment(sequence, file, max(self.segment_bytes, file.size()))

    def _was_attempted_inline(self, sequence: int) -> bool:
        """Return whether a write that could not wait for `allocate_async` has tried to allocate the segment itself.

        If it found no space, it has deleted the file that `allocate_async` holds open.
        """
        return not self.needs_spare() or self._active.sequence >= sequence

    def _on_allocation_error(self, error: OSError) -> None:
        """Mark the WAL as full if it ran out of space or file descriptors. Raise `WalSyncError` for any other error."""
        if not isinstance(error, DiskFullError) and error.errno not in _FD_LIMIT_ERRNOS:
            raise self._record_failure(error) from error
        self._allocation_error = error

    def size_bytes(self) -> int:
        """Return the disk space used by all segments, including the spare."""
        if self._recovered is not None:
            return 0
        open_sizes = [segment.size_bytes for segment in (self._active, self._spare) if segment is not None]
        return sum(self._sealed_sizes.values()) + sum(open_sizes)

    def retained_bytes(self) -> int:
        """Like `size_bytes`, but without the segments that have been released and are about to be deleted."""
        released = [size_bytes for sequence, size_bytes in self._sealed_sizes.items() if sequence < self._oldest_needed]
        return self.size_bytes() - sum(released)

    def segments(self) -> list[SegmentInfo]:
        """Return all segment files, oldest first. The list is empty before `resume`."""
        if self._recovered is not None:
            return []
        segments = [
            SegmentInfo(sequence, segment_path(self._directory, sequence), size_bytes)
            for sequence, size_bytes in self._sealed_sizes.items()
        ]
        for segment in (self._active, self._spare):
            if segment is not None:
                path = segment_path(self._directory, segment.sequence)
                segments.append(SegmentInfo(segment.sequence, path, segment.size_bytes, segment is self._spare))
        return segments

    def has_group(self, group: int) -> bool:
        """Return whether records of the group have been written and not discarded."""
        return group in self._retention

    def pinning_group(self) -> int | None:
        """Return the group that retains the oldest segment, or `None` if none needs one before the active segment.

        Taking a snapshot of that group lets it release the segment.
        """
        pins = [
            (retention.oldest_needed() or self._active.sequence, group) for group, retention in self._retention.items()
        ]
        oldest, group = min(pins, default=(self._active.sequence, 0))
        return group if oldest < self._active.sequence else None

    def rewrite_entries(self, group: int) -> bool:
        """Buffer a copy of a group's entries that no snapshot can cover yet, so that their segments can be released.

        A group without a quorum may hold uncommitted entries for hours, while the other groups keep writing. The copy
        and the truncation of the originals are in one block, so recovery sees the same log with or without it.

        Returns:
            False if the entries cannot be copied now, or if copying would not free enough space yet.
        """
        retention = self._retention[group]
        size_bytes = retention.rewritable_bytes()
        if size_bytes is None or self.is_full or any(other == group for other, _ in self._buffered):
            return False
        # Count all groups, so that they cannot take turns at copying their entries forever.
        pinned_bytes = sum([other.rewritable_bytes() or 0 for other in self._retention.values()])
        if 2 * pinned_bytes > sum(self._sealed_sizes.values()):
            return False
        # A block that does not fit on the disk would stay buffered, and block all later writes.
        if size_bytes > self._disk.free_bytes():
            return False
        self.append(group, [TruncateFrom(retention.compacted.index + 1), *retention.unapplied_entries()])
        return True

    def release_segments(self) -> int:
        """Schedule the deletion of the segments that no group needs, and return their number.

        They are deleted after the next write and sync, once the record that allows them to be missing is durable.
        """
        oldest_needed = min(
            (retention.oldest_needed() or self._active.sequence for retention in self._retention.values()),
            default=self._active.sequence,
        )
        released_count = sum(self._oldest_needed <= sequence < oldest_needed for sequence in self._sealed_sizes)
        if released_count:
            self._oldest_needed = oldest_needed
            self._buffered.append((0, [OldestNeeded(oldest_needed)]))
        return released_count

    def close(self) -> None:
        """Write and sync the buffered records, append a closing block, and close the files.

        After an earlier failed sync, this only closes the files.

        Raises:
            DiskFullError: The buffered records did not fit. They are lost, but they had not been acknowledged.
            WalSyncError: A write or sync failed.
        """
        if self._recovered is not None:
            return
        try:
            if self._failure is None:
                try:
                    self.write()
                finally:
                    self._write_closing_block()
        finally:
            for segment in (self._active, self._spare):
                if segment is not None:
                    segment.file.close()

    # --- internals -------------------------------------------------------------------------------------

    def _check_usable(self) -> None:
        if self._failure is not None:
            raise WalSyncError(f"the WAL is unusable after an earlier failure: {self._failure}") from self._failure

    def _record_failure(self, error: OSError) -> WalSyncError:
        self._failure = error
        return WalSyncError(f"the WAL could not be written to disk: {error}")

    def _retention_for(self, group: int) -> GroupRetention:
        retention = self._retention.get(group)
        if retention is None:
            retention = self._retention[group] = GroupRetention()
        return retention

    def _write_active(self, data: bytes) -> None:
        active = self._active
        try:
            active.file.write_at(active.end, data)
            active.end += len(data)
            if active.zeroed_end < active.end < active.size_bytes and len(data) <= _MAX_BYTES_FOR_ZEROS:
                self._write_zeros_ahead(active)
        except OSError as error:
            # Even `DiskFullError` is fatal here: the space was reserved, and it is unknown how much was written.
            raise self._record_failure(error) from error

    def _write_zeros_ahead(self, active: _Segment) -> None:
        zeros = _ZEROS_AHEAD[: active.size_bytes - active.end]
        try:
            active.file.write_at(active.end, zeros)
            active.zeroed_end = active.end + len(zeros)
        except DiskFullError:
            # A copy-on-write file system does not really reserve space. The zeros are only an optimization.
            active.zeroed_end = active.size_bytes

    def _rotate(self, block_bytes: int) -> bytes:
        """Make the spare the active segment, and return the header and opening block that must be written first."""
        previous = self._active
        if previous.end != previous.durable_end:
            # The new segment's header will confirm that the whole previous segment is durable.
            self.sync()
        opening_block = BlockBuilder()
        for group, retention in self._retention.items():
            opening_block.add(group, retention.opening_records())
        opening_bytes = opening_block.size_bytes()
        needed_bytes = SEGMENT_HEADER_BYTES + opening_bytes + block_bytes
        if not self.try_allocate():
            raise DiskFullError(
                f"cannot allocate WAL segment {previous.sequence + 1}: {self._allocation_error}"
            ) from self._allocation_error
        spare = self._spare
        assert spare is not None
        # Leave room for further blocks if the disk has it. Otherwise, a large opening block makes every write rotate.
        wanted_bytes = max(needed_bytes, SEGMENT_HEADER_BYTES + opening_bytes + opening_bytes // 2)
        if 0 < wanted_bytes - spare.size_bytes <= self._disk.free_bytes():
            needed_bytes = wanted_bytes
        if spare.size_bytes < needed_bytes:
            try:
                spare.file.allocate(needed_bytes)
            except DiskFullError as error:
                self._growth_error = error
                raise
            try:
                spare.file.sync()
            except OSError as error:
                raise self._record_failure(error) from error
            spare.size_bytes = needed_bytes
        header = SegmentHeader(spare.sequence, spare.size_bytes, previous.end, self._oldest_needed)
        self._sealed_sizes[previous.sequence] = previous.size_bytes
        self._active = spare
        self._spare = self._growth_error = None
        previous.file.close()
        return encode_segment_header(header) + opening_block.finish(
            OPENING_BLOCK, spare.sequence, SEGMENT_HEADER_BYTES, 0
        )

    def needs_spare(self) -> bool:
        """Return whether the spare should be allocated now. While the WAL is full, only `try_allocate` retries."""
        return self._spare is None and self._allocation_error is None and self._is_active_started()

    def _is_active_started(self) -> bool:
        """Return whether the active segment's header is durable. Recovery infers that from the spare's existence."""
        return self._active.durable_end > 0

    def _on_synced(self, segment: _Segment, end: int) -> None:
        """Record that `segment` is durable up to `end`, and delete released segments if that is now safe.

        Raises `OSError`.
        """
        segment.durable_end = max(segment.durable_end, end)
        if segment is not self._active:
            return
        if self._pending_deletion is not None:
            oldest_needed, sequence, offset = self._pending_deletion
            if (self._active.sequence, self._active.durable_end) >= (sequence, offset):
                self._delete_before(oldest_needed)
                self._pending_deletion = None

    def _delete_before(self, oldest_needed: int) -> None:
        """Delete the segments before `oldest_needed`.

        The directory is not synced: if a file reappears after a crash, recovery knows that it is not needed.
        """
        for sequence in [sequence for sequence in self._sealed_sizes if sequence < oldest_needed]:
            self._disk.remove(segment_path(self._directory, sequence))
            del self._sealed_sizes[sequence]

    def _write_closing_block(self) -> None:
        """Sync the WAL, then append and sync a closing block if it fits.

        The closing block confirms that all earlier blocks are durable.
        """
        self.sync()
        active = self._active
        if active.end + BLOCK_HEADER_BYTES > active.size_bytes:
            return
        self._write_active(BlockBuilder().finish(CLOSING_BLOCK, active.sequence, active.end, active.durable_end))
        try:
            active.file.sync()
        except OSError as error:
            raise self._record_failure(error) from error

    def _create_segment(self, sequence: int) -> _Segment:
        """Durably create and preallocate a segment file. Raises the same errors as `_preallocate_segment`."""
        segment = self._preallocate_segment(sequence)
        try:
            segment.file.sync()
            self._disk.sync_directory(self._directory)
        except OSError:
            segment.file.close()
            raise
        return segment

    def _preallocate_segment(self, sequence: int) -> _Segment:
        """Create and preallocate a segment file without syncing it. An existing blank file is reused.

        Raises:
            DiskFullError: There is not enough space. No file is left behind.
            OSError: Another error occurred. A later attempt may find a blank file.
        """
        path = segment_path(self._directory, sequence)
        file = self._disk.open(path, create=True)
        try:
            file.allocate(self.segment_bytes)
        except OSError as error:
            file.close()
            if isinstance(error, DiskFullError):
                self._disk.remove(path)
            raise
        return _Segment(sequence, file, max(self.segment_bytes, file.size()))

    def _resume(self, contents: WalContents) -> None:
        """Make the files on disk durably match the recovered contents, and open them for writing. Raises `OSError`."""
        self._disk.make_directory(self._directory)
        for torn_tail in contents.torn_tails:
            self._erase_torn_tail(torn_tail)
        self._disk.sync_directory(self._directory)
        self._retention = contents.retention
        self._oldest_needed = contents.oldest_needed
        if contents.active_sequence is None:
            self._active = self._create_segment(1)
            opening_block = BlockBuilder().finish(OPENING_BLOCK, 1, SEGMENT_HEADER_BYTES, 0)
            header = SegmentHeader(1, self._active.size_bytes, 0, 1)
            self._active.file.write_at(0, encode_segment_header(header) + opening_block)
            self._active.end = SEGMENT_HEADER_BYTES + len(opening_block)
        else:
            sizes = dict(contents.segment_sizes)
            size_bytes = sizes.pop(contents.active_sequence)
            self._sealed_sizes = sizes
            file = self._disk.open(segment_path(self._directory, contents.active_sequence))
            self._active = _Segment(contents.active_sequence, file, size_bytes)
            self._active.end = contents.end
            # Rewrite the unconfirmed tail, because it may have been read from the page cache. After a failed sync,
            # Linux marks the pages as clean, so the next sync would succeed although a power loss would still lose
            # them.
            unconfirmed = file.read_at(contents.confirmed_end, contents.end - contents.confirmed_end)
            file.write_at(contents.confirmed_end, unconfirmed)
        # The sync is also needed because the previous process may have been killed before it synced.
        self._active.file.sync()
        self._active.durable_end = self._active.end
        # Delete only after the sync: the record that allows these segments to be missing may also have been only in the
        # page cache.
        for sequence in contents.obsolete_segments:
            self._disk.remove(segment_path(self._directory, sequence))
        self.try_allocate()

    def _erase_torn_tail(self, torn_tail: TornTail) -> None:
        """Overwrite a torn tail with zeros, so that no part of it is later mistaken for valid data."""
        file = self._disk.open(torn_tail.file)
        try:
            file.write_at(torn_tail.offset, bytes(torn_tail.discarded_bytes))
            file.sync()
        finally:
            file.close()
