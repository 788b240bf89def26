"""Records the requests for eventually consistent objects, and checks what each one saw and what is left at the end.

There is no order to search for, because every call reports the marks that it found and left (see `fixtures`). The
checks compare sets of marks:

- A state contains only marks whose writes may have been executed.
- If a request must see an earlier one, it finds that request's marks, unless something has removed them, and none of
  the marks that it removed. Sessions, overlapping quorums and running on the same replica all require this.
- The final state must see every acknowledged request in the same way, unless its copies may all have been destroyed.

A call removes only what it observed, so these rules also say that concurrent additions, writes and increments survive.
"""

from __future__ import annotations

import enum
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from operator import itemgetter
from typing import Final, TypeAlias

from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.eventual.requests import Replicas
from quorate.simulation.workloads.eventual.fixtures import MARK_COUNT, Receipt, union

Finding: TypeAlias = tuple[str, str]
"""The name of a check, and a description of its violation."""

ALL_PLACES: Final = "*"
"""The place that a deletion clears."""
PLACEMENT_DELAY_S: Final = 0.11
"""The observer samples each node's view of the replicas at least this often."""


@dataclass(slots=True, eq=False)
class DataDirectory:
    """One incarnation of a node. It outlives restarts, and ends when the node is wiped, quarantined or removed."""

    node: int
    last_seen_s: float = 0.0
    is_lost: bool = False
    """Whether no member has this directory at the end of the run."""
    replica_ids: set[str] = field(default_factory=set)
    handoffs: list[tuple[float, range]] = field(default_factory=list)
    """The times at which it dropped slots."""

    def has_handed_off(self, slot: int, after_s: float, before_s: float = float("inf")) -> bool:
        return any(after_s <= at_s <= before_s and slot in slots for at_s, slots in self.handoffs)


@dataclass(frozen=True, slots=True)
class Execution:
    """One run of a method or a deletion on a replica. Its changes may have been discarded afterwards."""

    at_s: float
    directory: DataDirectory
    replica_count: int
    """The number of replicas that vote."""
    receipt: Receipt


@dataclass(frozen=True, slots=True)
class ReplicaSet:
    """The replicas of some slots, as one node sees them."""

    slots: range
    nodes: tuple[int, ...]
    voters: tuple[int, ...]


class Outcome(enum.Enum):
    """What the client knows about a request."""

    UNKNOWN = enum.auto()
    NOT_EXECUTED = enum.auto()
    DONE = enum.auto()


@dataclass(slots=True, eq=False)
class RequestRecord:
    """A call, a read or a deletion of a board, or a listing of boards, which has no key."""

    id: int
    key: str
    session: int
    replicas: Replicas
    has_token: bool
    started_s: float
    place: str = ""
    mark: int | None = None
    ended_s: float = float("inf")
    outcome: Outcome = Outcome.UNKNOWN
    receipt: Receipt | None = None
    executions: list[Execution] = field(default_factory=list)
    """Empty for a read of the fields and for a listing, which do not report where they ran."""

    @property
    def written(self) -> int:
        return 0 if self.mark is None else 1 << self.mark

    def __str__(self) -> str:
        action = f"clear {self.place}" if self.mark is None else f"write mark {self.mark} to {self.place}"
        node = f" on node {self.executions[-1].directory.node}" if self.executions else ""
        return (
            f"request {self.id} ({action if self.place else 'read'} of {self.key or 'the keys'} at level "
            f"{self.replicas.value}{node}, from {self.started_s:.6f} to {self.ended_s:.6f} s)"
        )


@dataclass(slots=True)
class BoardHistory:
    """The requests for one board, in the order in which they started."""

    requests: list[RequestRecord] = field(default_factory=list)
    places: list[str] = field(default_factory=list)
    """The place to which each mark was written."""

    def marks_at(self, place: str) -> int:
        """Return the marks that were written to a place, or to the keys below it."""
        return union(1 << mark for mark, at in enumerate(self.places) if place == ALL_PLACES or at.startswith(place))

    def removable(self, before_s: float) -> int:
        """Return the marks that some request may have removed before this time."""
        return union(
            _removed(execution.receipt)
            for request in self.requests
            if request.place and request.outcome is not Outcome.NOT_EXECUTED
            for execution in request.executions[0 if request.receipt is None else -1 :]
            if execution.at_s <= before_s
        )

    def writable(self, before_s: float) -> int:
        """Return the marks that some request may have written before this time."""
        return union(
            request.written
            for request in self.requests
            if request.started_s <= before_s and request.outcome is not Outcome.NOT_EXECUTED
        )


class EventualHistory:
    """The requests of all clients, and the events that excuse a loss or a stale read. All times are true time."""

    def __init__(self, coverage: Counter[str]) -> None:
        self.requests: Final[list[RequestRecord]] = []
        """Indexed by ID."""
        self.boards: Final[dict[str, BoardHistory]] = {}
        self.directories: Final[dict[str, DataDirectory]] = {}
        """By incarnation."""
        self.disturbances_s: Final[list[float]] = []
        """The times at which a replica set changed, nodes disagreed about one, or a replica started empty."""
        self.placements: Final[list[tuple[float, list[ReplicaSet]]]] = []
        """Each view of the replicas that differed from the previous one on any node, with the time when it was seen."""
        self.listings: Final[list[tuple[RequestRecord, list[str]]]] = []
        self.lost_sessions: Final[list[tuple[RequestRecord, set[str]]]] = []
        """The requests that failed with `session_lost`, and the replica IDs in their tokens."""
        self.session_count = 0
        self._coverage: Final = coverage

    def current_key(self, prefix: str) -> str:
        """Return the first key with this prefix whose board has a mark left."""
        number = 0
        while len(self.boards.setdefault(f"{prefix}{number}", BoardHistory()).places) == MARK_COUNT:
            number += 1
        return f"{prefix}{number}"

    def violations(self, final_marks: Mapping[str, int]) -> Iterator[Finding]:
        """Yield the violations, given the marks that the replicas of each board hold after they have converged."""
        self.disturbances_s.sort()
        for key, board in self.boards.items():
            yield from self._check_views(board)
            yield from _check_register_order(key, board)
            yield from self._check_final_marks(key, board, final_marks.get(key, 0))
        for listing, keys in self.listings:
            yield from self._check_listing(listing, keys)
        for request, replica_ids in self.lost_sessions:
            if not self.may_have_lost(replica_ids, request.key):
                yield "session lost", f"{request} reported a lost session, but the writes of {replica_ids} were intact"

    # --- what each request saw ---------------------------------------------------------------

    def _check_views(self, board: BoardHistory) -> Iterator[Finding]:
        notes = board.marks_at("note")
        done: list[tuple[RequestRecord, Receipt]] = []
        known_removed: dict[int, int] = {}
        """For each request, the marks that its session saw before, and that it found removed."""
        for request in board.requests:
            if (receipt := request.receipt) is None:
                continue
            yield from _check_receipt(board, request, receipt)
            found, removable = receipt.before.marks, None
            self._coverage["concurrent register writes"] += (found & notes).bit_count() > 1
            for earlier, its_receipt in done:
                if not (guarantee := self._guarantee(earlier, request)):
                    continue
                expected, forbidden = earlier.written, _removed(its_receipt)
                if guarantee == "session":
                    expected, forbidden = its_receipt.after, forbidden | known_removed.get(earlier.id, 0)
                    known_removed[request.id] = known_removed.get(request.id, 0) | expected & ~found
                if expected & ~found:
                    removable = board.removable(request.ended_s) if removable is None else removable
                    if missing := expected & ~found & ~removable:
                        yield guarantee, f"{request} missed the marks {_format(missing)} of {earlier}"
                if found & forbidden:
                    yield guarantee, f"{request} found the marks {_format(found & forbidden)}, gone since {earlier}"
            done.append((request, receipt))

    def _guarantee(self, earlier: RequestRecord, later: RequestRecord) -> str:
        """Return the name of the guarantee by which a request must see an earlier one, or "" if there is none."""
        if earlier.ended_s >= later.started_s:
            return ""
        if later.has_token and later.session == earlier.session:
            return "session"
        if not earlier.place or not earlier.executions:
            return ""
        first, last = earlier.executions[-1], later.executions[-1] if later.executions else None
        is_same_replica = last is not None and last.directory is first.directory
        if is_same_replica and not first.directory.has_handed_off(key_slot(earlier.key), first.at_s, later.ended_s):
            return "local durability"
        count = first.replica_count
        if Replicas.ONE not in (earlier.replicas, later.replicas) or later.replicas is Replicas.ALL:
            is_stable = self._is_stable(earlier, later)
            if is_stable or self._survives_changes(earlier, later):
                self._coverage["overlapping quorums"] += 1
                self._coverage["quorums across changes"] += not is_stable
                return "quorum"
        elif earlier.replicas is Replicas.ALL and count > 1 and self._is_stable(earlier, later):
            return "quorum"  # A replica that was added since may not have the write yet.
        return ""

    def replica_sets(self, key: str, start_s: float, end_s: float) -> list[ReplicaSet]:
        """Return the replica sets that any node may have assumed for a board between two times."""
        placements, slot = self.placements, key_slot(key)
        first = max(bisect_left(placements, start_s - PLACEMENT_DELAY_S, key=itemgetter(0)) - 1, 0)
        stop = bisect_left(placements, end_s + PLACEMENT_DELAY_S, key=itemgetter(0))
        return [each for _, placement in placements[first:stop] for each in placement if slot in each.slots]

    def min_copies(self, request: RequestRecord, end_s: float) -> int:
        """Return the fewest replicas that may have held a write at any time from its acknowledgment to `end_s`."""
        counts = [len(each.voters) for each in self.replica_sets(request.key, request.started_s, end_s)]
        return request.replicas.count(min(filter(None, counts), default=1))

    def _survives_changes(self, earlier: RequestRecord, later: RequestRecord) -> bool:
        """Return whether a `quorum` or `all` request must see a write, although the replicas have changed since."""
        first = earlier.executions[-1]
        if earlier.replicas is not Replicas.ONE:
            lost_count = sum(each.is_lost and each.last_seen_s >= first.at_s for each in self.directories.values())
            sets = self.replica_sets(earlier.key, earlier.started_s, later.ended_s)
            return lost_count < min(len(each.voters) for each in sets if each.voters) // 2 + 1
        if self._may_be_lost(first.directory, earlier.key, earlier.started_s, 1):
            return False
        # A former replica's write is certainly visible only once it has been handed off.
        return first.directory.has_handed_off(key_slot(earlier.key), first.at_s, later.started_s) or all(
            first.directory.node in each.nodes for each in self.replica_sets(earlier.key, first.at_s, later.ended_s)
        )

    def _is_stable(self, earlier: RequestRecord, later: RequestRecord) -> bool:
        times_s = self.disturbances_s
        return bisect_left(times_s, earlier.started_s) == bisect_left(times_s, later.ended_s)

    def _check_listing(self, listing: RequestRecord, keys: list[str]) -> Iterator[Finding]:
        if keys != sorted({*keys} & self.boards.keys()):
            yield "listing", f"{listing} has keys that are unknown, repeated or out of order: {keys}"
        for key in sorted(self.boards.keys() - {*keys}):
            board = self.boards[key]
            kept = ~board.removable(listing.ended_s)
            for write in board.requests:
                if write.written & kept and write.receipt is not None and self._guarantee(write, listing):
                    yield "listing", f"{listing} lacks the board of {write}"

    # --- the final state ---------------------------------------------------------------------

    def _check_final_marks(self, key: str, board: BoardHistory, marks: int) -> Iterator[Finding]:
        if unexpected := marks & ~board.writable(float("inf")):
            yield "rejected requests", f"{key} ends with the marks {_format(unexpected)}, which no request has written"
        removable = board.removable(float("inf"))
        for request in board.requests:
            if request.receipt is None or not request.place:
                continue
            missing, returned = request.written & ~marks & ~removable, _removed(request.receipt) & marks
            if not missing and not returned:
                continue
            execution = request.executions[-1]
            copies = request.replicas.count(execution.replica_count)
            if self._may_be_lost(execution.directory, key, request.started_s, copies):
                self._coverage["writes lost with their replicas"] += 1
            elif missing:
                yield "durability", f"{key} ends without the acknowledged {request}"
            else:
                yield "deleted data", f"{key} ends with the marks {_format(returned)}, although {request} removed them"

    def may_have_lost(self, replica_ids: set[str], key: str) -> bool:
        """Return whether a write under one of these IDs to the slot of `key` may have been destroyed."""
        writers = [directory for directory in self.directories.values() if directory.replica_ids & replica_ids]
        return any(self._may_be_lost(directory, key, 0.0, 1) for directory in writers)

    def _may_be_lost(self, writer: DataDirectory, key: str, since_s: float, copies: int) -> bool:
        """Return whether enough directories were lost to destroy a write that `copies` replicas have acknowledged.

        A handoff leaves the write on all owners, of which there are at least two.
        """
        lost_count = sum(each.is_lost and each.last_seen_s >= since_s for each in self.directories.values())
        has_handed_off = writer.has_handed_off(key_slot(key), since_s)
        return (writer.is_lost and lost_count >= copies) or (has_handed_off and lost_count >= 2)


def _check_receipt(board: BoardHistory, request: RequestRecord, receipt: Receipt) -> Iterator[Finding]:
    """Check one call on its own: the state that it found, and that it changed exactly the place that it named."""
    found = receipt.before.marks
    if receipt.before.contradiction:
        yield "merge", f"{request} found that {receipt.before.contradiction}"
    if unexpected := found & (~board.writable(request.ended_s) | request.written):
        yield "rejected requests", f"{request} found the marks {_format(unexpected)}, which no request had written"
    is_replacing = request.place and (request.mark is None or request.place.startswith(("note", "tags")))
    expected = found & ~(board.marks_at(request.place) if is_replacing else 0) | request.written
    if receipt.after != expected:
        yield "data types", f"{request} left the marks {_format(receipt.after)} instead of {_format(expected)}"


def _check_register_order(key: str, board: BoardHistory) -> Iterator[Finding]:
    """Check that one order of the register's writes explains all winners, and puts each write after those it saw."""
    notes, order = board.marks_at("note"), TopologicalSorter[int]()
    for request in board.requests:
        if request.receipt is not None and (winner := request.receipt.before.note) is not None:
            order.add(winner, *_marks(request.receipt.before.marks & notes & ~(1 << winner)))
            if request.mark is not None and request.place == "note":
                order.add(request.mark, winner)
    try:
        order.prepare()
    except CycleError as error:
        yield "register order", f"in the register of {key}, each of the marks {error.args[1]} beat the one before it"


def _removed(receipt: Receipt) -> int:
    return receipt.before.marks & ~receipt.after


def _marks(mask: int) -> list[int]:
    return [mark for mark in range(mask.bit_length()) if mask >> mark & 1]


def _format(mask: int) -> str:
    return str(_marks(mask))
