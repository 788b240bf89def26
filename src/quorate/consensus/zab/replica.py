"""The ZAB replica, which dispatches messages to the current role and performs the role transitions.

```text
          election timeout           election won             a quorum accepts the epoch
Follower -----------------> Looking -------------> Discovery ---------------------------> Leader
  ^  |                         |                     ^   |
  |  +--- TransferRequest -----|---------------------+   |
  |                            | another server wins     | an established leader appears
  +----------------------------+-------------------------+
```

A server returns to `Looking` if its discovery fails, or if it is the leader and loses its quorum or learns of a later
epoch.
"""

from __future__ import annotations

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import NodeId, Receive, ReplicaConfig
from quorate.consensus.common.base_replica import BaseReplica
from quorate.consensus.common.validation import MAX_NON_MEMBER_TERM_JUMP, MAX_TERM_JUMP
from quorate.consensus.zab.discovery import Discovery
from quorate.consensus.zab.follower import Follower
from quorate.consensus.zab.leader import Leader
from quorate.consensus.zab.looking import Looking
from quorate.consensus.zab.messages import (
    Ack,
    AckEpoch,
    Commit,
    FollowerInfo,
    LeaderMessage,
    Leading,
    NewEpoch,
    Notification,
    OutOfSync,
    Ping,
    ReadIndexRequest,
    ReadIndexResponse,
    TakeOver,
    TransferRequest,
    UpToDate,
    Vote,
    ZabMessage,
    is_valid,
)
from quorate.consensus.zab.state import ZabState


class ZabReplica(BaseReplica[ZabState]):
    """One server's sans-I/O ZAB replica for one group, which routes messages and switches between roles."""

    def __init__(self, config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> None:
        super().__init__(ZabState(config, recovered, random, now_ms))

    def _initial_role(self) -> Follower:
        """Return a follower that starts an election soon, which is safe because ZAB elections disrupt no leader."""
        follower = Follower(self._state, self._read_nonce)
        follower.schedule_early_election()
        return follower

    def _protocol_state(self) -> dict[str, int | str]:
        state = self._state
        return {
            "accepted_epoch": state.accepted_epoch,
            "current_epoch": state.current_epoch,
            "election_round": state.election_round,
            "state": self._state_name(),
        }

    def _state_name(self) -> str:
        """Return the name of the current state, using ZooKeeper's terms where they exist."""
        role = self._role
        if isinstance(role, Looking):
            return "looking"
        if isinstance(role, Discovery):
            return "discovering"
        if isinstance(role, Leader):
            return "leading"
        assert isinstance(role, Follower)
        if role.leader is None:
            return "waiting"
        if not role.established:
            return "joining"
        name = "following" if self._state.is_voter else "observing"
        return name if self._state.is_synchronized() else "synchronising"

    # --- Message dispatch ----------------------------------------------------------------

    def _receive(self, event: Receive) -> None:
        state, sender, message = self._state, event.sender, event.message
        assert isinstance(message, ZabMessage), message
        # Process messages from non-members too. A server that is not yet in the local configuration may be the leader
        # or may need this vote. Its responses do not count toward quorums.
        if sender == state.node_id or not is_valid(message):
            return
        if message.epoch > state.accepted_epoch and self._is_implausible_term(sender, message.epoch):
            return
        if isinstance(message, LeaderMessage):
            self._receive_from_leader(sender, message)
        elif isinstance(message, Ack | OutOfSync | ReadIndexRequest):
            self._receive_from_follower(sender, event.incarnation, message)
        elif isinstance(message, Commit | UpToDate):
            if message.epoch == self._state.accepted_epoch:
                follower = self._follow_established(sender)
                if follower is not None:
                    follower.receive_commit(message.commit_index)
        elif isinstance(message, ReadIndexResponse):
            if message.epoch == self._state.accepted_epoch and isinstance(self._role, Follower):
                self._role.receive_read_index_response(message.read_nonce, message.read_id, message.index)
        else:
            self._receive_infrequent(sender, message)

    def _receive_infrequent(self, sender: NodeId, message: ZabMessage) -> None:
        """Dispatch the messages of leader election, discovery and leadership transfer."""
        if isinstance(message, Notification):
            self._receive_notification(sender, message)
        elif isinstance(message, Leading):
            self._receive_leading(sender, message)
        elif isinstance(message, FollowerInfo):
            self._receive_follower_info(sender, message)
        elif isinstance(message, NewEpoch):
            self._receive_new_epoch(sender, message)
        elif isinstance(message, AckEpoch):
            self._receive_ack_epoch(sender, message)
        elif isinstance(message, TransferRequest):
            self._receive_transfer_request(sender, message)
        else:
            assert isinstance(message, TakeOver), message
            self._receive_take_over(sender, message)

    def _receive_from_leader(self, sender: NodeId, message: LeaderMessage) -> None:
        """Handle a message from an established leader.

        A ping from a later epoch makes this server follow its sender.
        """
        state, role = self._state, self._role
        if message.epoch == state.accepted_epoch:
            follower = self._follow_established(sender)
            if follower is not None:
                follower.receive(message)
        elif not isinstance(message, Ping):
            return  # The message is stale, or the next ping will reveal the same epoch.
        elif message.epoch < state.accepted_epoch:
            # The sender is either a deposed leader or one that must move to a later epoch before this server can follow
            # it.
            state.send_follower_info(sender)
        elif isinstance(role, Follower) and role.leader == sender and not role.established:
            role.send_follower_info()
        else:
            self._follow(sender)

    def _receive_from_follower(
        self, sender: NodeId, incarnation: str, message: Ack | OutOfSync | ReadIndexRequest
    ) -> None:
        role = self._role
        if not isinstance(role, Leader) or message.epoch != self._state.accepted_epoch:
            return
        if isinstance(message, Ack):
            role.receive_ack(sender, message)
        elif isinstance(message, OutOfSync):
            role.receive_out_of_sync(sender, message)
        else:
            role.receive_read_index_request(sender, incarnation, message.read_nonce, message.read_id)

    # --- Leader election -----------------------------------------------------------------

    def _receive_notification(self, sender: NodeId, message: Notification) -> None:
        """Handle a vote.

        A leader and its followers stay out of elections, so that a healthy leader keeps its quorum.
        """
        state, role = self._state, self._role
        if message.round > (
            state.election_round + MAX_TERM_JUMP if sender in state.incarnations else MAX_NON_MEMBER_TERM_JUMP
        ):
            return
        if isinstance(role, Looking):
            role.receive(sender, message)
            self._count_votes(role)
        elif isinstance(role, Leader):
            if message.looking:
                state.send(sender, Leading(state.accepted_epoch))
        elif isinstance(role, Discovery):
            if message.looking:
                self._send_final_vote(sender, role.vote)
        else:
            assert isinstance(role, Follower)
            self._receive_notification_as_follower(role, sender, message)

    def _receive_notification_as_follower(self, role: Follower, sender: NodeId, message: Notification) -> None:
        if role.leader is None:
            if message.looking:
                self._join_election(sender, message)
        elif role.leader == sender and self._shows_leader_gave_up(role, message):
            self._join_election(sender, message)
        elif message.looking and role.vote is not None and not role.established:
            self._send_final_vote(sender, role.vote)

    def _shows_leader_gave_up(self, role: Follower, message: Notification) -> bool:
        """Return whether a notification from the chosen leader is recent and shows that it is not going to lead."""
        if message.round > self._state.election_round:
            return True
        if role.established or message.vote.node == role.leader:
            return False
        return not message.looking or role.vote is None or message.vote > role.vote

    def _send_final_vote(self, to: NodeId, vote: Vote) -> None:
        state = self._state
        state.send(to, Notification(state.accepted_epoch, state.election_round, vote, False))

    def _receive_leading(self, sender: NodeId, message: Leading) -> None:
        role = self._role
        if isinstance(role, Looking) or (isinstance(role, Follower) and role.leader is None):
            if message.epoch < self._state.accepted_epoch:
                self._state.send_follower_info(sender)
            else:
                self._follow(sender)

    def _count_votes(self, looking: Looking) -> None:
        """Start discovery if this server has won the election, or follow the winner if another server has."""
        vote = looking.winning_vote()
        if vote is None:
            return
        if vote.node == self._state.node_id:
            self._begin_discovery(vote)
        else:
            self._follow(vote.node, vote)

    # --- Discovery -----------------------------------------------------------------------

    def _receive_follower_info(self, sender: NodeId, message: FollowerInfo) -> None:
        """Handle CEPOCH. A server that is neither leading nor in discovery responds with its vote, if it has one."""
        state, role = self._state, self._role
        if isinstance(role, Discovery):
            role.receive_follower_info(sender, message)
            self._count_acks(role)
        elif isinstance(role, Leader):
            if sender not in state.peers:
                return
            state.max_seen_epoch = max(state.max_seen_epoch, message.epoch)
            if message.epoch > state.accepted_epoch:
                # The sender cannot rejoin this epoch, and a later epoch may already have a leader.
                self._begin_election()
            else:
                role.receive_follower_info(sender)
        elif isinstance(role, Looking):
            role.send_vote(sender)
        elif isinstance(role, Follower) and role.leader is not None:
            vote = role.vote if role.vote is not None else Vote(0, 0, 0, role.leader)
            self._send_final_vote(sender, vote)

    def _receive_new_epoch(self, sender: NodeId, message: NewEpoch) -> None:
        """Handle NEWEPOCH from the chosen leader. A duplicate is acknowledged again without changing any state.

        An epoch that was promised to a different leader is acknowledged if the sender is already established in it. A
        quorum has then accepted it from the sender, so the other leader can never get one.
        """
        state, role = self._state, self._role
        if not isinstance(role, Follower) or role.leader != sender:
            if message.epoch > state.max_seen_epoch and self._leadership().leader is None:
                # This server gave up while the sender was syncing the epoch, so it must wait longer next time.
                state.max_seen_epoch = message.epoch
                state.timing.on_election_timeout()
            return
        if message.epoch > state.accepted_epoch:
            if role.established:
                return
            state.promise(message.epoch, sender)
            role.wait_for_election()
        elif message.epoch < state.accepted_epoch or not (message.established or state.promised_to == sender):
            state.send_follower_info(sender)
            return
        history = state.make_self_vote()
        state.send(sender, AckEpoch(state.accepted_epoch, history.current_epoch, history.term, history.index))

    def _receive_ack_epoch(self, sender: NodeId, message: AckEpoch) -> None:
        role = self._role
        if isinstance(role, Discovery):
            if role.receive_ack_epoch(sender, message):
                self._count_acks(role)
            else:
                self._begin_election()
        elif isinstance(role, Leader) and message.epoch == self._state.accepted_epoch:
            role.receive_ack_epoch(sender, message)

    def _check_election_result(self) -> None:
        if isinstance(self._role, Discovery):
            self._count_acks(self._role)

    def _count_acks(self, discovery: Discovery) -> None:
        """Become the leader if a quorum has accepted the new epoch."""
        if discovery.is_complete():
            self._role = Leader(self._state, discovery.acks)

    # --- Leadership transfer -------------------------------------------------------------

    def _receive_transfer_request(self, sender: NodeId, message: TransferRequest) -> None:
        state, role = self._state, self._role
        is_from_leader = isinstance(role, Follower) and role.established and role.leader == sender
        if is_from_leader and message.epoch == state.accepted_epoch and state.is_synchronized() and state.is_voter:
            self._begin_discovery(state.make_self_vote(), transfer=True)

    def _receive_take_over(self, sender: NodeId, message: TakeOver) -> None:
        """Follow the target of a leadership transfer.

        This applies only if this server is the transferring leader, is an established follower, or is looking for a
        leader. After a broken link, the target may need servers that do not hear the old leader or missed its epoch.
        """
        state, role = self._state, self._role
        if isinstance(role, Looking):
            should_follow = message.epoch >= state.accepted_epoch
        elif message.epoch != state.accepted_epoch:
            return
        elif isinstance(role, Leader):
            should_follow = role.transfer_target() == sender
        else:
            should_follow = isinstance(role, Follower) and role.established
        if should_follow:
            self._follow(sender, transfer=True)

    # --- Role transitions ----------------------------------------------------------------

    def _step_down(self) -> None:
        self._begin_election()

    def _on_peer_disconnected(self, peer: NodeId) -> None:
        """Start a new election if `peer` is the chosen leader.

        If that leader is still alive, the election finds it again.
        """
        role = self._role
        if isinstance(role, Follower):
            if role.leader == peer:
                self._begin_election()
        elif isinstance(role, Looking) and role.vote.node == peer:
            self._begin_election()

    def _begin_election(self) -> None:
        """Join the next election round or, if this server cannot campaign, wait for a leader to contact it."""
        self._exit_role()
        if self._state.can_campaign():
            self._role = Looking(self._state, self._state.election_round + 1, self._state.make_self_vote())
            self._role.broadcast_vote()
            self._count_votes(self._role)
        else:
            self._role = Follower(self._state, self._read_nonce)

    def _join_election(self, sender: NodeId, message: Notification) -> None:
        """Join another server's election, even if the local configuration does not list this server as a voter.

        A server that has not yet learned of its promotion may be needed to elect a server that has. The votes of
        servers that are not voters are not counted.
        """
        state = self._state
        if not state.can_vote_for(message.vote.node):
            return
        self._exit_role()
        self._role = Looking(state, max(state.election_round, message.round), message.vote)
        self._role.receive(sender, message)
        self._count_votes(self._role)

    def _follow(self, leader: NodeId, vote: Vote | None = None, transfer: bool = False) -> None:
        """Start following a leader that is not yet confirmed to lead the accepted epoch, and send it CEPOCH."""
        self._exit_role()
        self._role = Follower(self._state, self._read_nonce, leader, vote, transfer)
        self._role.send_follower_info()

    def _follow_established(self, sender: NodeId) -> Follower | None:
        """Accept `sender` as the established leader of the accepted epoch. Return `None` if it must not be followed."""
        role = self._role
        if isinstance(role, Leader):
            return None
        if isinstance(role, Discovery) and role.transfer and role.epoch is None:
            return None  # The sender is the old leader, which is transferring its leadership to this server.
        if isinstance(role, Follower):
            if role.leader == sender:
                role.on_leader_contact()
                return role
            if role.established or role.transfer:
                return None
        self._exit_role()
        follower = self._role = Follower(self._state, self._read_nonce, sender)
        follower.on_leader_contact()
        return follower

    def _follow_snapshot_sender(self, sender: NodeId, term: int) -> Follower | None:
        """Follow the sender of a snapshot only in the accepted epoch.

        Any other leader cannot know which entries are missing here.
        """
        return self._follow_established(sender) if term == self._state.accepted_epoch else None

    def _begin_discovery(self, vote: Vote, transfer: bool = False) -> None:
        self._exit_role()
        self._role = Discovery(self._state, vote, transfer)
        self._count_acks(self._role)

    # --- Reporting leadership to the node ------------------------------------------------

    def _may_have_new_leadership(self) -> bool:
        """Return whether the leadership may have changed.

        In ZAB, a role object can outlast an epoch, and a follower reports its leader only once that leader is
        established.
        """
        role = self._role
        if role is not self._reported_role or self._state.accepted_epoch != self._reported_leadership.term:
            return True
        if isinstance(role, Leader):
            return not self._reported_leadership.ready and role.is_ready()
        return isinstance(role, Follower) and role.established and self._reported_leadership.leader is None
