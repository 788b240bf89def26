"""The ZAB leader role, which synchronizes followers, broadcasts proposals and commits those that a quorum stores."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import NodeId
from quorate.consensus.common.base_leader import BaseLeader
from quorate.consensus.common.progress import Progress, ProgressState
from quorate.consensus.zab.messages import (
    Ack,
    AckEpoch,
    Commit,
    Diff,
    NewEpoch,
    NewLeader,
    OutOfSync,
    Ping,
    Propose,
    ReadIndexResponse,
    TransferRequest,
    Truncate,
    UpToDate,
)
from quorate.consensus.zab.state import ZabState


class Leader(BaseLeader[ZabState, Progress]):
    """An established ZAB leader for one epoch, which runs the synchronization and broadcast phases.

    On creation, it appends the no-op entry that serves as NEWLEADER. It sends entries only to peers that have accepted
    the epoch (ACK-E).
    """

    def __init__(self, state: ZabState, acks: Mapping[NodeId, AckEpoch]) -> None:
        """Start synchronizing the followers whose ACK-E messages were collected in `acks` during discovery."""
        assert state.promise_is_durable() and state.promised_to == state.node_id
        super().__init__(state)
        # This no-op entry is NEWLEADER. It belongs to the new epoch, so committing it commits the whole initial
        # history.
        self._append(b"")
        state.accept_history()
        self._begin_round()
        for peer in state.peers:
            if peer in acks:
                self.receive_ack_epoch(peer, acks[peer])
            else:
                self._send_heartbeat(peer)

    def _new_progress(self, peer: NodeId, next_index: int) -> Progress:
        return Progress(peer, next_index, self.state.config.max_in_flight_bytes)

    # --- Synchronization -----------------------------------------------------------------

    def receive_follower_info(self, sender: NodeId) -> None:
        """Respond to CEPOCH from a member that is joining or rejoining this leader."""
        if sender in self.state.peers:
            self.state.send(sender, NewEpoch(self.state.accepted_epoch, True))

    def receive_ack_epoch(self, sender: NodeId, message: AckEpoch) -> None:
        """Handle ACK-E from a joining or rejoining follower by choosing DIFF, TRUNC or SNAP based on its last zxid."""
        if sender not in self.state.peers:
            return
        self._last_contact_ms[sender] = self.state.now_ms
        progress = self._progress_by_id.get(sender)
        if progress is None:
            progress = self._progress_by_id[sender] = self._new_progress(sender, 1)
        elif progress.state is ProgressState.SNAPSHOT:
            return  # The snapshot is in flight or will be retried.
        elif progress.bytes_in_flight:
            # On a slow link, a follower repeats its request to join many times, and each would send the same entries
            # again. If they were lost, the next ping detects it.
            return
        hint_index = self.state.log.find_conflict_by_term(message.index, message.term)
        progress.become_probe(max(progress.match_index, hint_index) + 1)
        self._synchronize(progress, message.index, message.term)

    def _synchronize(self, progress: Progress, index: int, term: int) -> None:
        """Resume after the last entry that can match.

        If the peer's entry (`index`, `term`) lies beyond it, send TRUNC first.
        """
        state = self.state
        previous_index = progress.next_index - 1
        previous_term = state.log.term_at(previous_index)
        if previous_term is None or (previous_index, previous_term) >= (index, term):
            self._send_next(progress)
        else:
            epoch, round = state.accepted_epoch, self.rounds.current
            state.send(progress.peer, Truncate(epoch, round, previous_index, previous_term))
            progress.probe_due = True  # The response to TRUNC triggers DIFF or NEWLEADER.

    # --- Sending entries and heartbeats --------------------------------------------------

    def _append(self, payload: bytes) -> None:
        state = self.state
        state.append(Entry(state.log.last_index + 1, state.accepted_epoch, payload))

    def _broadcast_configuration(self, added: Collection[NodeId]) -> None:
        """Send the new configuration to the existing followers, and ping the `added` members.

        The added members must accept the epoch first.
        """
        for progress in self._progress_by_id.values():
            self._send_entries(progress)
        for peer in added:
            self._send_heartbeat(peer)

    def _send_next(self, progress: Progress) -> None:
        """Send the next entries as DIFF, NEWLEADER or PROPOSE, or request a snapshot if they have been compacted."""
        state = self.state
        first_index = progress.next_index
        term = state.log.term_at(first_index - 1)
        if term is None:
            self._request_snapshot(progress)
            return
        max_bytes = min(state.config.max_message_bytes, progress.window_bytes)
        entries, size = state.log.read(first_index, max_bytes)
        if not entries:
            self._send_heartbeat(progress.peer)
            return
        epoch, round = state.accepted_epoch, self.rounds.current
        if first_index > self.noop_index:
            progress.sent_commit_index = min(state.commit_index, entries[-1].index)
            message = Propose(epoch, round, first_index - 1, term, state.commit_index, entries)
            progress.on_send(first_index, entries[-1].index, size)
            state.send(progress.peer, message)
        elif first_index == self.noop_index:
            progress.on_send(first_index, first_index, 0)
            state.send(progress.peer, NewLeader(epoch, round, first_index - 1, term, entries[:1]))
        else:
            diff_entries = entries[: self.noop_index - first_index]
            size = sum([len(entry.payload) for entry in diff_entries])
            progress.on_send(first_index, diff_entries[-1].index, size)
            state.send(progress.peer, Diff(epoch, round, first_index - 1, term, diff_entries))

    def _send_heartbeats(self) -> None:
        for peer in self.state.peers:
            self._send_heartbeat(peer)

    def _send_heartbeat(self, peer: NodeId) -> None:
        """Send a ping that carries the zxid of the last entry sent, which detects whether earlier messages were lost.

        A peer that has not accepted the epoch or is waiting for a snapshot is pinged at index 0, where all histories
        match. It responds with CEPOCH or with its commit index, which shows when the snapshot has been installed.
        """
        state = self.state
        progress = self._progress_by_id.get(peer)
        index, term, commit_index = 0, 0, 0
        if progress is not None and progress.state is not ProgressState.SNAPSHOT:
            previous_term = state.log.term_at(progress.next_index - 1)
            if previous_term is None:
                self._request_snapshot(progress)
            else:
                index, term, commit_index = progress.next_index - 1, previous_term, state.commit_index
                progress.sent_commit_index = min(commit_index, index)
        epoch, round, timeout_extension_ms = state.accepted_epoch, self.rounds.current, state.timing.extension_ms
        state.send(peer, Ping(epoch, round, index, term, commit_index, timeout_extension_ms))

    def _send_commit(self, progress: Progress) -> None:
        """Send COMMIT, or UPTODATE the first time.

        The peer's clients then need not wait for the next entry or ping.
        """
        state = self.state
        commit_index = min(state.commit_index, progress.match_index)
        if commit_index > progress.sent_commit_index and commit_index >= self.noop_index:
            is_first = progress.sent_commit_index < self.noop_index
            progress.sent_commit_index = commit_index
            message = (
                UpToDate(state.accepted_epoch, commit_index) if is_first else Commit(state.accepted_epoch, commit_index)
            )
            state.send(progress.peer, message)

    def _send_read_index_response(self, node: NodeId, read_nonce: int, read_id: int, index: int) -> None:
        self.state.send(node, ReadIndexResponse(self.state.accepted_epoch, read_nonce, read_id, index))

    def _send_transfer_request(self, target: NodeId) -> None:
        self.state.send(target, TransferRequest(self.state.accepted_epoch))

    # --- Handling responses --------------------------------------------------------------

    def receive_ack(self, sender: NodeId, message: Ack) -> None:
        """Handle ACK and ACK-LD, both of which report how far the peer's history matches the leader's."""
        if sender in self._progress_by_id:
            self.on_ack(sender, message.round, message.index)
        elif sender in self.state.peers and message.round <= self.rounds.current:
            # The peer accepted the epoch, but its ACK-E was lost. Ask for it again.
            self._record_response(sender, message.round)
            self.state.send(sender, NewEpoch(self.state.accepted_epoch, True))

    def receive_out_of_sync(self, sender: NodeId, message: OutOfSync) -> None:
        """Move `next_index` back to where the histories may match, and synchronize again."""
        progress = self._progress_by_id.get(sender)
        if progress is None or message.round > self.rounds.current:
            return
        self._record_response(sender, message.round)
        hint_index = self.state.log.find_conflict_by_term(message.hint_index, message.hint_term)
        if progress.on_reject(message.rejected_index, hint_index, message.round):
            self._match_indexes[sender] = progress.match_index
            self._synchronize(progress, message.hint_index, message.hint_term)

    def _advance_commit(self) -> None:
        """Commit the entries that a quorum has stored, provided that they include the NEWLEADER entry.

        Only a follower that has that entry has finished synchronization.
        """
        state = self.state
        quorum_index = state.quorum.highest_quorum_value(self._match_indexes)
        if quorum_index <= state.commit_index or quorum_index < self.noop_index:
            return
        self._commit(quorum_index)
