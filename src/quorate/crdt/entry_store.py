"""The entries of one object on one replica, indexed by path, with a journal of the local changes.

The data types keep no state of their own. They read and change an `EntryStore`, whose owner turns the journal into a
delta, or rolls it back.

A tally that has been reset is not in the index, so it neither counts nor keeps a key of a `Map` alive. If it belongs to
this replica, the next write to the object removes it. A read never changes the entries.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from quorate.crdt.clocks import HybridClock
from quorate.crdt.context import Dot
from quorate.crdt.entries import Entries, Entry, Path, Tally


class EntryStore:
    """Holds an object's entries, assigns dots to new ones, and records what has changed."""

    def __init__(self, replica: str, last_number: int, entries: Entries, now_ms: Callable[[], int]) -> None:
        """Take ownership of `entries`. The dots of new entries are numbered from `last_number + 1`."""
        self.replica = replica
        self.last_number = last_number
        self.clock = HybridClock(now_ms)
        self.journal: dict[Dot, Entry | None] = {}
        """For each dot that has changed since `take_journal`, its entry at that time, or None if it is new."""
        self._refusal: Callable[[], Exception] | None = None
        self.replace(entries)

    def replace(self, entries: Entries) -> None:
        """Take ownership of other entries, and index them."""
        self.entries = entries
        self.by_path: dict[Path, Entries] = {}
        """The entries at each path that has any."""
        self.keys: dict[Path, dict[Any, None]] = {}
        """For each proper prefix of such a path, the components that follow it."""
        self.set_indexes: dict[Path, dict[Any, Sequence[Dot]]] = {}
        """The dots of each element, for the sets that have been used. `Set` maintains it, because it knows the type."""
        self._own_reset_tallies: dict[Dot, None] = {}
        self._index_all(entries)

    def patch(self, changes: Mapping[Dot, Entry | None]) -> None:
        """Set entries, or remove those that are None, without recording that in the journal."""
        self.set_indexes = {}
        for dot in changes:
            self._own_reset_tallies.pop(dot, None)
            old = self.entries.pop(dot, None)
            if old is not None and dot in self.by_path.get(old.path, ()):
                self._unindex(dot, old.path)
        new = {dot: entry for dot, entry in changes.items() if entry is not None}
        self.entries |= new
        self._index_all(new)

    def _index_all(self, entries: Entries) -> None:
        by_path = self.by_path
        for dot, entry in entries.items():
            if type(entry) is Tally and entry.is_reset():
                if dot[0] == self.replica:
                    self._own_reset_tallies[dot] = None
            elif (siblings := by_path.get(entry.path)) is not None:
                siblings[dot] = entry  # a worker runs this loop for every batch, so the common case avoids a call
            else:
                self._index(dot, entry)

    def add(self, entry: Entry) -> Dot:
        """Add an entry under a new dot, and return the dot."""
        self.last_number += 1
        dot = (self.replica, self.last_number)
        self._record(dot)
        self.entries[dot] = entry
        self._index(dot, entry)
        return dot

    def update(self, dot: Dot, tally: Tally) -> None:
        """Replace this replica's tally with one that has larger totals."""
        self._record(dot)
        self.entries[dot] = self.by_path[tally.path][dot] = tally

    def remove(self, dot: Dot) -> None:
        """Remove an entry. Another replica's tally is reset instead, because its owner may be increasing it."""
        self._record(dot)
        entry = self.entries[dot]
        self._unindex(dot, entry.path)
        if type(entry) is Tally and dot[0] != self.replica:
            self.entries[dot] = entry.reset()
        else:
            del self.entries[dot]
            if self.journal[dot] is None:
                del self.journal[dot]

    def clear(self, path: Path) -> None:
        """Remove all entries at and below a path."""
        for key in [*self.keys.get(path, ())]:
            self.clear((*path, key))
        for dot in [*self.by_path.get(path, ())]:
            self.remove(dot)

    def take_journal(self) -> dict[Dot, Entry | None]:
        """Return the journal, and start a new one."""
        journal, self.journal = self.journal, {}
        return journal

    def roll_back(self) -> None:
        """Undo the changes in the journal."""
        if self.journal:
            for dot, entry in self.take_journal().items():
                if entry is None:
                    self.entries.pop(dot, None)  # it is absent if `add` was interrupted
                else:
                    self.entries[dot] = entry
            self.replace(self.entries)

    def freeze(self, refusal: Callable[[], Exception]) -> None:
        """Make every later change raise the exception that `refusal` returns."""
        self._refusal = refusal

    def freeze_and_copy(self) -> EntryStore:
        """Make this store read-only, and return a writable copy, which the existing views cannot reach."""
        self.freeze(
            lambda: RuntimeError("this CRDT belongs to a method call that has ended, so a change would be lost")
        )
        entries, journal = {**self.entries}, {**self.journal}  # no calls, so that no other thread runs in between
        store = EntryStore(self.replica, self.last_number, entries, self.clock.now_ms)
        store.journal = journal
        return store

    def _record(self, dot: Dot) -> None:
        """Add a dot to the journal, before its entry changes."""
        if self._refusal is not None:
            raise self._refusal()
        while self._own_reset_tallies:
            reset_dot, _ = self._own_reset_tallies.popitem()
            self.journal[reset_dot] = self.entries.pop(reset_dot)
        if dot not in self.journal:
            self.journal[dot] = self.entries.get(dot)

    def _index(self, dot: Dot, entry: Entry) -> None:
        path = entry.path
        entries = self.by_path.get(path)
        if entries is not None:
            entries[dot] = entry
            return
        self.by_path[path] = {dot: entry}
        for length in range(1, len(path)):
            self.keys.setdefault(path[:length], {})[path[length]] = None

    def _unindex(self, dot: Dot, path: Path) -> None:
        entries = self.by_path[path]
        del entries[dot]
        if entries:
            return
        del self.by_path[path]
        self.set_indexes.pop(path, None)
        while len(path) > 1 and path not in self.keys and path not in self.by_path:
            path, key = path[:-1], path[-1]
            del self.keys[path][key]
            if not self.keys[path]:
                del self.keys[path]
