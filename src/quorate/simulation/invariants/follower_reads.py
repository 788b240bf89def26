"""Checks that a follower never confirms a read with a read index response to a request from before its restart.

Read IDs start again when a process restarts. A response that was in flight to the previous process can therefore carry
the ID of a later read, for which its index is stale. Violations are reported as "read index".
"""

from __future__ import annotations

from quorate.consensus.api.replica import Effects, NodeId
from quorate.simulation.invariants.common import CoverageCounts, NodeView
from quorate.simulation.runtime.violation import Violation


class FollowerReadChecker:
    """Checks that simulated followers ignore read index responses to requests sent before they restarted."""

    def __init__(self, counts: CoverageCounts) -> None:
        self._counts = counts
        self._nonces: dict[NodeId, tuple[NodeView, int]] = {}
        """For each node, the view of the process that sent its latest request and that process's random nonce."""

    def on_request_sent(self, view: NodeView, read_nonce: int) -> None:
        self._nonces[view.node] = view, read_nonce

    def on_response(self, view: NodeView, read_nonce: int, effects: Effects) -> None:
        """Check the effects of a step in which the node received a read index response from a leader."""
        request_view, expected_nonce = self._nonces.get(view.node, (None, 0))
        if request_view is view and read_nonce == expected_nonce:
            return
        self._counts.read_responses_after_restart += 1
        if effects.reads_confirmed:
            raise Violation(
                "read index", f"node {view.node} confirmed a read using a response addressed to its previous process"
            )
