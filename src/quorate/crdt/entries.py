"""The one representation of all data types in this package: a mapping from dots to entries.

An update removes entries that it has observed, adds entries under new dots, or both. A removed entry leaves no
tombstone. Its dot stays in the causal context, so `join` can tell "removed" (in the context, but not among the entries)
from "not received yet" (in neither). A state and a delta have the same form, and the same function merges both.

`join` does not interpret paths or values, so a server can merge objects without the code that defines their classes.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import msgspec

from quorate.crdt.context import CausalContext, Dot

Path: TypeAlias = tuple[Any, ...]
"""The field name, followed by one key for each enclosing `Map`."""


class Element(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """One addition of a value to a `Set`."""

    path: Path
    value: Any


class Assignment(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """One write to a `Register`. Among concurrent writes, the highest timestamp wins, and then the highest dot."""

    path: Path
    value: Any
    timestamp: int
    """The time on the writer's hybrid logical clock."""


class Sibling(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=3):
    """One write to a `MultiValue`."""

    path: Path
    value: Any


class Tally(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=4):
    """One replica's contribution to a `Counter`. It keeps its dot when it changes, and its four totals only grow.

    Only the replica that the dot names increases `added` and `subtracted`. A reset by any replica records the totals
    that it observed instead of removing the entry, so that concurrent increments survive. Only the owner knows that no
    such increment exists, so no other replica may remove the entry while the owner can still write.
    """

    path: Path
    added: int = 0
    subtracted: int = 0
    reset_added: int = 0
    reset_subtracted: int = 0

    def is_reset(self) -> bool:
        """Return whether a reset has observed every change, so that the entry contributes nothing."""
        return self.added == self.reset_added and self.subtracted == self.reset_subtracted

    def reset(self) -> Tally:
        """Return the entry after a reset that has observed it."""
        return Tally(self.path, self.added, self.subtracted, self.added, self.subtracted)

    def merge(self, other: Tally) -> Tally:
        """Return the larger of each total."""
        return Tally(
            self.path,
            max(self.added, other.added),
            max(self.subtracted, other.subtracted),
            max(self.reset_added, other.reset_added),
            max(self.reset_subtracted, other.reset_subtracted),
        )


Entry: TypeAlias = Element | Assignment | Sibling | Tally
Entries: TypeAlias = dict[Dot, Entry]

_MAX_SCANNED_ENTRIES: Final = 4


def join(ours: Entries, our_context: CausalContext, theirs: Entries, their_context: CausalContext) -> Entries:
    """Return the entries of the merge of two states or deltas. Its context is the union of both contexts.

    An entry survives if both sides have it, or if the side that lacks it has never seen its dot.
    """
    if len(ours) > _MAX_SCANNED_ENTRIES and their_context.dot_count() < len(ours):
        joined = ours.copy()  # A small delta need not look at every entry of a large state.
        for dot in their_context.dots():
            if dot not in theirs:
                joined.pop(dot, None)
    else:
        joined = {dot: entry for dot, entry in ours.items() if dot in theirs or dot not in their_context}
    for dot, entry in theirs.items():
        existing = joined.get(dot)
        if existing is None:
            if dot not in our_context:
                joined[dot] = entry
        elif isinstance(existing, Tally) and isinstance(entry, Tally) and existing.path == entry.path:
            joined[dot] = existing.merge(entry)
        elif existing != entry:
            # A replica that was started from an old copy of its state has used the dot twice. One write is lost, but
            # all replicas must choose the same one, or anti-entropy would try to repair the object forever.
            joined[dot] = entry if msgspec.msgpack.encode(entry) > msgspec.msgpack.encode(existing) else existing
    return joined
