"""ZAB's fast leader election, in which the server with the most recent history wins.

Each server broadcasts its vote. It first votes for itself, and switches as soon as it receives a better vote. When a
quorum agrees, the winner starts discovery and the other servers follow it. Votes count only within one *round*, and a
server in an older round joins the newer one.

The election is neither durable nor binding. It only finds a server whose discovery is likely to succeed, so, like a
Raft pre-vote, it does not disrupt an existing leader.

Four cases need special handling:

- A server that is not a voter according to its own log still votes, but only for other servers. It may have been
  promoted without knowing it, in which case its vote is needed.
- The winner may have been elected by voters that are not in the local configuration. The winner then announces its
  election (`Notification.looking` is false), and this server follows it.
- Votes for a server that has since voted for another server do not elect it.
- A server that was chosen but could not gather a quorum deprioritizes itself for a while. Otherwise the others would
  keep choosing it. So does every server that has heard from no quorum, or they would be chosen one after the other.
"""

from __future__ import annotations

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.consensus.zab.messages import Notification, Vote
from quorate.consensus.zab.state import ZabState


class Looking:
    """The role of a ZAB server during leader election (ZooKeeper's LOOKING state), which exchanges and counts votes.

    It sends nothing until `broadcast_vote` or `receive` is called.
    """

    def __init__(self, state: ZabState, round: int, fallback_vote: Vote) -> None:
        """Enter the election in `round`.

        `fallback_vote` is the initial vote if this server cannot campaign. Without a vote, it could not announce its
        round.
        """
        self.state = state
        self.vote: Vote
        self._votes: dict[NodeId, Vote]
        self._heard = {state.node_id}
        """The servers that have sent a vote, in any round."""
        self._announced_winner: Vote | None
        """The vote of a server that has announced its own election."""
        self.election_deadline_ms = state.now_ms + state.random_election_duration_ms()
        """The time at which to start a new round, since the server with the best vote may have failed."""
        self.resend_deadline_ms = 0
        """The time at which to broadcast the vote again, or 0 if it has not been sent yet."""
        self._enter_round(round, fallback_vote)

    def _enter_round(self, round: int, fallback_vote: Vote) -> None:
        self.state.election_round = round
        self._votes = {}
        self._announced_winner = None
        self.vote = self._initial_vote() if self.state.can_campaign() else fallback_vote

    def _initial_vote(self) -> Vote:
        state, vote = self.state, self.state.make_self_vote()
        return (
            vote if state.now_ms >= state.deprioritized_until_ms else msgspec.structs.replace(vote, deprioritized=True)
        )

    def deadline_ms(self) -> int:
        return min(self.election_deadline_ms, self.resend_deadline_ms)

    def tick(self) -> bool:
        """Resend the vote if that is due, since notifications can be lost, and return whether to start a new round."""
        if self.state.now_ms >= self.election_deadline_ms:
            if self.vote.node == self.state.node_id or not self.state.quorum.is_quorum(self._heard):
                self.state.deprioritize()
            return True
        if self.state.now_ms >= self.resend_deadline_ms:
            self.broadcast_vote()
        return False

    def receive(self, sender: NodeId, message: Notification) -> None:
        """Count a peer's vote, and adopt and broadcast it if it is better than this server's vote."""
        state = self.state
        self._heard.add(sender)
        if message.round < state.election_round:
            if message.looking:
                self.send_vote(sender)
            return
        if not state.can_vote_for(message.vote.node):
            return
        changed = message.round > state.election_round
        if changed:
            self._enter_round(message.round, message.vote)
        # A server's vote only improves within a round, so a lower vote must be a delayed message.
        self._votes[sender] = max(message.vote, self._votes.get(sender, message.vote))
        if message.vote > self.vote:
            self.vote = message.vote
            changed = True
        if not message.looking and message.vote.node == sender:
            self._announced_winner = message.vote
        if changed or not self.resend_deadline_ms:
            self.broadcast_vote()
        elif message.looking and message.vote < self.vote:
            self.send_vote(sender)

    def winning_vote(self) -> Vote | None:
        """Return this server's vote if it has won, by quorum or by the winner's announcement, or else `None`."""
        if self.vote == self._announced_winner:
            return self.vote
        if self._votes.get(self.vote.node, self.vote) != self.vote:
            # The chosen server now votes for another server. Its remaining supporters would make this server alternate
            # between following and looking.
            return None
        supporters = [node for node, vote in self._votes.items() if vote == self.vote]
        if self.state.is_voter:
            supporters.append(self.state.node_id)
        return self.vote if self.state.quorum.is_quorum(supporters) else None

    def send_vote(self, to: NodeId) -> None:
        state = self.state
        state.send(to, Notification(state.accepted_epoch, state.election_round, self.vote, True))

    def broadcast_vote(self) -> None:
        """Send the vote to all known voters and to the chosen server.

        The chosen server may not be in the local configuration yet.
        """
        self.resend_deadline_ms = self.state.now_ms + max(self.state.timing.election_timeout_ms // 4, 1)
        voters = self.state.voters
        for voter in voters:
            if voter != self.state.node_id:
                self.send_vote(voter)
        if self.vote.node not in voters and self.vote.node != self.state.node_id:
            self.send_vote(self.vote.node)
