"""The Raft follower role, which stores the leader's entries and campaigns if the leader goes silent.

Learners and non-members are followers that do not campaign (see `ReplicaState.can_campaign` for an exception). They
still vote when asked, because a server that has not yet learned of its promotion may be needed to elect a server that
has. Candidates do not count the votes of servers that are not voters.
"""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import NodeId, SnapshotReceived
from quorate.consensus.common.pre_vote import PreVoteFollower
from quorate.consensus.raft.messages import (
    AppendEntries,
    AppendEntriesRejection,
    AppendEntriesResponse,
    Commit,
    ReadIndexRequest,
)
from quorate.consensus.raft.state import RaftState


class Follower(PreVoteFollower[RaftState]):
    """A Raft follower, which appends the leader's entries to its log and acknowledges them."""

    # --- Log replication -----------------------------------------------------------------

    def receive_append_entries(self, message: AppendEntries) -> None:
        """Handle `AppendEntries` (thesis, figure 3.1). The caller has already checked the term and the sender."""
        state = self.state
        if state.timing.adopt_extension(message.timeout_extension_ms):
            self.randomize_election_timeout()
        previous_index, entries = message.previous_index, message.entries
        if previous_index < state.commit_index:
            # Committed entries are known to match the leader's log, so skip them.
            entries = entries[state.commit_index - previous_index :]
            previous_index = state.commit_index
        elif state.log.term_at(previous_index) != message.previous_term:
            self._reject(message)
            return
        last_new_index = previous_index + len(entries)
        appended = bool(entries) and self._append_new_entries(previous_index, message, len(entries))
        state.commit(min(message.commit_index, last_new_index))
        if not appended:
            # Nothing was written, so respond immediately with the durable index. If heartbeat responses waited for a
            # slow disk, the leader might step down.
            last_new_index = min(last_new_index, state.durable_index)
        assert self.leader is not None
        state.send(self.leader, AppendEntriesResponse(state.term, message.round, last_new_index))

    def _append_new_entries(self, previous_index: int, message: AppendEntries, count: int) -> bool:
        """Store the message's last `count` entries, which follow `previous_index`.

        Return `False` if all were already present.
        """
        state = self.state
        entries = message.entries[len(message.entries) - count :]
        matched = 0
        if previous_index < state.log.last_index:
            # Truncate only on a real conflict. A delayed message can be a prefix of the local log, and the entries
            # after it may already have been acknowledged.
            while matched < count and state.log.term_at(entries[matched].index) == entries[matched].term:
                matched += 1
            if matched < count and entries[matched].index <= state.log.last_index:
                state.truncate_from(entries[matched].index)
        state.append_all(entries[matched:])
        return matched < count

    def _reject(self, message: AppendEntries) -> None:
        """Reject the message with a conflict hint that skips all local entries whose term is above `previous_term`."""
        state = self.state
        hint_index = state.log.find_conflict_by_term(message.previous_index, message.previous_term)
        hint_term = state.log.term_at(hint_index)
        assert hint_term is not None and self.leader is not None
        state.send(
            self.leader,
            AppendEntriesRejection(state.term, message.round, message.previous_index, hint_index, hint_term),
        )

    def receive_commit(self, message: Commit) -> None:
        self.state.commit(min(message.commit_index, self.state.log.last_index))

    def install_snapshot(self, event: SnapshotReceived, configuration: Configuration) -> None:
        state = self.state
        index = state.commit_index
        if event.index > index:
            state.install_snapshot(event.index, event.index_term, configuration)
            index = event.index
        assert self.leader is not None
        state.send(self.leader, AppendEntriesResponse(state.term, 0, index))

    def _commit_read_index(self, index: int) -> None:
        # Only the leader creates entries of this term, so the logs match up to such an entry.
        if self.state.log.term_at(index) == self.state.term:
            self.state.commit(index)

    def _send_read_index_request(self, leader: NodeId, read_id: int) -> None:
        self.state.send(leader, ReadIndexRequest(self.state.term, self.read_nonce, read_id))
