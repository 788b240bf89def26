"""The Raft replica, which dispatches messages to the current role and performs the role transitions.

```text
          election timeout                 pre-vote won              election won
Follower -----------------> pre-candidate -------------> Candidate --------------> Leader
  ^  |                           |                         ^   |                     |
  |  +------- TimeoutNow --------|-------------------------+   |                     |
  |                              |                             |                     |
  +------------------------------+-----------------------------+---------------------+
        another leader or a higher term appears, or a quorum rejects or is unreachable
```

A pre-candidate is a `Candidate` with `pre_vote` set. The transitions that Raft shares with Multi-Paxos are in
`PreVoteReplica`.
"""

from __future__ import annotations

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import NodeId, Receive, ReplicaConfig
from quorate.consensus.common.pre_vote import PreVoteReplica
from quorate.consensus.raft.candidate import Candidate
from quorate.consensus.raft.follower import Follower
from quorate.consensus.raft.leader import Leader
from quorate.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesResponse,
    Commit,
    RaftMessage,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
    is_valid,
)
from quorate.consensus.raft.state import RaftState


class RaftReplica(PreVoteReplica[RaftState]):
    """One server's sans-I/O Raft replica for one group, which routes messages and switches between roles."""

    def __init__(self, config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> None:
        super().__init__(RaftState(config, recovered, random, now_ms))
        self._yielded_term = -1

    def _protocol_state(self) -> dict[str, int | str]:
        state, role = self._state, self._role
        role_name = self._leadership().role.value
        if isinstance(role, Candidate) and role.pre_vote:
            role_name = "pre-candidate"
        return {"term": state.term, "voted_for": -1 if state.voted_for is None else state.voted_for, "state": role_name}

    # --- Message dispatch ----------------------------------------------------------------

    def _receive(self, event: Receive) -> None:
        state, sender, message = self._state, event.sender, event.message
        assert isinstance(message, RaftMessage), message
        # Process messages from non-members too. A server that is not yet in the local configuration may be the leader
        # or may need this vote (thesis, section 4.1). Its responses do not count toward quorums.
        if sender == state.node_id or not is_valid(message):
            return
        if message.term > state.term and self._is_implausible_term(sender, message.term):
            return
        if isinstance(message, RequestVote):
            self._receive_vote_request(sender, message)
            return
        if message.term != state.term:
            if message.term < state.term:
                self._reject_stale(sender, message)
                return
            if isinstance(message, RequestVoteResponse) and message.pre_vote and message.granted:
                # A granted pre-vote carries a term that no server has entered yet, so do not adopt it.
                if isinstance(self._role, Candidate) and message.term == state.term + 1:
                    self._receive_vote(sender, message)
                return
            self._enter_term(message.term, sender if isinstance(message, AppendEntries | Commit | TimeoutNow) else None)
        self._receive_current_term(sender, event.incarnation, message)

    def _receive_current_term(self, sender: NodeId, incarnation: str, message: RaftMessage) -> None:
        """Dispatch a message of the current term.

        A message that does not apply to the current role is stale and is ignored.
        """
        state = self._state
        if isinstance(message, AppendEntries):
            follower = self._follow(sender)
            if follower is not None:
                follower.receive_append_entries(message)
        elif isinstance(message, Commit):
            follower = self._follow(sender)
            if follower is not None:
                follower.receive_commit(message)
        elif isinstance(message, RequestVoteResponse):
            self._receive_vote(sender, message)
        elif isinstance(message, TimeoutNow):
            if state.is_voter and self._follow(sender) is not None:
                self._campaign(transfer=True)
        elif isinstance(message, ReadIndexResponse):
            if isinstance(self._role, Follower):
                self._role.receive_read_index_response(message.read_nonce, message.read_id, message.index)
        elif isinstance(self._role, Leader):
            if isinstance(message, AppendEntriesResponse):
                self._role.on_ack(sender, message.round, message.match_index)
            elif isinstance(message, AppendEntriesRejection):
                self._role.receive_rejected(sender, message)
            elif isinstance(message, ReadIndexRequest):
                self._role.receive_read_index_request(sender, incarnation, message.read_nonce, message.read_id)

    def _reject_stale(self, sender: NodeId, message: RaftMessage) -> None:
        """Reject `AppendEntries` from an earlier term, so that the old leader steps down.

        Other stale messages are ignored.
        """
        if isinstance(message, AppendEntries):
            self._state.send(sender, AppendEntriesRejection(self._state.term, 0, message.previous_index, 0, 0))

    def _receive_vote_request(self, sender: NodeId, message: RequestVote) -> None:
        """Handle `RequestVote` (thesis, figure 3.1), with the live-leader rule (section 4.2.3) and pre-vote (section
        9.6).
        """
        state = self._state
        if message.term > state.term and not message.transfer and self._leader_is_alive():
            return
        if message.term > state.term and not message.pre_vote:
            self._enter_term(message.term, None)
        granted = self._can_grant_vote(sender, message)
        if granted and not message.pre_vote:
            if isinstance(self._role, Candidate):
                self._become_follower(None)
            assert isinstance(self._role, Follower)
            state.vote_for(sender)
            self._role.wait_for_election()
        elif granted:
            self._break_tie(sender)
        term = message.term if granted else state.term
        state.send(sender, RequestVoteResponse(term, granted, message.pre_vote))

    def _break_tie(self, rival: NodeId) -> None:
        """On slow links, let only the higher ID continue if two pre-votes cross, because both would split the vote.

        Random timeouts rarely collide on fast links. A server yields once per term, as its rival may be unable to win.
        """
        state, role = self._state, self._role
        should_yield = state.timing.extension_ms > 0 and rival > state.node_id and self._yielded_term != state.term
        if should_yield and isinstance(role, Candidate) and role.pre_vote:
            role.has_yielded, self._yielded_term = True, state.term

    def _can_grant_vote(self, sender: NodeId, message: RequestVote) -> bool:
        """Return whether `sender` may have this server's vote.

        A server grants one vote per term, and only to a candidate whose log is at least as up to date as its own (Raft
        paper, section 5.4.1).
        """
        state, role = self._state, self._role
        if message.term < state.term:
            return False
        if message.term == state.term:
            if state.voted_for not in (None, sender):
                return False
            if isinstance(role, Follower) and role.leader not in (None, sender):
                return False
        return (message.last_term, message.last_index) >= (state.log.last_term, state.log.last_index)

    def _receive_vote(self, sender: NodeId, message: RequestVoteResponse) -> None:
        role = self._role
        if isinstance(role, Candidate):
            role.receive_vote(sender, message)
            self._check_election_result()

    # --- Role transitions ----------------------------------------------------------------

    def _enter_term(self, term: int, leader: NodeId | None) -> None:
        """Adopt a higher term and become a follower in it."""
        self._state.enter_term(term)
        self._become_follower(leader)

    def _follow(self, sender: NodeId) -> Follower | None:
        """Accept `sender` as the leader of the current term.

        Return `None` if the term already has a different leader.
        """
        role = self._role
        if isinstance(role, Follower):
            if role.leader is None or role.leader == sender:
                role.on_leader_contact(sender)
                return role
            return None
        if isinstance(role, Candidate):
            self._become_follower(sender)
            assert isinstance(self._role, Follower)
            return self._role
        return None

    def _follow_snapshot_sender(self, sender: NodeId, term: int) -> Follower | None:
        if term < self._state.term:
            return None
        if term > self._state.term:
            self._enter_term(term, sender)
        return self._follow(sender)

    def _new_follower(self, leader: NodeId | None) -> Follower:
        return Follower(self._state, self._read_nonce, leader)

    def _start_new_term(self) -> None:
        state = self._state
        state.enter_term(state.term + 1)
        state.vote_for(state.node_id)

    def _new_candidate(self, pre_vote: bool, transfer: bool = False) -> Candidate:
        return Candidate(self._state, pre_vote, transfer)

    def _become_leader(self) -> None:
        assert isinstance(self._role, Candidate) and self._role.has_won()
        self._role = Leader(self._state)
