"""In-memory model of a group's WAL, which turns records into a `RecoveredState` as `quorate.storage.wal.log` does."""

from __future__ import annotations

from quorate.consensus.api.records import Entry, Record, RecoveredState, SaveEntry, SaveState, TruncateFrom


class LogModel:
    """The invariant checker's in-memory model of the hard state and log in one node's WAL for one group.

    The cost of a record is proportional to the number of entries that it adds or removes, not to the length of the log.
    """

    __slots__ = ("compacted", "end_index", "entries", "state")

    def __init__(self, recovered: RecoveredState) -> None:
        self.state = recovered.state
        self.compacted = recovered.compacted
        self.entries: dict[int, Entry] = {entry.index: entry for entry in recovered.entries}
        self.end_index = recovered.entries[-1].index if recovered.entries else recovered.compacted.index
        """An upper bound on the indexes in the log. In a log with holes it may be greater than the last entry's
        index.
        """

    def write(self, record: Record) -> None:
        """Apply one WAL record."""
        if isinstance(record, SaveEntry):
            index = record.entry.index
            if index > self.compacted.index:
                self.entries[index] = record.entry
                self.end_index = max(self.end_index, index)
        elif isinstance(record, SaveState):
            self.state = record.data
        elif isinstance(record, TruncateFrom):
            for index in range(record.index, self.end_index + 1):
                self.entries.pop(index, None)
            self.end_index = max(self.compacted.index, min(self.end_index, record.index - 1))
        elif record.index >= self.compacted.index:
            for index in range(self.compacted.index + 1, min(record.index, self.end_index) + 1):
                self.entries.pop(index, None)
            self.compacted = record
            self.end_index = max(self.end_index, record.index)

    def recover(self) -> RecoveredState:
        """Return the state that a node would recover from the records applied so far."""
        entries = tuple(self.entries[index] for index in sorted(self.entries))
        return RecoveredState(self.state, self.compacted, entries)

    def term_at(self, index: int) -> int | None:
        """Return the term at `index`, or None if there is no such entry and the snapshot does not end there."""
        if index == self.compacted.index:
            return self.compacted.term
        entry = self.entries.get(index)
        return None if entry is None else entry.term

    def contains(self, entry: Entry) -> bool:
        """Return whether the log contains `entry` or a snapshot covers its index."""
        return entry.index <= self.compacted.index or self.entries.get(entry.index) == entry

    def equals(self, other: LogModel) -> bool:
        return self.state == other.state and self.compacted == other.compacted and self.entries == other.entries
