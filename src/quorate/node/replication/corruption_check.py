"""Compares the voters' store checksums, so that a voter that disagrees with a quorum discards its data and resyncs.

Nothing else would reveal a divergence, because each node trusts its own data.

The leader of a group picks one part of the store and the last index of its log. Every voter computes the checksum of
that part when it has applied exactly that index, and sends it to all others with its periodic `AppliedIndexes` message.
No voter can be past the index when the request arrives, because the leader sends later entries after the request, on
the same connection. A check therefore writes nothing to the log and adds no cost to commands.

Each node evaluates the checksums independently. A node that disagrees with a quorum discards its data and resyncs (see
`Node`). If no quorum agrees on a value, the correct data cannot be determined, and the nodes only raise an alarm.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import chain
from zlib import crc32

from quorate.common.docs_links import docs_link
from quorate.consensus.api.replica import NodeId, Replica
from quorate.node.replication.messages import Checksum, ChecksumRequest
from quorate.services.api import Store

_log = logging.getLogger(__name__)

RESPONSE_TIMEOUT_MS = 10_000
"""A voter that has not responded within this time is left out of the check. It is far behind, or a snapshot took it
past the index.
"""


class CorruptionChecker:
    """Detects a corrupt replica by comparing the voters' checksums of one group's store at the same log index."""

    def __init__(
        self,
        node: NodeId,
        incarnation: str,
        group_name: str,
        replica: Replica,
        store: Store,
        on_diverged: Callable[[str], None],
    ) -> None:
        """Create the checker for one group.

        Args:
            group_name: Identifies the group in log messages.
            on_diverged: Called with an explanation each time a quorum is found to hold different data than this node.
        """
        self.completed_checks = 0
        """The number of checks in which this node compared its checksum with at least one other."""
        self._node = node
        self._incarnation = incarnation
        self._group_name = group_name
        self._replica = replica
        self._store = store
        self._on_diverged = on_diverged
        self._request = ChecksumRequest(0, b"", store.format)
        """The most recent request."""
        self._requested_at_ms = 0
        self._is_evaluated = True
        self._checksums: dict[NodeId, tuple[str, Checksum]] = {}
        """The incarnation and the latest checksum of each node, including this one."""
        self._remaining_parts: Iterator[bytes] = iter(())
        """On the leader, the parts that the current pass over the store has not checked yet."""
        self._pass_start_index = -1
        """The last log index when the current pass began."""
        self._partitions: list[Mapping[NodeId, str]] = []
        """The voters and their incarnations, partitioned by checksum, from the last check that found a mismatch. The
        largest partition is first.
        """

    # --- requests and responses --------------------------------------------------------------

    def tick(self, now_ms: int, connected: Collection[NodeId], is_leader: bool) -> ChecksumRequest | None:
        """Evaluate the current check once it is complete. On the leader, return the next request when one is due."""
        if self._is_evaluated:
            return self._next_request() if is_leader else None
        voters, values = self._replica.configuration().voters, self._current_values()
        is_incomplete = any(node in voters and node not in values for node in connected)
        if not is_incomplete or now_ms - self._requested_at_ms >= RESPONSE_TIMEOUT_MS:
            self._evaluate()
        # The next request waits for the next tick, so that the other nodes have evaluated this check too.
        return None

    def _next_request(self) -> ChecksumRequest | None:
        """Return the request for the next part, or None if there is no other voter or nothing new to check."""
        if len(self._replica.configuration().voters) < 2:
            return None
        last_index = self._replica.status().last_index
        part = next(self._remaining_parts, None)
        if part is None and last_index != self._pass_start_index:
            self._remaining_parts, self._pass_start_index = self._store.checksum_parts(), last_index
            part = next(self._remaining_parts, None)
        return None if part is None else ChecksumRequest(last_index, part, self._store.format)

    def start_check(self, request: ChecksumRequest, now_ms: int) -> None:
        """Start a check. The caller must call `compute_checksum` when exactly the requested index has been applied."""
        if not self._is_evaluated:
            self._evaluate()
        self._request, self._requested_at_ms, self._is_evaluated = request, now_ms, False

    def is_checking(self) -> bool:
        """Return whether a check has started and has not been evaluated yet."""
        return not self._is_evaluated

    def compute_checksum(self) -> None:
        """Compute and record this node's checksum, unless the request is for another store format."""
        request = self._request
        if request.format == self._store.format:
            checksum = Checksum(request.index, crc32(request.part), self._store.checksum(request.part))
            self.on_checksum(self._node, self._incarnation, checksum)

    def local_checksum(self) -> Checksum | None:
        """Return the latest checksum that this node computed, if any."""
        return self._checksums[self._node][1] if self._node in self._checksums else None

    def on_checksum(self, node: NodeId, incarnation: str, checksum: Checksum) -> None:
        self._checksums[node] = incarnation, checksum

    def on_peer_lost(self, node: NodeId) -> None:
        """Discard a disconnected peer's checksum.

        A node must not give up its data because of a peer that may itself be lost.
        """
        self._checksums.pop(node, None)

    def on_store_replaced(self) -> None:
        """End the pass that this node began as the leader, because its iterator keeps the old state in memory."""
        self._remaining_parts = iter(())

    def _current_values(self) -> dict[NodeId, int]:
        """Return each voter's checksum for the current request, ignoring those from non-voting incarnations."""
        voters = self._replica.configuration().voters
        request_key = self._request.index, crc32(self._request.part)
        return {
            node: checksum.value
            for node, (incarnation, checksum) in sorted(self._checksums.items())
            if (checksum.index, checksum.part_name_crc) == request_key and voters.get(node) == incarnation
        }

    # --- evaluation --------------------------------------------------------------------------

    def _evaluate(self) -> None:
        """Compare the checksums, log any mismatch, and call `on_diverged` if a quorum disagrees with this node."""
        self._is_evaluated = True
        values = self._current_values()
        if self._node not in values or len(values) < 2:
            return
        self.completed_checks += 1
        voters_by_value: dict[int, dict[NodeId, str]] = {}
        for node, value in values.items():
            voters_by_value.setdefault(value, {})[node] = self._checksums[node][0]
        if len(voters_by_value) == 1:
            return
        partitions = sorted(voters_by_value.values(), key=len, reverse=True)
        summary = " versus ".join(str([*partition]) for partition in partitions)
        message = f"{self._group_name}: voters hold different data at index {self._request.index}: {summary}"
        if partitions != self._partitions:
            self._partitions = [*partitions]
            _log.error("%s (see %s)", message, docs_link("operations/troubleshoot.md"))
        if self._node not in partitions[0] and self._replica.configuration().quorum().is_quorum(partitions[0]):
            self._on_diverged(message)

    def divergent_voters(self) -> list[NodeId]:
        """Return the voters whose data differs from the most common checksum, or all compared voters if there is a tie.

        A voter is reported until it has been resynced or removed.
        """
        voters = self._replica.configuration().voters
        still_voting = [
            [node for node in partition if voters.get(node) == partition[node]] for partition in self._partitions
        ]
        partitions = sorted(filter(None, still_voting), key=len, reverse=True)
        if len(partitions) < 2:
            return []
        is_tie = len(partitions[0]) == len(partitions[1])
        return sorted(chain.from_iterable(partitions if is_tie else partitions[1:]))
