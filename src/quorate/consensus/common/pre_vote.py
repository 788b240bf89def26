"""Leader election with a pre-vote phase, used by Raft and Multi-Paxos (Raft thesis, sections 4.2.3 and 9.6).

A server that has lost its leader first asks the voters whether it could win an election. This pre-vote changes no
server's state. The server starts a new term only if a quorum agrees. Servers that are in contact with a leader ignore
candidates, so a partitioned server cannot depose a healthy leader when it returns.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Generic

from quorate.consensus.api.replica import NodeId
from quorate.consensus.common.base_follower import BaseFollower
from quorate.consensus.common.base_leader import BaseLeader
from quorate.consensus.common.base_replica import BaseReplica, StateT


class PreVoteFollower(BaseFollower[StateT]):
    """A follower that starts a pre-vote when its leader has been silent for an election timeout."""

    def __init__(self, state: StateT, read_nonce: int, leader: NodeId | None = None) -> None:
        super().__init__(state, read_nonce, leader)
        self.last_contact_ms = state.now_ms
        """The time of the last message from the leader. It is meaningless while `leader` is `None`."""

    def on_leader_contact(self, leader: NodeId) -> None:
        """Record a message from the leader of the current term, and restart the election timer."""
        assert self.leader is None or self.leader == leader, (self.state.current_term, self.leader, leader)
        self.leader = leader
        self.last_contact_ms = self.state.now_ms
        self.election_deadline_ms = self.state.now_ms + self.election_timeout_ms

    def on_wake(self, heard_ms: int) -> None:
        super().on_wake(heard_ms)
        self.last_contact_ms = max(self.last_contact_ms, heard_ms)

    def leader_is_alive(self) -> bool:
        """Return whether the leader was active recently, in which case this follower ignores candidates.

        This uses the current election timeout without its random part. A follower with the same round-trip estimate
        cannot campaign any sooner, so legitimate elections are not delayed. A follower with a lower estimate has to
        wait, but for no longer than `max_election_timeout_ms` after the leader's last message.
        """
        return (
            self.leader is not None and self.state.now_ms - self.last_contact_ms < self.state.timing.election_timeout_ms
        )

    def tick(self) -> bool:
        """Return whether it is time to campaign. A server that cannot campaign forgets its silent leader instead."""
        if not super().tick():
            return False
        if not self.state.can_campaign():
            self.leader = None
            self.fail_reads()
            self.reset_election_timer()
            return False
        return True

    def on_leader_disconnected(self) -> None:
        """Forget the leader after its connection closed, and campaign soon unless it makes contact again."""
        self.leader = None
        self.schedule_early_election()
        self.fail_reads()


class BaseCandidate(Generic[StateT]):
    """Base class of the candidate role, which collects the responses to one pre-vote or one election."""

    def __init__(self, state: StateT, pre_vote: bool) -> None:
        assert state.can_campaign()
        self.state = state
        self.pre_vote = pre_vote
        """Whether this is only a pre-vote."""
        self.election_deadline_ms = state.now_ms + (
            state.random_election_timeout_ms() // 2 if pre_vote else state.random_election_duration_ms()
        )
        """The time at which to give up and start a new pre-vote. Pre-votes are retried sooner, because they disrupt no
        other server.
        """
        self._votes: dict[NodeId, bool] = {}
        """Whether each voter granted its vote. Only a voter's first response counts."""

    def deadline_ms(self) -> int:
        return self.election_deadline_ms

    def tick(self) -> bool:
        """Return whether the election has timed out."""
        timed_out = self.state.now_ms >= self.election_deadline_ms
        if timed_out and not self.pre_vote:
            self.state.timing.on_election_timeout()
        return timed_out

    @abstractmethod
    def has_won(self) -> bool:
        """Return whether a quorum has granted its vote. The candidate's own vote counts once it is durable."""

    @abstractmethod
    def has_lost(self) -> bool:
        """Return whether so many voters have rejected the candidate that it can no longer reach a quorum."""

    def _voters_with(self, granted: bool) -> list[NodeId]:
        return [voter for voter, vote in self._votes.items() if vote == granted]


class PreVoteReplica(BaseReplica[StateT]):
    """Base class of replicas that move from follower to pre-candidate, candidate and leader."""

    @abstractmethod
    def _new_follower(self, leader: NodeId | None) -> PreVoteFollower[StateT]: ...

    def _initial_role(self) -> PreVoteFollower[StateT]:
        return self._new_follower(None)

    def _leader_is_alive(self) -> bool:
        role = self._role
        return isinstance(role, BaseLeader) or (isinstance(role, PreVoteFollower) and role.leader_is_alive())

    def _on_peer_disconnected(self, peer: NodeId) -> None:
        role = self._role
        if isinstance(role, PreVoteFollower) and role.leader == peer:
            role.on_leader_disconnected()

    def _check_election_result(self) -> None:
        candidate = self._role
        assert isinstance(candidate, BaseCandidate)
        if candidate.has_lost():
            self._become_follower(None)
        elif candidate.has_won():
            if candidate.pre_vote:
                self._campaign()
            else:
                self._become_leader()

    # --- Role transitions ----------------------------------------------------------------

    def _step_down(self) -> None:
        self._become_follower(None)

    def _become_follower(self, leader: NodeId | None) -> None:
        self._exit_role()
        self._role = self._new_follower(leader)

    def _begin_election(self) -> None:
        """Start a pre-vote, which tests whether this server could win without disrupting the group with a new term."""
        self._exit_role()
        self._role = self._new_candidate(pre_vote=True)
        self._check_election_result()

    def _campaign(self, transfer: bool = False) -> None:
        """Start an election in a new term, after winning a pre-vote or at the leader's request (`transfer`)."""
        self._exit_role()
        self._start_new_term()
        self._role = self._new_candidate(pre_vote=False, transfer=transfer)

    @abstractmethod
    def _start_new_term(self) -> None:
        """Advance to a new term, and vote for this server in it."""

    @abstractmethod
    def _new_candidate(self, pre_vote: bool, transfer: bool = False) -> BaseCandidate[StateT]: ...

    @abstractmethod
    def _become_leader(self) -> None: ...
