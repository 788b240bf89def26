"""A reference model of the WAL's contents, and a generator of random records."""

from __future__ import annotations

from random import Random

from quorate.consensus.api.records import (
    CompactedThrough,
    Entry,
    Record,
    RecoveredState,
    SaveEntry,
    SaveState,
    TruncateFrom,
)


class WalModel:
    """Tracks the state that the WAL should recover for each group, by applying records in memory."""

    def __init__(self) -> None:
        self.groups: dict[int, RecoveredState] = {}

    def apply(self, group: int, records: list[Record]) -> None:
        for record in records:
            before = self.groups.get(group, RecoveredState())
            state, compacted = before.state, before.compacted
            entries = {entry.index: entry for entry in before.entries}
            if isinstance(record, SaveState):
                state = record.data
            elif isinstance(record, SaveEntry):
                entries[record.entry.index] = record.entry
            elif isinstance(record, TruncateFrom):
                entries = {index: entry for index, entry in entries.items() if index < record.index}
            else:
                compacted = record
            retained = tuple(entry for index, entry in sorted(entries.items()) if index > compacted.index)
            self.groups[group] = RecoveredState(state, compacted, retained)
        if self.groups[group] == RecoveredState():
            del self.groups[group]

    def copy(self) -> WalModel:
        copy = WalModel()
        copy.groups = dict(self.groups)
        return copy


def random_records(random: Random, group: RecoveredState) -> list[Record]:
    """Return a few random records that a protocol could write.

    They include reordering, gaps, overwrites and truncations.
    """
    records: list[Record] = []
    base = max([group.compacted.index, *(entry.index for entry in group.entries)])
    for _ in range(random.randrange(1, 4)):
        kind = random.randrange(10)
        if kind == 0:
            records.append(SaveState(random.randbytes(random.randrange(20))))
        elif kind == 1 and base > group.compacted.index:
            records.append(TruncateFrom(random.randrange(group.compacted.index + 1, base + 1)))
        elif kind == 2 and group.entries:
            last_compacted = random.choice(group.entries)
            configuration = random.randbytes(random.choice([0, 30]))
            records.append(CompactedThrough(last_compacted.index, last_compacted.term, configuration))
            return records
        else:
            index = max(group.compacted.index, base - 2) + random.randrange(1, 5)
            payload = random.randbytes(random.randrange(200))
            records.append(SaveEntry(Entry(index, random.randrange(1, 1 << 40), payload)))
    return records


def entry(index: int, payload: bytes = b"", term: int = 1) -> SaveEntry:
    return SaveEntry(Entry(index, term, payload))
