"""The Multi-Paxos follower role, which accepts slots in any order, reports gaps and answers `Prepare` with promises.

A follower campaigns if the leader goes silent.

Learners and non-members are followers that do not campaign (see `ReplicaState.can_campaign` for an exception). They
still promise when asked, because a server that has not yet learned of its promotion may be needed to elect a server
that has. Candidates do not count the promises of servers that are not voters.
"""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import NodeId, SnapshotReceived
from quorate.consensus.common.pre_vote import PreVoteFollower
from quorate.consensus.paxos.messages import (
    Accept,
    Accepted,
    AcceptedValue,
    Chosen,
    Missing,
    Prepare,
    Promise,
    ReadIndexRequest,
)
from quorate.consensus.paxos.state import PaxosState


class Follower(PreVoteFollower[PaxosState]):
    """A Multi-Paxos follower, which accepts and acknowledges the leader's values and reports missing slots."""

    # --- Phase 2 -------------------------------------------------------------------------

    def receive_accept(self, message: Accept) -> None:
        """Run phase 2b for each slot in the message. The caller has already checked the ballot and the sender."""
        state, entries = self.state, message.entries
        if state.timing.adopt_extension(message.timeout_extension_ms):
            self.randomize_election_timeout()
        accepted_count = 0
        for entry in entries:
            if not state.accept(entry):
                break
            accepted_count += 1
        state.commit(message.commit_index)
        assert self.leader is not None
        if accepted_count:
            last_index = entries[accepted_count - 1].index
            # If there is no gap, acknowledge the whole log from slot 1, which makes up for any lost responses.
            first_index = 1 if last_index <= state.contiguous_index else entries[0].index
            state.send(self.leader, Accepted(state.promised, message.round, first_index, last_index))
        if state.contiguous_index < message.sent_index:
            state.send(self.leader, Missing(state.promised, message.round, state.contiguous_index + 1))
        elif not entries:
            # Nothing was written, so respond immediately with the durable index. If heartbeat responses waited for a
            # slow disk, the leader might step down.
            last_index = min(state.contiguous_index, state.accepted_index())
            state.send(self.leader, Accepted(state.promised, message.round, 1, last_index))

    def receive_chosen(self, message: Chosen) -> None:
        self.state.commit(message.commit_index)

    def install_snapshot(self, event: SnapshotReceived, configuration: Configuration) -> None:
        state = self.state
        if event.index > state.commit_index:
            state.install_snapshot(event.index, event.index_term, configuration)
        assert self.leader is not None
        state.send(self.leader, Accepted(state.promised, 0, 1, state.commit_index))

    def _commit_read_index(self, index: int) -> None:
        self.state.commit(index)

    def _send_read_index_request(self, leader: NodeId, read_id: int) -> None:
        self.state.send(leader, ReadIndexRequest(self.state.promised, self.read_nonce, read_id))


def send_promise(state: PaxosState, sender: NodeId, message: Prepare) -> None:
    """Run phase 1b: report the accepted values to the candidate, in `Promise` messages of up to `max_message_bytes`."""
    assert message.ballot == state.promised and message.first_index > state.log.base_index
    first_index, end_index = message.first_index, state.log.last_index
    chunk: list[AcceptedValue] = []
    size = 0
    for entry in state.log.between(first_index, end_index):
        if chunk and size + len(entry.payload) > state.config.max_message_bytes:
            last_index = entry.index - 1
            state.send(
                sender,
                Promise(state.promised, state.commit_index, first_index, last_index, False, tuple(chunk)),
            )
            first_index, chunk, size = entry.index, [], 0
        chunk.append(AcceptedValue(entry, state.accepted_ballot(entry)))
        size += len(entry.payload)
    last_index = max(end_index, first_index - 1)
    state.send(sender, Promise(state.promised, state.commit_index, first_index, last_index, True, tuple(chunk)))
