"""The Raft leader role, which appends entries, replicates them and commits those that a quorum has stored."""

from __future__ import annotations

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import NodeId
from quorate.consensus.common.base_leader import BaseLeader
from quorate.consensus.common.progress import Progress, ProgressState
from quorate.consensus.raft.messages import AppendEntries, AppendEntriesRejection, Commit, ReadIndexResponse, TimeoutNow
from quorate.consensus.raft.state import RaftState


class Leader(BaseLeader[RaftState, Progress]):
    """A Raft leader for one term. On creation, it appends a no-op entry and sends it to all peers."""

    def __init__(self, state: RaftState) -> None:
        assert state.promise_is_durable() and state.voted_for == state.node_id
        super().__init__(state)
        for peer in state.peers:
            self._progress_by_id[peer] = self._new_progress(peer, self.noop_index)
        # Only entries of the current term can be committed by counting replicas. Committing this no-op also commits all
        # earlier entries (thesis, section 6.4, step 1).
        self._append(b"")
        self._begin_round()
        for progress in self._progress_by_id.values():
            self._send_next(progress)

    def _new_progress(self, peer: NodeId, next_index: int) -> Progress:
        return Progress(peer, next_index, self.state.config.max_in_flight_bytes)

    # --- Sending entries and heartbeats --------------------------------------------------

    def _append(self, payload: bytes) -> None:
        state = self.state
        state.append(Entry(state.log.last_index + 1, state.term, payload))

    def _send_next(self, progress: Progress, heartbeat: bool = False) -> None:
        """Send one `AppendEntries` that starts at `next_index`, or request a snapshot if that entry is compacted."""
        state = self.state
        previous_index = progress.next_index - 1
        previous_term = state.log.term_at(previous_index)
        if previous_term is None:
            self._request_snapshot(progress)
            return
        entries: tuple[Entry, ...] = ()
        if not heartbeat:
            max_bytes = min(state.config.max_message_bytes, progress.window_bytes)
            entries, size = state.log.read(progress.next_index, max_bytes)
            if entries:
                progress.on_send(progress.next_index, entries[-1].index, size)
        progress.sent_commit_index = min(state.commit_index, previous_index + len(entries))
        state.send(
            progress.peer,
            AppendEntries(
                state.term,
                previous_index,
                previous_term,
                state.commit_index,
                self.rounds.current,
                entries,
                state.timing.extension_ms,
            ),
        )

    def _send_heartbeats(self) -> None:
        """Send every peer an empty `AppendEntries`, which also detects whether earlier messages were lost.

        Peers that are being probed are included, because a peer that drops entries must still stay in contact with its
        leader.
        """
        state = self.state
        for progress in self._progress_by_id.values():
            if progress.state is not ProgressState.SNAPSHOT:
                self._send_next(progress, heartbeat=True)
            if progress.state is ProgressState.SNAPSHOT:
                # All logs match at index 0, so the peer accepts this and responds with its commit index. The response
                # shows when the snapshot has been installed.
                timeout_extension_ms = state.timing.extension_ms
                state.send(
                    progress.peer, AppendEntries(state.term, 0, 0, 0, self.rounds.current, (), timeout_extension_ms)
                )

    def _send_commit(self, progress: Progress) -> None:
        """Send `Commit`, so that the peer's clients need not wait for the next entry or heartbeat."""
        commit_index = min(self.state.commit_index, progress.match_index)
        if commit_index > progress.sent_commit_index:
            progress.sent_commit_index = commit_index
            self.state.send(progress.peer, Commit(self.state.term, commit_index))

    def _send_read_index_response(self, node: NodeId, read_nonce: int, read_id: int, index: int) -> None:
        self.state.send(node, ReadIndexResponse(self.state.term, read_nonce, read_id, index))

    def _send_transfer_request(self, target: NodeId) -> None:
        self.state.send(target, TimeoutNow(self.state.term))

    # --- Handling responses --------------------------------------------------------------

    def receive_rejected(self, sender: NodeId, message: AppendEntriesRejection) -> None:
        """Move `next_index` back to where the logs may match, and probe again (Raft paper, end of section 5.3)."""
        progress = self._progress_by_id.get(sender)
        if progress is None or message.round > self.rounds.current:
            return
        self._record_response(sender, message.round)
        hint_index = self.state.log.find_conflict_by_term(message.hint_index, message.hint_term)
        if progress.on_reject(message.rejected_index, hint_index, message.round):
            self._match_indexes[sender] = progress.match_index
            self._send_next(progress)

    def _advance_commit(self) -> None:
        """Commit the highest entry that a quorum has stored, if it is from this term.

        See the Raft paper, section 5.4.2 and figure 8.
        """
        state = self.state
        quorum_index = state.quorum.highest_quorum_value(self._match_indexes)
        if quorum_index <= state.commit_index or state.log.term_at(quorum_index) != state.term:
            return
        self._commit(quorum_index)
