"""Replicas of one store must be equal wherever they have come equally far.

A store that counts what it applied has a number for each of its states.  The first replica
to reach one says what it came to, as a checksum; the others must come to the same.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.simulation.runtime.violation import Violation


class StoreAgreement:
    """The stores of one group, on all nodes, over all their restarts."""

    def __init__(
        self,
        on_violation: Callable[[Violation], None],
        on_changes: Callable[[int, bool], None] = lambda count, unfinished: None,
    ) -> None:
        self._on_violation = on_violation
        self.changed: Final = on_changes
        """To be told how much one call of a store's `apply` changed, and whether it stopped amid a command."""
        self._batches: dict[int, tuple[NodeId, int]] = {}
        """State number after a batch to (the first node there, checksum of the batch and of its results)."""
        self._states: dict[int, tuple[NodeId, int]] = {}
        """The same for whole states, where they were looked at."""
        self._checksums: dict[tuple[int, bytes], tuple[NodeId, int]] = {}
        """The same for what nodes themselves compare: by state number and part."""
        self.compared = 0
        """Checksums that a second node came to as well."""

    def applied(self, node: NodeId, number: int, checksum: int) -> None:
        """A batch brought the node's store to state `number`."""
        first, known = self._batches.setdefault(number, (node, checksum))
        if known != checksum:
            self.violated(
                "state machine agreement",
                f"at {number} nodes {first} and {node} applied other commands, at another time, or with other results",
            )

    def is_at(self, node: NodeId, number: int, checksum: int) -> None:
        """The whole state of the node's store, which has the number `number`."""
        first, known = self._states.setdefault(number, (node, checksum))
        if known != checksum:
            self.violated("state machine agreement", f"at {number} the stores of nodes {first} and {node} differ")

    def summed(self, node: NodeId, number: int, part: bytes, checksum: int) -> None:
        """The node summed a part of its store, in state `number`, to compare it with others."""
        first, known = self._checksums.setdefault((number, part), (node, checksum))
        self.compared += first != node
        if known != checksum:
            self.violated("checksums", f"at {number} the sums of nodes {first} and {node} differ, of {part[:80]!r}")

    def violated(self, check: str, text: str) -> None:
        self._on_violation(Violation(check, text))
