"""A server that looks for a leader: fast leader election, in which the best history wins.

Everybody tells everybody whom it votes for, first itself, and goes over to a better vote as
soon as it hears of one.  Once a quorum votes alike, its choice begins a discovery and the
others follow it.  Votes count within one *round*; who is behind joins the newer round.
Nothing here is durable or binds anybody: it only finds somebody whose discovery is likely
to succeed, so to look disturbs no leader (as Raft's pre-votes do not).

Four situations need more than that:

    not electable     A server whose log does not name it as a voter votes as well, for whom it heard of.  It may
                      have been promoted without knowing it, and then its vote is needed.
    voters unknown    A quorum of voters that this log does not know may have elected somebody.  That server says so
                      itself (`Notification.looking` is false), and is followed.
    choice lost       Votes for a server that votes for another one by now elect nobody.
    choice cut off    A server that was chosen and found no quorum stands aside for a while.  The others would choose it
                      again and again.
"""

from __future__ import annotations

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.consensus.zab.messages import Notification, Vote
from quorate.consensus.zab.state import Core


class Looking:
    """Takes part in one election, of this round at first.  It says nothing until `tell_all` or `receive`."""

    def __init__(self, core: Core, round: int, heard: Vote) -> None:
        """`heard`: the vote of a server that may not stand.  With no vote it could tell nobody of its round."""
        self.core = core
        self.vote: Vote
        self._votes: dict[NodeId, Vote]
        self._elected: Vote | None
        """The vote for a server that says itself that it was elected."""
        self.election_ms = core.now_ms + core.draw_election_ms()
        """When this round is given up for a new one: somebody who was voted for may be gone."""
        self.resend_ms = 0
        """When notifications are repeated; 0 before they were sent."""
        self._enter(round, heard)

    def _enter(self, round: int, heard: Vote) -> None:
        self.core.election_round = round
        self._votes = {}
        self._elected = None
        self.vote = self._own_vote() if self.core.may_stand() else heard

    def _own_vote(self) -> Vote:
        core, vote = self.core, self.core.own_vote()
        return vote if core.now_ms >= core.aside_until_ms else msgspec.structs.replace(vote, aside=True)

    def deadline_ms(self) -> int:
        return min(self.election_ms, self.resend_ms)

    def tick(self) -> bool:
        """Whether to begin a new round; notifications may be lost, so they are repeated before that."""
        if self.core.now_ms >= self.election_ms:
            if self.vote.node == self.core.node_id:
                self.core.stand_aside()
            return True
        if self.core.now_ms >= self.resend_ms:
            self.tell_all()
        return False

    def receive(self, sender: NodeId, message: Notification) -> None:
        core = self.core
        if message.round < core.election_round:
            if message.looking:
                self.tell(sender)
            return
        if not core.may_vote_for(message.vote.node):
            return
        is_news = message.round > core.election_round
        if is_news:
            self._enter(message.round, message.vote)
        # In a round votes only get better, so an earlier one that comes late is known by that.
        self._votes[sender] = max(message.vote, self._votes.get(sender, message.vote))
        if message.vote > self.vote:
            self.vote = message.vote
            is_news = True
        if not message.looking and message.vote.node == sender:
            self._elected = message.vote
        if is_news or not self.resend_ms:
            self.tell_all()
        elif message.looking and message.vote < self.vote:
            self.tell(sender)

    def elected(self) -> Vote | None:
        """What a quorum votes for, this server among them."""
        if self.vote == self._elected:
            return self.vote
        if self._votes.get(self.vote.node, self.vote) != self.vote:
            return None  # its choice votes for another: those who still follow it would send this server there and back
        supporters = [node for node, vote in self._votes.items() if vote == self.vote]
        if self.core.is_voter:
            supporters.append(self.core.node_id)
        return self.vote if self.core.quorum.is_quorum(supporters) else None

    def tell(self, to: NodeId) -> None:
        core = self.core
        core.send(to, Notification(core.accepted_epoch, core.election_round, self.vote, True))

    def tell_all(self) -> None:
        """The voters that this server knows; and its choice, whom its log may not know yet."""
        self.resend_ms = self.core.now_ms + max(self.core.timing.election_timeout_ms // 4, 1)
        voters = self.core.voters
        for voter in voters:
            if voter != self.core.node_id:
                self.tell(voter)
        if self.vote.node not in voters and self.vote.node != self.core.node_id:
            self.tell(self.vote.node)
