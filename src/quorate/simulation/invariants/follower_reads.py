"""A follower's read barriers, in the step that lets one pass by its leader's answer.

read barrier    the answer is to a barrier of this very process.  Barrier ids begin anew when a process does, so an
                answer that was on its way to the former one may name a barrier that is asked for later, and is too
                old for it.
"""

from __future__ import annotations

from quorate.consensus.api.replica import Effects, NodeId
from quorate.simulation.invariants.common import Counts, NodeView
from quorate.simulation.runtime.violation import Violation


class ForwardedReads:
    """Of one group.  An asker is the number by which replicas tell their answers from others."""

    def __init__(self, counts: Counts) -> None:
        self._counts = counts
        self._askers: dict[NodeId, tuple[NodeView, int]] = {}
        """By node, its present process and the number that this has drawn."""

    def ask(self, view: NodeView, asker: int) -> None:
        self._askers[view.node] = view, asker

    def receive(self, view: NodeView, asker: int, effects: Effects) -> None:
        """A leader's answer has come, and these are the effects."""
        life, own = self._askers.get(view.node, (None, 0))
        if life is view and asker == own:
            return
        self._counts.barriers_answered_after_a_restart += 1
        if effects.barriers_passed:
            raise Violation("read barrier", f"node {view.node} passes one by an answer to its former process")
