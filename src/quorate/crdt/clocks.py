"""Lamport, vector and hybrid logical clocks, which order the events of a distributed system.

**Happens before** (L. Lamport, "Time, Clocks, and the Ordering of Events in a Distributed System", CACM 21(7), 1978).
An execution is a set of events, each of which occurs at one process. Event a *happens before* event b, written a → b,
if

1. both occur at the same process and a comes first, or
2. a is the sending of a message and b is the receipt of that message, or
3. there is an event c with a → c and c → b.

Two distinct events are *concurrent* if neither happens before the other. This says nothing about physical time:
concurrent events may be an hour apart. It means that neither can have influenced the other, because no chain of
messages connects them. Conversely, a → b means that a *may* have influenced b, not that it did. The relation → is a
partial order, and the clocks in this module assign timestamps that are consistent with it.

**A Lamport clock** is one counter per process. Every event increments the counter. Every message carries the sender's
counter, and the receiver first advances its own counter to at least that value. This gives the clock condition:

    a → b   implies   L(a) < L(b).

The converse does not hold: L(a) < L(b) implies only that b did *not* happen before a. Distinct events with equal
timestamps are concurrent, but events with different timestamps may be concurrent too. With the process name as a
tie-breaker, the stamps (time, process) form one of the many total orders that are consistent with →. A Lamport clock is
useful when all processes must agree on an order and any causal order will do, since it costs only one integer.
Lamport's own example is mutual exclusion without a server.

**A vector clock** is one counter per process, kept *at every* process (C. Fidge, "Timestamps in Message-Passing Systems
That Preserve the Partial Ordering", 1988; F. Mattern, "Virtual Time and Global States of Distributed Systems", 1988).
V(a)[p] is the number of events at process p that happened before a, counting a itself. Every event increments the
component of its own process, and a receive event first takes the componentwise maximum with the vector of the message.
With V ≤ W defined componentwise,

    a → b   if and only if   V(a) ≤ V(b) and V(a) ≠ V(b),

so two vectors show whether a happened before b, after b, or concurrently with b. If a is known to occur at process p,
one component is enough: a → b if and only if V(a)[p] ≤ V(b)[p] and a is not b. The cost is one integer per process in
every message. This is optimal, because vectors that characterize → exactly need as many components as there are
processes (B. Charron-Bost, 1991).

**A hybrid logical clock** is a Lamport clock that also advances to the physical time at every event (S. Kulkarni et
al., "Logical Physical Clocks", OPODIS 2014). The clock condition holds however wrong the physical clocks are. If they
are roughly right, the later of two concurrent events also has the larger timestamp, as "the last writer wins" requires.

**Limitations.** No logical clock measures elapsed time or shows whether a possible cause was a real one. They also miss
causality that bypasses the timestamped messages, for example through a shared disk or a phone call between users.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final, NamedTuple, final

_NO_COUNTS: Final[Mapping[str, int]] = MappingProxyType({})


class CausalOrder(enum.Enum):
    """The happens-before relation between two events, as determined from their vector clocks."""

    BEFORE = "before"
    AFTER = "after"
    EQUAL = "equal"
    CONCURRENT = "concurrent"


class LamportStamp(NamedTuple):
    """The Lamport timestamp of an event. Comparing by time and then process gives a total order consistent with →."""

    time: int
    process: str


@final
@dataclass(slots=True)
class LamportClock:
    """The Lamport clock of one process. `time` is the timestamp of its latest event, initially 0."""

    process: str
    time: int = 0

    def tick(self) -> LamportStamp:
        """Advance the clock for a local or send event and return its timestamp, which any sent messages must carry."""
        self.time += 1
        return LamportStamp(self.time, self.process)

    def receive(self, message_stamp: LamportStamp) -> LamportStamp:
        """Advance the clock for the receipt of a message and return the timestamp of the receive event."""
        self.time = max(self.time, message_stamp.time)
        return self.tick()


@final
@dataclass(slots=True)
class HybridClock:
    """The hybrid logical clock of one process. A timestamp is milliseconds times 65,536, plus a logical counter."""

    now_ms: Callable[[], int]
    time: int = 0

    def tick(self) -> int:
        """Advance the clock for a local or send event and return its timestamp."""
        self.time = max(self.time + 1, self.now_ms() << 16)
        return self.time

    def observe(self, timestamp: int) -> None:
        """Ensure that all later events get a larger timestamp than one that was received."""
        self.time = max(self.time, timestamp)


@final
class VectorClock:
    """An immutable vector timestamp that counts, per process, the events in an event's causal history.

    The count includes the event itself. A missing process counts as 0, so clocks over different sets of processes can
    be compared and merged, and processes can join during an execution.
    """

    __slots__ = ("_counts",)

    def __init__(self, counts: Mapping[str, int] = _NO_COUNTS) -> None:
        """Create a clock from event counts by process. Raise `ValueError` if a count is negative."""
        for process, count in counts.items():
            if count < 0:
                raise ValueError(f"the event count of {process} must not be negative, got {count}")
        self._counts: Final = {process: count for process, count in counts.items() if count}

    def __getitem__(self, process: str) -> int:
        return self._counts.get(process, 0)

    def counts(self) -> dict[str, int]:
        """Return the nonzero components, sorted by process name."""
        return dict(sorted(self._counts.items()))

    def increment(self, process: str) -> VectorClock:
        """Return the clock of the next event at `process`, given that this is the clock of its latest event."""
        return VectorClock({**self._counts, process: self[process] + 1})

    def merge(self, other: VectorClock) -> VectorClock:
        """Return the componentwise maximum, which represents the union of both causal histories."""
        larger_counts = {process: count for process, count in other._counts.items() if count > self[process]}
        return VectorClock({**self._counts, **larger_counts})

    def compare(self, other: VectorClock) -> CausalOrder:
        """Return the causal order of two events: `BEFORE` means that this clock's event happened before the other's."""
        if self == other:
            return CausalOrder.EQUAL
        if self <= other:
            return CausalOrder.BEFORE
        if other <= self:
            return CausalOrder.AFTER
        return CausalOrder.CONCURRENT

    def __le__(self, other: VectorClock) -> bool:
        """Compare componentwise. This is a partial order: `not a <= b` does not imply `b <= a`."""
        return all(count <= other[process] for process, count in self._counts.items())

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, VectorClock):
            return NotImplemented
        return self._counts == other._counts

    def __hash__(self) -> int:
        return frozenset(self._counts.items()).__hash__()

    def __str__(self) -> str:
        return " ".join(f"{process}:{count}" for process, count in self.counts().items())

    def __repr__(self) -> str:
        return f"VectorClock({self.counts()!r})"
