"""ZAB's discovery phase, in which a prospective leader establishes a new epoch with a quorum.

1. It collects CEPOCH from a quorum and picks an epoch above all of their accepted epochs.
2. It sends NEWEPOCH. A follower that accepts the epoch stops acknowledging earlier leaders.
3. It collects ACK-E from a quorum in which no history is more recent than its own. Its own history then contains all
   committed entries.

In the paper, the leader now fetches the most recent history. Here, as in ZooKeeper, it must already have that history,
which the election normally ensures. A follower with a more recent history is not counted. If a quorum can be formed
without that follower, its extra entries cannot have been committed. Otherwise discovery fails and a new election
starts.
"""

from __future__ import annotations

from quorate.consensus.api.replica import NodeId
from quorate.consensus.zab.messages import AckEpoch, FollowerInfo, NewEpoch, TakeOver, Vote
from quorate.consensus.zab.state import ZabState


class Discovery:
    """The role of a prospective ZAB leader while it gets a quorum to accept a new epoch.

    A server enters this role when it wins an election or, if `transfer` is set, when the leader asks it to take over.
    """

    def __init__(self, state: ZabState, vote: Vote, transfer: bool = False) -> None:
        assert state.can_campaign() and vote.node == state.node_id
        self.state = state
        self.vote = vote
        self.transfer = transfer
        self.epoch: int | None = None
        """The proposed epoch, or `None` until a quorum has sent CEPOCH."""
        self.acks: dict[NodeId, AckEpoch] = {}
        self._follower_infos: dict[NodeId, FollowerInfo] = {}
        self._voters_ahead: set[NodeId] = set()
        """The voters whose history is more recent than this server's."""
        self.election_deadline_ms = state.now_ms + state.random_election_duration_ms()
        """The time at which discovery is abandoned."""
        self.resend_deadline_ms = 0
        if transfer:
            self._send_take_over()
        self._choose_epoch()

    def deadline_ms(self) -> int:
        return min(self.election_deadline_ms, self.resend_deadline_ms) if self.transfer else self.election_deadline_ms

    def tick(self) -> bool:
        """Return whether discovery has timed out.

        Only `TakeOver` is resent here, because followers retry CEPOCH themselves.
        """
        state = self.state
        if state.now_ms >= self.election_deadline_ms:
            if not self.transfer:
                state.deprioritize()
            if self.epoch is not None:
                state.timing.on_election_timeout()
            return True
        if self.transfer and state.now_ms >= self.resend_deadline_ms:
            self._send_take_over()
        return False

    def _send_take_over(self) -> None:
        """Ask the peers that have not sent CEPOCH yet to follow this server, as part of a leadership transfer."""
        state = self.state
        self.resend_deadline_ms = state.now_ms + state.config.heartbeat_interval_ms
        for peer in state.peers:
            if peer not in self._follower_infos:
                state.send(peer, TakeOver(state.current_epoch))

    def receive_follower_info(self, sender: NodeId, message: FollowerInfo) -> None:
        """Handle CEPOCH. A repeated CEPOCH means that NEWEPOCH or ACK-E was lost."""
        state = self.state
        if sender not in state.peers:
            return
        self._follower_infos[sender] = message
        state.max_seen_epoch = max(state.max_seen_epoch, message.epoch)
        proposed_epoch = (self.epoch, state.node_id)
        if self.epoch is None or (
            message.epoch >= self.epoch and (message.epoch, message.promised_to) != proposed_epoch
        ):
            self._choose_epoch()
        else:
            state.send(sender, NewEpoch(self.epoch, False))

    def _choose_epoch(self) -> None:
        """Propose an epoch above every accepted epoch seen so far, once a quorum has sent CEPOCH.

        NEWEPOCH waits until the epoch is durable locally. Otherwise this server could pick the same epoch again after a
        crash.
        """
        state = self.state
        if not state.quorum.is_quorum([state.node_id, *self._follower_infos]):
            return
        self.epoch = state.max_seen_epoch + 1
        state.promise(self.epoch, state.node_id)
        self.acks = {}
        for follower in self._follower_infos:
            state.send(follower, NewEpoch(self.epoch, False))

    def receive_ack_epoch(self, sender: NodeId, message: AckEpoch) -> bool:
        """Handle the ACK-E of a follower.

        Return `False` if so many voters have a more recent history that the rest cannot form a quorum.
        """
        state = self.state
        if message.epoch != self.epoch or sender not in state.peers:
            return True
        local_history = state.make_self_vote()
        follower_history = Vote(message.current_epoch, message.term, message.index, local_history.node)
        if sender in state.voters and follower_history > local_history:
            self._voters_ahead.add(sender)
            if state.quorum.is_quorum([node for node in state.voters if node not in self._voters_ahead]):
                return True
            state.deprioritize()
            return False
        self.acks[sender] = message
        return True

    def is_complete(self) -> bool:
        """Return whether a quorum has accepted the epoch. This server's own promise counts once it is durable."""
        state = self.state
        if self.epoch is None or not state.promise_is_durable():
            return False
        return state.quorum.is_quorum([state.node_id, *self.acks])
