"""Checks that the replicas of a store have equal state whenever they have applied the same commands.

A store that counts its applied commands has a number for each of its states. The first replica to reach a state number
records a checksum, and every other replica must produce the same one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final
from zlib import crc32

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.player.text import Text
from quorate.simulation.runtime.violation import Violation

_encode: Final = msgspec.msgpack.Encoder(enc_hook=repr).encode


def checksum_of(*values: object) -> int:
    """Return a checksum that is equal in all processes, unlike `hash`, and is much faster to compute than `repr`."""
    return crc32(_encode(values))


class StateHashChecker:
    """Compares checksums of one group's store across all simulated nodes and restarts, and reports divergence."""

    def __init__(
        self,
        on_violation: Callable[[Violation], None],
        on_changes: Callable[[int, bool], None] = lambda count, unfinished: None,
    ) -> None:
        self._on_violation = on_violation
        self.on_changes: Final = on_changes
        """Called with the number of changes in one call to a store's `apply`, and whether it stopped in the middle of a
        command.
        """
        self.on_applied: Callable[[int, Sequence[bytes], Sequence[Any], int], None] = (
            lambda state, commands, results, time_ms: None
        )
        """A store may call this with (state number, commands, results, time in ms) after each batch. A workload sets it
        if its checks need the order of the commands.
        """
        self.on_revision: Callable[[Any], None] = lambda store: None
        """An etcd store calls this after each batch, so that a workload can follow the changes of keys."""
        self.on_serving: Callable[[], None] = lambda: None
        """Like `on_applied`, for a node that has caught up after its start and begins to serve clients."""
        self.create_router: Callable[[Any, Any], Any] = lambda host, config: None
        """A workload whose checks need the routers of a sharded service sets this to a function that creates them."""
        self.on_report: Callable[[Any], None] = lambda event: None
        """Receives the events that user code reports in the simulated worker processes of the objects service."""
        self._batch_checksums: dict[int, tuple[NodeId, int]] = {}
        """Maps the state number after a batch to (first node to reach it, checksum of the batch and its results)."""
        self._state_checksums: dict[int, tuple[NodeId, int]] = {}
        """Like `_batch_checksums`, but for the states whose entire contents were checksummed."""
        self._partial_checksums: dict[tuple[int, bytes], tuple[NodeId, int]] = {}
        """Like `_batch_checksums`, but for the checksums that the nodes compare themselves, keyed by (state number,
        part).
        """
        self._shard_checkers: dict[int, StateHashChecker] = {}
        self.checksums_compared = 0
        """The number of times that a partial checksum was compared with another node's."""

    def for_shard(self, shard: int) -> StateHashChecker:
        """Return the checker of one shard of this checker's service. Shard 0 uses this checker itself."""
        if shard and shard not in self._shard_checkers:
            self._shard_checkers[shard] = StateHashChecker(self._on_violation, self.on_changes)
        return self._shard_checkers.get(shard, self)

    def check_batch(self, node: NodeId, state_number: int, checksum: int) -> None:
        """Compare the checksum of the batch that brought the node's store to `state_number`."""
        first_node, expected = self._batch_checksums.setdefault(state_number, (node, checksum))
        if expected != checksum:
            self.report_violation(
                "state machine agreement",
                f"at state {state_number}, nodes {first_node} and {node} applied batches with different commands, "
                "timestamps or results",
            )

    def check_state(self, node: NodeId, state_number: int, checksum: int) -> None:
        """Compare the checksum of the node's entire store at `state_number`."""
        first_node, expected = self._state_checksums.setdefault(state_number, (node, checksum))
        if expected != checksum:
            self.report_violation(
                "state machine agreement",
                Text(
                    "at state {state}, the stores of nodes {a} and {b} differ", state=state_number, a=first_node, b=node
                ),
            )

    def check_partial_checksum(self, node: NodeId, state_number: int, part: bytes, checksum: int) -> None:
        """Compare a checksum that the node itself computed over a part of its store at `state_number`."""
        first_node, expected = self._partial_checksums.setdefault((state_number, part), (node, checksum))
        self.checksums_compared += first_node != node
        if expected != checksum:
            self.report_violation(
                "checksums",
                f"at state {state_number}, nodes {first_node} and {node} have different checksums for part "
                f"{part[:80]!r}",
            )

    def report_violation(self, check: str, text: Text | str) -> None:
        self._on_violation(Violation(check, text))
