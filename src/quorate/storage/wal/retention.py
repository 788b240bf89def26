"""Tracks each group's hard state, which new WAL segments repeat, and the oldest segment that the group still needs."""

from __future__ import annotations

from itertools import takewhile

from quorate.consensus.api.records import CompactedThrough, Record, SaveEntry, SaveState, TruncateFrom
from quorate.storage.wal.format import AppliedThrough, SaveMetadata, WalRecord


class GroupRetention:
    """Tracks one consensus group's latest hard state and the WAL segments that hold entries it still needs.

    `_max_index_by_segment` maps each segment to the highest index that the group wrote to it. A segment is dropped from
    the map once that index has been compacted. An entry that was later overwritten retains its segment until its index
    is compacted. Deleting late is safe, and avoids tracking individual entries.
    """

    __slots__ = (
        "_max_index_by_segment",
        "_unapplied",
        "_unapplied_bytes",
        "applied_index",
        "compacted",
        "metadata",
        "state",
    )

    def __init__(self) -> None:
        self.state: bytes | None = None
        self.metadata: bytes | None = None
        self.compacted = CompactedThrough(0, 0)
        self.applied_index = 0
        self._max_index_by_segment: dict[int, int] = {}
        self._unapplied: dict[int, SaveEntry] = {}
        """The entries that are neither applied nor compacted, by index. The replica holds the same objects."""
        self._unapplied_bytes = 0

    def observe(self, record: Record | SaveMetadata | AppliedThrough, sequence: int) -> None:
        """Account for a record that was written to segment `sequence`."""
        if isinstance(record, SaveEntry):
            index = record.entry.index
            if index > self.applied_index and index > self.compacted.index:
                if index in self._unapplied:
                    self._unapplied_bytes -= len(self._unapplied[index].entry.payload)
                self._unapplied[index] = record
                self._unapplied_bytes += len(record.entry.payload)
            if index > self.compacted.index and index > self._max_index_by_segment.get(sequence, 0):
                self._max_index_by_segment[sequence] = index
        elif isinstance(record, AppliedThrough):
            # The index starts again from the snapshot while a restarted node replays its log.
            self.applied_index = max(self.applied_index, record.index)
            self._forget_through(record.index)
        elif isinstance(record, SaveState):
            self.state = record.data
        elif isinstance(record, SaveMetadata):
            self.metadata = record.data
        elif isinstance(record, TruncateFrom):
            self._unapplied = {index: saved for index, saved in self._unapplied.items() if index < record.index}
            self._unapplied_bytes = sum([len(saved.entry.payload) for saved in self._unapplied.values()])
            self._keep_uncompacted(
                {segment: min(max_index, record.index - 1) for segment, max_index in self._max_index_by_segment.items()}
            )
        elif record.index >= self.compacted.index:
            self.compacted = record
            self._forget_through(record.index)
            self._keep_uncompacted(self._max_index_by_segment)

    def oldest_needed(self) -> int | None:
        """Return the oldest segment that holds an uncompacted entry, or `None` if there is none."""
        return min(self._max_index_by_segment, default=None)

    def opening_records(self) -> list[WalRecord]:
        """Return the records that a new segment must repeat so that older segments can be deleted."""
        records: list[WalRecord] = []
        if self.metadata is not None:
            records.append(SaveMetadata(self.metadata))
        if self.state is not None:
            records.append(SaveState(self.state))
        if self.compacted != CompactedThrough(0, 0):
            records.append(self.compacted)
        if self.applied_index:
            records.append(AppliedThrough(self.applied_index))
        return records

    def rewritable_bytes(self) -> int | None:
        """Return the payload size of the entries that are still needed, or `None` if a snapshot could compact some."""
        return None if self.applied_index > self.compacted.index else self._unapplied_bytes

    def unapplied_entries(self) -> list[SaveEntry]:
        """Return the entries that are neither applied nor compacted, in order."""
        return [self._unapplied[index] for index in sorted(self._unapplied) if index > self.compacted.index]

    def _forget_through(self, last_index: int) -> None:
        # Entries are nearly always in order. One that Paxos wrote late is only forgotten late.
        forgotten = [*takewhile(lambda index: index <= last_index, self._unapplied)]
        for index in forgotten:
            self._unapplied_bytes -= len(self._unapplied.pop(index).entry.payload)

    def _keep_uncompacted(self, max_index_by_segment: dict[int, int]) -> None:
        self._max_index_by_segment = {
            segment: index for segment, index in max_index_by_segment.items() if index > self.compacted.index
        }
