"""The in-memory suffix of the Multi-Paxos log, which can have gaps because slots are accepted out of order."""

from __future__ import annotations

from collections.abc import Iterable

from quorate.consensus.api.records import Entry


class SlotLog:
    """The in-memory suffix of the Multi-Paxos log, where each slot is empty or holds its last accepted value.

    The entry at `base_index` has been compacted. `base_term` is the term with which it was delivered.
    """

    __slots__ = ("_entries", "_void_indexes", "base_index", "base_term", "last_index")

    def __init__(self, base_index: int, base_term: int, entries: Iterable[Entry] = ()) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self.last_index = base_index
        """All slots after this index are empty."""
        self._entries: list[Entry | None] = []
        self._void_indexes: set[int] = set()
        for entry in entries:
            self.put(entry)

    def get(self, index: int) -> Entry | None:
        """Return the entry at `index`, or `None` if the slot is empty or has been compacted."""
        offset = index - self.base_index - 1
        return self._entries[offset] if 0 <= offset < len(self._entries) else None

    def put(self, entry: Entry) -> None:
        """Store an entry in its slot, replacing any previous value."""
        offset = entry.index - self.base_index - 1
        assert offset >= 0, f"slot {entry.index} has been compacted (base index {self.base_index})"
        if offset >= len(self._entries):
            self._entries.extend([None] * (offset - len(self._entries)))
            self._entries.append(entry)
            self.last_index = entry.index
        else:
            self._entries[offset] = entry

    def between(self, first: int, last: int) -> list[Entry]:
        """Return the entries from `first` to `last` inclusive in index order, skipping empty slots."""
        assert first > self.base_index, (first, self.base_index)
        start = first - self.base_index - 1
        return [entry for entry in self._entries[start : last - self.base_index] if entry is not None]

    def read(self, first: int, last: int, max_bytes: int) -> tuple[tuple[Entry, ...], int]:
        """Return consecutive entries from `first` to `last`, together with their payload size.

        Reading stops at an empty slot or at `max_bytes` of payload. The first entry is returned even if it exceeds
        `max_bytes`.
        """
        entries: list[Entry] = []
        size = 0
        for index in range(first, min(last, self.last_index) + 1):
            entry = self._entries[index - self.base_index - 1]
            if entry is None or (entries and size + len(entry.payload) > max_bytes):
                break
            entries.append(entry)
            size += len(entry.payload)
        return tuple(entries), size

    def mark_void(self, index: int) -> None:
        """Record that the entry at `index` was void and was delivered as an empty entry."""
        self._void_indexes.add(index)

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`: 0 if it was delivered as void, `None` if it is not in memory."""
        if index == self.base_index:
            return self.base_term
        entry = self.get(index)
        if entry is None:
            return None
        return 0 if index in self._void_indexes else entry.term

    def compact(self, index: int, keep_bytes: int) -> None:
        """Discard the entries up to and including `index`, except for the newest `keep_bytes` of payload among them."""
        offset = index - self.base_index - 1
        retained_bytes = 0
        while offset >= 0:
            entry = self._entries[offset]
            assert entry is not None, "delivered slots must not have gaps"
            retained_bytes += len(entry.payload)
            if retained_bytes > keep_bytes:
                break
            offset -= 1
        if offset >= 0:
            base_index = self.base_index + offset + 1
            term = self.term_at(base_index)
            assert term is not None
            self._rebase(base_index, term)

    def replace_through(self, index: int, term: int) -> None:
        """Replace the slots up to `index` with a snapshot.

        Later slots are retained, because an acceptor must not forget them.
        """
        assert index > self.base_index, (index, self.base_index)
        self._rebase(index, term)

    def _rebase(self, index: int, term: int) -> None:
        del self._entries[: index - self.base_index]
        self.base_index = index
        self.base_term = term
        self.last_index = max(self.last_index, index)
        if self._void_indexes:
            self._void_indexes = {void_index for void_index in self._void_indexes if void_index > index}
