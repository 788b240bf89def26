"""Who may come to stand: nobody unseats a leader that works, and no generation is spent for nothing.

    hand-over   a leader hands over only to a voter that holds its whole log durably
    pre-vote    asking changes no server's state; a server that hears a leader grants nothing; and a server stands only
                when a quorum has granted (Raft thesis, sections 4.2.3 and 9.6)

Raft and Multi-Paxos have pre-votes.  All three protocols hand over.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.consensus.api.quorums import AtLeast, Quorum
from quorate.consensus.api.replica import Effects, NodeId, Role, Status
from quorate.simulation.invariants.common import GroupInvariants, Life, NodeView
from quorate.simulation.runtime.violation import Violation


def check_hand_over(group: GroupInvariants, view: NodeView, target: NodeId) -> None:
    """The node of this view, which leads, tells `target` to stand."""
    written, incarnation = view.written, view.configuration.voters.get(target)
    # The folder that voted: it may be lost by now, of which the leader cannot know.
    life = None if incarnation is None else group.lives.get((target, incarnation))
    end = written.end_position
    held = life is not None and (
        life.durable.generation_at(end) == written.generation_at(end) or life.durable.compacted.position >= end
    )
    if not held:
        raise Violation(
            "hand-over", f"node {view.node} hands over to {target}, of {view.configuration}, without its last entry"
        )


class PreVotes:
    """Of one group.  A generation is Raft's term or Paxos' ballot."""

    def __init__(self) -> None:
        self._heard: dict[NodeId, tuple[NodeView, NodeId, int]] = {}
        """By node: the leader that it heard last, and when by its own clock, in ms."""
        self._asked: dict[NodeId, int] = {}
        """By candidate, the generation that its last pre-vote spoke of, until it stands."""
        self._granted: dict[tuple[NodeId, int], set[Life]] = {}
        """(candidate, generation) to those that would have it."""
        self._stood: dict[NodeId, int] = {}
        """The last generation in which each node stood."""

    def heard(self, view: NodeView, leader: NodeId, generation: int) -> None:
        """A leader's heartbeat or entries have come."""
        if leader == view.leadership.leader and generation == view.leadership.generation:
            self._heard[view.node] = view, leader, view.now_ms

    def received(self, view: NodeView, effects: Effects) -> None:
        """The node was asked for a pre-vote."""
        if effects.records or effects.leadership is not None:
            raise Violation("pre-vote", f"node {view.node} was only asked, and changes its state")

    def ask(self, view: NodeView, generation: int) -> None:
        self._asked[view.node] = generation

    def grant(self, view: NodeView, candidate: NodeId, generation: int, status: Callable[[], Status]) -> None:
        life, leader, heard_ms = self._heard.get(view.node, (None, None, 0))
        if view.leadership.role is Role.LEADER:
            raise Violation("pre-vote", f"node {view.node} leads, and would have {candidate}")
        if life is view and leader == view.leadership.leader != candidate:
            timeout_ms = status().words["election_timeout_ms"]
            assert isinstance(timeout_ms, int)
            if view.now_ms - heard_ms < timeout_ms:
                text = f"node {view.node} heard its leader {leader} {view.now_ms - heard_ms} ms ago"
                raise Violation("pre-vote", f"{text}, and would have {candidate}")
        self._granted.setdefault((candidate, generation), set()).add((view.node, view.incarnation))

    def stand(self, view: NodeView, generation: int, quorum: Quorum | AtLeast) -> None:
        """The node asks for votes, and no leader has told it to."""
        if self._stood.get(view.node) == generation:
            return
        self._stood[view.node] = generation
        # Late answers to what it asked before a crash speak of the same generation, and are as good.
        granted = self._granted.get((view.node, self._asked.pop(view.node, -1)), set())
        voters = [node for node, incarnation in view.electors if (node, incarnation) in granted or node == view.node]
        if not quorum.is_quorum(voters):
            raise Violation("pre-vote", f"node {view.node} stands, and only {voters} would have it")
