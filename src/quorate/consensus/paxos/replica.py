"""The Multi-Paxos replica, which dispatches messages to the current role and performs the role transitions.

```text
          election timeout                 pre-vote won            a quorum promised
Follower -----------------> pre-candidate -------------> Candidate -----------------> Leader
  ^  |                           |                         ^   |                        |
  |  +------- TimeoutNow --------|-------------------------+   |                        |
  |                              |                             |                        |
  +------------------------------+-----------------------------+------------------------+
        another leader or a higher ballot appears, or a quorum rejects or is unreachable
```

A pre-candidate is a `Candidate` with `pre_vote` set. The transitions that Multi-Paxos shares with Raft are in
`PreVoteReplica`.
"""

from __future__ import annotations

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import NodeId, Receive, ReplicaConfig
from quorate.consensus.common.pre_vote import PreVoteReplica
from quorate.consensus.common.state import QuorumFactory
from quorate.consensus.paxos.ballots import owner_of, round_of
from quorate.consensus.paxos.candidate import Candidate
from quorate.consensus.paxos.follower import Follower, send_promise
from quorate.consensus.paxos.leader import Leader
from quorate.consensus.paxos.messages import (
    Accept,
    Accepted,
    Chosen,
    Missing,
    PaxosMessage,
    Prepare,
    PreVote,
    PreVoteResponse,
    Promise,
    ReadIndexRequest,
    ReadIndexResponse,
    Rejected,
    TimeoutNow,
    is_valid,
)
from quorate.consensus.paxos.state import PaxosState


class PaxosReplica(PreVoteReplica[PaxosState]):
    """One server's sans-I/O Multi-Paxos replica for one group, which routes messages and switches between roles."""

    _MIN_SNAPSHOT_TERM = 0  # A snapshot can end at a void entry, which has term 0.

    def __init__(
        self,
        config: ReplicaConfig,
        recovered: RecoveredState,
        random: RandomSource,
        now_ms: int,
        quorum_of: QuorumFactory = Configuration.quorum,
    ) -> None:
        """Restore the replica from `recovered`.

        `quorum_of` maps a configuration to its quorum rule, by default a majority.
        """
        super().__init__(PaxosState(config, recovered, random, now_ms, quorum_of))

    def _protocol_state(self) -> dict[str, int | str]:
        state, role = self._state, self._role
        role_name = self._leadership().role.value
        if isinstance(role, Candidate) and role.pre_vote:
            role_name = "pre-candidate"
        return {"ballot": f"{round_of(state.promised)}.{owner_of(state.promised)}", "state": role_name}

    # --- Message dispatch ----------------------------------------------------------------

    def _receive(self, event: Receive) -> None:
        state, sender, message = self._state, event.sender, event.message
        assert isinstance(message, PaxosMessage), message
        # Process messages from non-members too. A server that is not yet in the local configuration may be the leader
        # or may need this promise. Its responses do not count toward quorums.
        if sender == state.node_id or not is_valid(message):
            return
        if message.ballot > state.promised and self._is_implausible_term(sender, message.ballot):
            return
        if message.ballot != state.promised:
            self._receive_other_ballot(sender, message)
        elif isinstance(message, ReadIndexRequest):
            if isinstance(self._role, Leader):
                self._role.receive_read_index_request(sender, event.incarnation, message.read_nonce, message.read_id)
        elif not isinstance(message, Promise):
            self._receive_current_ballot(sender, message)
        elif isinstance(self._role, Candidate):
            self._role.receive_promise(sender, event.incarnation, message)
            self._check_election_result()

    def _receive_current_ballot(self, sender: NodeId, message: PaxosMessage) -> None:
        """Dispatch a message that carries the promised ballot, which is the common case."""
        if isinstance(message, Accepted):
            if isinstance(self._role, Leader):
                self._role.on_ack(sender, message.round, message.last_index, message.first_index)
        elif isinstance(message, Accept):
            follower = self._follow(sender, message.ballot)
            if follower is not None:
                follower.receive_accept(message)
        elif isinstance(message, Chosen):
            follower = self._follow(sender, message.ballot)
            if follower is not None:
                follower.receive_chosen(message)
        elif isinstance(message, TimeoutNow):
            if self._follow(sender, message.ballot) is not None and self._state.is_voter:
                self._campaign(transfer=True)
        elif isinstance(message, PreVote | PreVoteResponse | Prepare | Rejected):
            self._receive_election_message(sender, message)
        else:
            self._receive_role_message(sender, message)

    def _receive_other_ballot(self, sender: NodeId, message: PaxosMessage) -> None:
        """Dispatch a message whose ballot is not the promised one.

        Replication responses and forwarded reads are stale and are ignored.
        """
        state = self._state
        if isinstance(message, PreVote | PreVoteResponse | Prepare | Rejected):
            if not (isinstance(message, PreVote) or (isinstance(message, PreVoteResponse) and message.granted)):
                state.observe_ballot(message.ballot)
            self._receive_election_message(sender, message)
        elif isinstance(message, Accept | Chosen | TimeoutNow):
            if message.ballot > state.promised:
                if self._follow(sender, message.ballot) is not None:
                    self._receive_current_ballot(sender, message)
            elif isinstance(message, Accept):
                state.send(sender, Rejected(state.promised, message.ballot))

    def _receive_election_message(
        self, sender: NodeId, message: PreVote | PreVoteResponse | Prepare | Rejected
    ) -> None:
        if isinstance(message, PreVote):
            self._receive_pre_vote(sender, message)
        elif isinstance(message, Prepare):
            self._receive_prepare(sender, message)
        elif isinstance(message, Rejected):
            self._receive_rejected(sender, message)
        elif isinstance(self._role, Candidate):
            self._role.receive_pre_vote_response(sender, message)
            self._check_election_result()

    def _receive_role_message(self, sender: NodeId, message: PaxosMessage) -> None:
        """Dispatch `Missing` and `ReadIndexResponse`.

        One that does not apply to the current role is stale and is ignored.
        """
        role = self._role
        if isinstance(role, Leader):
            if isinstance(message, Missing):
                role.receive_missing(sender, message)
        elif isinstance(role, Follower) and isinstance(message, ReadIndexResponse):
            role.receive_read_index_response(message.read_nonce, message.read_id, message.index)

    def _receive_pre_vote(self, sender: NodeId, message: PreVote) -> None:
        """Tell the sender whether this server would promise its ballot.

        The request is ignored while the leader is alive.
        """
        state = self._state
        if self._leader_is_alive():
            return
        granted = message.ballot > state.promised and self._has_slots_from(message.commit_index + 1)
        state.send(sender, PreVoteResponse(message.ballot if granted else state.promised, granted))

    def _receive_prepare(self, sender: NodeId, message: Prepare) -> None:
        """Promise the ballot unless a higher one has been promised (phase 1b; Paxos Made Simple, section 2.2, P1a)."""
        state, role = self._state, self._role
        if owner_of(message.ballot) != sender or (not message.transfer and self._leader_is_alive()):
            return
        is_duplicate = message.ballot == state.promised and isinstance(role, Follower) and role.leader is None
        if (message.ballot <= state.promised and not is_duplicate) or not self._has_slots_from(message.first_index):
            state.send(sender, Rejected(state.promised, message.ballot))
            return
        if not is_duplicate:
            state.promise(message.ballot)
            self._become_follower(None)
        assert isinstance(self._role, Follower)
        self._role.wait_for_election()
        send_promise(state, sender, message)

    def _has_slots_from(self, first_index: int) -> bool:
        """Return whether the slots from `first_index` on are still in memory.

        If not, the candidate needs a snapshot.
        """
        return first_index > self._state.log.base_index

    def _receive_rejected(self, sender: NodeId, message: Rejected) -> None:
        """Handle a rejection of the current ballot.

        A leader steps down if a higher ballot was promised, and a candidate counts the rejection.
        """
        role, promised = self._role, self._state.promised
        if message.rejected_ballot != promised:
            return
        if isinstance(role, Leader) and message.ballot > promised:
            self._become_follower(None)
        elif isinstance(role, Candidate):
            role.receive_rejected(sender)
            self._check_election_result()

    # --- Role transitions ----------------------------------------------------------------

    def _follow(self, sender: NodeId, ballot: int) -> Follower | None:
        """Accept `sender` as the leader of `ballot`, which is at least the promised ballot.

        Return `None` if the ballot does not belong to the sender.
        """
        state, role = self._state, self._role
        if owner_of(ballot) != sender:
            return None
        if ballot == state.promised and isinstance(role, Follower):
            role.on_leader_contact(sender)
            return role
        if ballot > state.promised:
            state.promise(ballot)
        self._become_follower(sender)
        assert isinstance(self._role, Follower)
        return self._role

    def _follow_snapshot_sender(self, sender: NodeId, term: int) -> Follower | None:
        return self._follow(sender, term) if term >= self._state.promised else None

    def _new_follower(self, leader: NodeId | None) -> Follower:
        return Follower(self._state, self._read_nonce, leader)

    def _start_new_term(self) -> None:
        self._state.promise(self._state.next_ballot())

    def _new_candidate(self, pre_vote: bool, transfer: bool = False) -> Candidate:
        return Candidate(self._state, pre_vote, transfer)

    def _become_leader(self) -> None:
        candidate = self._role
        assert isinstance(candidate, Candidate) and candidate.has_won()
        self._role = Leader(self._state, candidate.proposals(), candidate.commit_index(), candidate.promises)
