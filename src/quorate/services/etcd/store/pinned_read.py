"""Answers that are made in pieces, so that heartbeats, writes and other reads come between.

What is read is of one revision.  It is pinned as long as the answer is being made: whatever a compaction lets go of,
the sweep leaves what the revision needs.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakSet

from quorate.net.grpc.chunked_message import encode_part, held_bytes_of
from quorate.runtime.steps import Steps
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.mvcc.response_parts import Parts
from quorate.services.etcd.store.result import Result


class Pin:
    """Holds a revision as long as somebody holds it: steps that are given up, begun or not, let go of it."""

    __slots__ = ("__weakref__", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision


class Pins:
    def __init__(self) -> None:
        self._pins: WeakSet[Pin] = WeakSet()

    def pin(self, revision: int) -> Pin:
        pin = Pin(revision)
        self._pins.add(pin)
        return pin

    def lowest(self, revision: int) -> int:
        """Of those pinned and this one."""
        return min([revision, *(pin.revision for pin in self._pins)])


class Reading:
    """An answer under way.  What it costs before its first step is its request."""

    __slots__ = ("_begin", "_measured", "_steps", "expected_cost", "held_bytes", "parts", "result", "size_bytes")

    def __init__(self, begin: Callable[[Parts], Steps[Result]], expected_cost: int = 0) -> None:
        """`expected_cost`: about, where it is known; at least so much."""
        self._begin = begin
        """Makes the steps.  They put the fields of the answer into the list, and return a result without a body."""
        self.expected_cost = expected_cost
        self.result: Result | None = None
        """Once all is read; its body is in `parts`."""
        self.start_over()

    def start_over(self) -> None:
        """Hold nothing until the next step."""
        self.parts = Parts()
        self._steps: Steps[Result] | None = None
        self._measured = 0
        """So many of the parts are in `size_bytes`."""
        self.size_bytes = 0
        """The encoded size of the parts so far."""
        self.held_bytes = 0
        """The memory that these parts occupy. For a large response it is far less than `size_bytes`."""

    @property
    def has_begun(self) -> bool:
        return self._steps is not None

    def step(self, max_cost: int) -> int:
        """Go on until about so much is spent; what it cost, at least 1."""
        steps = self._steps
        if steps is None:
            self._steps = steps = self._begin(self.parts)
        cost = 0
        try:
            while cost < max_cost:
                cost += next(steps)
        except StopIteration as end:
            self.result = end.value
            del self._begin  # which may hold a pin
            cost += 1 + len(self.parts) - self._measured
        new = self.parts[self._measured :]
        self.size_bytes += sum(map(len, new))
        self.held_bytes += sum(map(held_bytes_of, new))
        self._measured = len(self.parts)
        return cost

    def finish(self) -> Result:
        """All that is left, at once; with its body."""
        while self.result is None:
            self.step(PIECE)
        return Result(self.result.revision, b"".join(map(encode_part, self.parts)), self.result.error)
