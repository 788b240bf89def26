"""Incremental reads that pin their revision, so that compaction cannot free it while they build their response.

Such a read sees a single revision, and pins it until the response is complete. The compactor keeps the versions of a
pinned revision even if a compaction has passed it.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakSet

from quorate.common.runtime.steps import TURN_WORK, Steps
from quorate.net.grpc.chunked_message import encode_part, part_held_bytes
from quorate.services.etcd.mvcc.response_parts import ResponseParts
from quorate.services.etcd.store.result import Result


class RevisionPin:
    """Prevents the compactor from freeing a revision's versions for as long as this object is referenced.

    Dropping a read therefore releases its pin, whether or not the read has started.
    """

    __slots__ = ("__weakref__", "revision")

    def __init__(self, revision: int) -> None:
        self.revision = revision


class RevisionPins:
    """Tracks, through weak references, the etcd revisions that are in use and that the compactor must not free."""

    def __init__(self) -> None:
        self._pins: WeakSet[RevisionPin] = WeakSet()

    def pin(self, revision: int) -> RevisionPin:
        pin = RevisionPin(revision)
        self._pins.add(pin)
        return pin

    def min_revision(self, revision: int) -> int:
        """Return the minimum of `revision` and all pinned revisions."""
        return min([revision, *(pin.revision for pin in self._pins)])


class PinnedRead:
    """An incremental etcd read that protects its revision from compaction while it builds its response.

    Before its first step, it holds no memory other than its request.
    """

    __slots__ = (
        "_make_steps",
        "_measured_parts",
        "_steps",
        "expected_cost",
        "held_bytes",
        "parts",
        "result",
        "size_bytes",
    )

    def __init__(self, make_steps: Callable[[ResponseParts], Steps[Result]], expected_cost: int = 0) -> None:
        """Create a read that has not started. `expected_cost` is an approximate lower bound, or 0 if unknown."""
        self._make_steps = make_steps
        """Creates the generator, which appends the response fields to `parts` and returns a result without a body."""
        self.expected_cost = expected_cost
        self.result: Result | None = None
        """Set when the read is complete. The body is in `parts`."""
        self.reset()

    def reset(self) -> None:
        """Discard all progress and release its memory. The next step starts the read again."""
        self.parts = ResponseParts()
        self._steps: Steps[Result] | None = None
        self._measured_parts = 0
        """The number of parts that are already counted in `size_bytes`."""
        self.size_bytes = 0
        """The encoded size of the parts so far."""
        self.held_bytes = 0
        """The memory that these parts occupy. For a large response it is far less than `size_bytes`."""

    @property
    def has_started(self) -> bool:
        return self._steps is not None

    def step(self, max_cost: int) -> int:
        """Run the read until it has spent about `max_cost` or is complete. Return the actual cost, at least 1."""
        steps = self._steps
        if steps is None:
            self._steps = steps = self._make_steps(self.parts)
        cost = 0
        try:
            while cost < max_cost:
                cost += next(steps)
        except StopIteration as stop:
            self.result = stop.value
            del self._make_steps  # it may hold a pin
            cost += 1 + len(self.parts) - self._measured_parts
        new_parts = self.parts[self._measured_parts :]
        self.size_bytes += sum(map(len, new_parts))
        self.held_bytes += sum(map(part_held_bytes, new_parts))
        self._measured_parts = len(self.parts)
        return cost

    def finish(self) -> Result:
        """Run the rest of the read without pausing, and return the result with its encoded body."""
        while self.result is None:
            self.step(TURN_WORK)
        return Result(self.result.revision, b"".join(map(encode_part, self.parts)), self.result.error)
