"""Defines `Board`, the eventually consistent class under test, whose state shows exactly which writes it contains.

Each write to a board has a *mark*, a small number that no other write to that board has. A set or a register stores the
mark itself. A counter adds or subtracts 2 to the power of the mark, so its value can be decoded into marks too. Any
state is thus a set of marks, which is represented as a bit mask. A write that is applied twice shows as a wrong mark.

Two fields cannot show their writes, because a register hides concurrent ones and `tags` gets the same few values again
and again. Each has a `MultiValue` that changes in the same calls and holds the marks.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import reduce
from operator import or_
from typing import Any, Final

import msgspec

from quorate import crdt
from quorate.crdt.entries import Entry, Tally
from quorate.errors import ObjectError
from quorate.objects.model.eventual_object import EventualObject
from quorate.simulation.workloads.objects.worker_process import current_process

MARK_COUNT: Final = 56
"""The number of writes to one board, which keeps its counters within 64 bits."""
_DECREMENTS: Final = sum(1 << mark for mark in range(0, MARK_COUNT, 3))
"""The marks that a counter subtracts."""

PLACES: Final = (*3 * ["count", "note"], "items", "tags/a", "tags/b", "groups/a", "scores/a/x", "scores/a/y")
"""The parts of a board that a write can change. Maps are followed by their keys."""


@dataclass(frozen=True, slots=True)
class View:
    """The writes that a state of a board contains."""

    marks: int = 0
    note: int | None = None
    """The mark of the write that won the register."""
    contradiction: str = ""
    """Describes a field that disagrees with the `MultiValue` that holds its marks."""


@dataclass(frozen=True, slots=True)
class Receipt:
    """The result of a call: the state that the method found, and the marks that it left."""

    before: View
    after: int


class Refusal(ObjectError):
    """The method failed after changing the board, so its changes must be discarded."""


class Board(EventualObject, allow_delete=True):
    """A test object with a field of every type."""

    items: crdt.Set[int]
    count: crdt.Counter
    note: crdt.Register[int]
    note_marks: crdt.MultiValue[int]
    tags: crdt.Set[str]
    tag_marks: crdt.Map[str, crdt.MultiValue[int]]
    groups: crdt.Map[str, crdt.Set[int]]
    scores: crdt.Map[str, crdt.Map[str, crdt.Counter]]

    def change(self, id: int, place: str = "", mark: int | None = None, fail: bool = False) -> Receipt:
        """Write the mark to the place. Without a mark, clear the place. Without a place, only read."""
        before = self._view()
        if mark is not None:
            self._write(mark, *place.split("/"))
        elif place:
            self._clear(*place.split("/"))
        if fail:
            raise Refusal
        receipt = Receipt(before, self._view().marks if place else before.marks)
        current_process().report((id, receipt))  # The response may be lost, but the checker must know what was removed.
        return receipt

    def _write(self, mark: int, field: str, key: str = "", inner_key: str = "") -> None:
        if field in ("items", "groups"):
            (self.groups[key] if key else self.items).add(mark)
        elif field == "note":
            self.note.set(mark)
            self.note_marks.set(mark)
        elif field == "tags":
            self.tags.add(key)
            self.tag_marks[key].set(mark)
        else:
            counter = self.scores[key][inner_key] if key else self.count
            (counter.decrement if _DECREMENTS >> mark & 1 else counter.increment)(1 << mark)

    def _clear(self, field: str, key: str = "", inner_key: str = "") -> None:
        if field == "items":
            self.items.clear()
        elif field == "count":
            self.count.reset()
        elif field == "note":
            self.note.clear()
            self.note_marks.clear()
        elif field == "tags":
            self.tags.discard(key)
            self.tag_marks[key].clear()
        elif field == "groups":
            self.groups.discard(key)
        elif inner_key:
            self.scores[key][inner_key].reset()
        else:
            self.scores.discard(key)

    def _view(self) -> View:
        return _view_of({name: value.to_plain() for name, value in vars(self).items()})


class Label(EventualObject):
    """The object that the liveness phase writes. It has no marks, so it allows any number of writes."""

    text: crdt.Register[str]

    def write(self, text: str) -> None:
        self.text.set(text)


def decode_view(fields: bytes) -> View:
    """Return the view of a board, given the JSON response to a read of its fields."""
    return _view_of(msgspec.json.decode(fields))


def _view_of(fields: dict[str, Any]) -> View:
    note, note_marks, tags, tag_marks = fields["note"], fields["note_marks"], fields["tags"], fields["tag_marks"]
    collections = [fields["items"], note_marks, *tag_marks.values(), *fields["groups"].values()]
    counters = [fields["count"], *(value for inner in fields["scores"].values() for value in inner.values())]
    marks = union(1 << mark for collection in collections for mark in collection) | union(map(_counted, counters))
    contradiction = ""
    if note not in (note_marks or [None]):
        contradiction = f"the register holds {note}, but the writes that nothing has replaced are {sorted(note_marks)}"
    elif sorted(tags) != sorted(tag_marks):
        contradiction = f"the tags are {sorted(tags)}, but the additions that nothing has removed are {tag_marks}"
    return View(marks, note, contradiction)


def _counted(value: int) -> int:
    """Return the marks of the increments and decrements that sum to a counter's value."""
    return ((value + _DECREMENTS) ^ _DECREMENTS) % (1 << 64)


def marks_of(entries: Iterable[Entry]) -> int:
    """Return the marks in the entries that a node stores for a board, without using the data types."""
    marks = 0
    for entry in entries:
        if isinstance(entry, Tally):
            marks |= _counted(entry.added - entry.reset_added - entry.subtracted + entry.reset_subtracted)
        elif isinstance(entry.value, int):
            marks |= 1 << entry.value
    return marks


def union(masks: Iterable[int]) -> int:
    return reduce(or_, masks, 0)
