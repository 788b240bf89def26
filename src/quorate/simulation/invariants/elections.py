"""Checks that pre-votes and leadership transfers neither disrupt a healthy leader nor increase the term needlessly.

- "leadership transfer": A leader transfers leadership only to a voter that holds the leader's whole log durably.
- "pre-vote": A pre-vote request changes no node's state, a node in contact with its leader grants no pre-vote, and a
  node campaigns only after a quorum has granted it one (Raft thesis, sections 4.2.3 and 9.6).

Raft and Multi-Paxos use pre-votes. All three protocols support leadership transfer.
"""

from __future__ import annotations

from collections.abc import Callable

from quorate.consensus.api.quorums import Quorum, ThresholdQuorum
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import Effects, NodeId, Role, Status
from quorate.simulation.invariants.common import GroupInvariants, NodeIncarnation, NodeView
from quorate.simulation.invariants.durable_log import LogModel
from quorate.simulation.runtime.violation import Violation


def check_leadership_transfer(group: GroupInvariants, view: NodeView, target: NodeId) -> None:
    """Check that `target` is a voter with the whole log of the leader `view`, which is telling it to campaign."""
    written, incarnation = view.written, view.configuration.voters.get(target)
    # Use the incarnation that the configuration names. Its data may have been lost since, which the leader cannot know.
    target_view = None if incarnation is None else group.views_by_incarnation.get((target, incarnation))
    end_index = written.end_index
    is_caught_up = target_view is not None and (
        target_view.durable.term_at(end_index) == written.term_at(end_index)
        or target_view.durable.compacted.index >= end_index
    )
    if not is_caught_up:
        raise Violation(
            "leadership transfer",
            f"node {view.node} transferred leadership to node {target}, which is not a voter with the leader's last "
            f"entry in {view.configuration}",
        )


class PreVoteChecker:
    """Checks that a simulated group's pre-votes neither disrupt a healthy leader nor raise the term needlessly.

    "Term" means the term in Raft and the ballot in Paxos.
    """

    def __init__(self) -> None:
        self._leader_contact: dict[NodeId, tuple[NodeView, NodeId, int]] = {}
        """For each node: its view at the time, the leader that it last received a message from, and the local time in
        ms.
        """
        self._requested_terms: dict[NodeId, int] = {}
        """The term of each candidate's latest pre-vote request. It is removed when the candidate campaigns."""
        self._grants: dict[tuple[NodeId, int], set[NodeIncarnation]] = {}
        """Maps (candidate, term) to the nodes that granted the pre-vote."""
        self._campaign_terms: dict[NodeId, int] = {}
        """The last term in which each node campaigned."""

    def on_leader_message(self, view: NodeView, leader: NodeId, term: int) -> None:
        """Record that the node received a heartbeat or entries from a leader."""
        if leader == view.leadership.leader and term == view.leadership.term:
            self._leader_contact[view.node] = view, leader, view.now_ms

    def on_request_received(self, view: NodeView, effects: Effects) -> None:
        """Check that handling a pre-vote request did not change the node's state."""
        if effects.records or effects.leadership is not None:
            raise Violation("pre-vote", f"node {view.node} changed its state in response to a pre-vote request")

    def on_request_sent(self, view: NodeView, term: int) -> None:
        self._requested_terms[view.node] = term

    def on_grant(self, view: NodeView, candidate: NodeId, term: int, status: Callable[[], Status]) -> None:
        """Check that the node may grant a pre-vote to `candidate`, and record the grant."""
        contact_view, leader, contact_ms = self._leader_contact.get(view.node, (None, None, 0))
        if view.leadership.role is Role.LEADER:
            raise Violation(
                "pre-vote", f"node {view.node} granted a pre-vote to node {candidate} while it was the leader"
            )
        if contact_view is view and leader == view.leadership.leader != candidate:
            timeout_ms = status().protocol_state["election_timeout_ms"]
            assert isinstance(timeout_ms, int)
            if view.now_ms - contact_ms < timeout_ms:
                text = (
                    f"node {view.node} received a message from its leader {leader} only {view.now_ms - contact_ms} ms "
                    "ago"
                )
                raise Violation("pre-vote", f"{text}, but granted a pre-vote to node {candidate}")
        self._grants.setdefault((candidate, term), set()).add((view.node, view.incarnation))

    def on_campaign(self, view: NodeView, term: int, quorum: Quorum | ThresholdQuorum) -> None:
        """Check that a node that requests votes, other than for a leadership transfer, has pre-votes from a quorum."""
        if self._campaign_terms.get(view.node) == term:
            return
        self._campaign_terms[view.node] = term
        # Late responses to a request sent before a crash are for the same term, so they count too.
        granted_by = self._grants.get((view.node, self._requested_terms.pop(view.node, -1)), set())
        voters = [
            node
            for node, incarnation in view.voter_incarnations
            if (node, incarnation) in granted_by or node == view.node
        ]
        if not quorum.is_quorum(voters):
            raise Violation(
                "pre-vote",
                f"node {view.node} campaigned with pre-votes from only nodes {voters}, which are not a quorum",
            )


def find_stale_electable(
    group: GroupInvariants, last: Entry, rank_of: Callable[[LogModel], tuple[int, ...]]
) -> tuple[NodeId, list[NodeId]] | None:
    """Return a node that lacks the committed entry `last` but could win an election, and its voters, if there is one.

    A voter accepts a candidate whose log ranks at least as high as its own durable log.
    """
    for candidate in group.views.values():
        configuration = candidate.configuration
        if candidate.written.contains(last):
            continue
        rank = rank_of(candidate.written)
        voters = [
            node
            for node, view in group.views.items()
            if configuration.voter_incarnation(node) == view.incarnation
            and (view is candidate or rank >= rank_of(view.durable))
        ]
        if configuration.quorum().is_quorum(voters):
            return candidate.node, voters
    return None
