"""The ZAB follower role, which joins a leader's epoch, adopts its history and acknowledges its proposals.

A follower goes through four stages:

1. While `leader` is `None`, it waits for a leader and starts an election if none appears. The wait is short after
   startup.
2. While `established` is false, it repeats CEPOCH to its chosen leader, whose discovery may still fail.
3. Until it is synchronized, it receives the initial history of the accepted epoch (DIFF, TRUNC or SNAP).
4. Once it is synchronized, its whole log is a prefix of the leader's history.

Learners (ZooKeeper's observers) and non-members are followers that do not start elections. They wait for the leader to
contact them.
"""

from __future__ import annotations

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import NodeId, SnapshotReceived
from quorate.consensus.common.base_follower import BaseFollower
from quorate.consensus.zab.messages import (
    Ack,
    AckLeader,
    Diff,
    LeaderMessage,
    NewLeader,
    OutOfSync,
    Ping,
    Propose,
    ReadIndexRequest,
    Truncate,
    Vote,
)
from quorate.consensus.zab.state import ZabState


class Follower(BaseFollower[ZabState]):
    """A ZAB follower, which synchronizes its log with the leader's history and acknowledges proposals."""

    def __init__(
        self,
        state: ZabState,
        read_nonce: int,
        leader: NodeId | None = None,
        vote: Vote | None = None,
        transfer: bool = False,
    ) -> None:
        """Start following `leader`, if one is given.

        `vote` is the winning vote if an election chose the leader. `transfer` means that the previous leader chose it.
        """
        super().__init__(state, read_nonce, leader)
        self.vote = vote
        self.transfer = transfer
        self.established = False
        """Whether `leader` is confirmed to be the leader of the accepted epoch."""
        self.resend_deadline_ms = 0
        """The time at which to resend CEPOCH."""

    def known_leader(self) -> NodeId | None:
        return self.leader if self.established else None

    def send_follower_info(self) -> None:
        """Send CEPOCH, which asks to join the chosen leader, and schedule its retransmission."""
        assert self.leader is not None and not self.established
        self.resend_deadline_ms = self.state.now_ms + self.state.config.heartbeat_interval_ms
        self.state.send_follower_info(self.leader)

    def on_leader_contact(self) -> None:
        """Record a message from the leader of the accepted epoch, and restart the election timer."""
        self.established = True
        self.reset_election_timer()

    def deadline_ms(self) -> int:
        deadline_ms = super().deadline_ms()
        if self.leader is not None and not self.established:
            deadline_ms = min(deadline_ms, self.resend_deadline_ms)
        return deadline_ms

    def tick(self) -> bool:
        """Resend CEPOCH if it is due, and return whether it is time to start an election."""
        if super().tick():
            return True
        if self.leader is not None and not self.established and self.state.now_ms >= self.resend_deadline_ms:
            self.send_follower_info()
        return False

    # --- Synchronization and broadcast ---------------------------------------------------

    def receive(self, message: LeaderMessage) -> None:
        """Handle DIFF, TRUNC, NEWLEADER, PROPOSE or a ping. The caller has already checked the epoch and the sender."""
        state = self.state
        if isinstance(message, Ping) and state.timing.adopt_extension(message.timeout_extension_ms):
            self.randomize_election_timeout()
        index = message.previous_index
        if index < state.commit_index:
            # Committed entries are known to match the leader's history, so skip them.
            index = state.commit_index
        elif state.log.term_at(index) != message.previous_term:
            self._reject(message)
            return
        appended = False
        if isinstance(message, Truncate):
            self._truncate(index)
        elif not isinstance(message, Ping):
            assert isinstance(message, Diff | NewLeader | Propose), message
            appended = self._append_new_entries(message.entries[index - message.previous_index :])
            index = max(index, message.previous_index + len(message.entries))
        sync_completed = not state.is_synchronized() and state.log.term_at(index) == state.accepted_epoch
        if sync_completed:
            state.accept_history()
        if state.is_synchronized() and isinstance(message, Ping | Propose):
            state.commit(min(message.commit_index, index))
        self._acknowledge(message.round, index, sync_completed, appended)

    def _acknowledge(self, round: int, index: int, sync_completed: bool, appended: bool) -> None:
        """Acknowledge the log up to `index`, with ACK-LD if synchronization has just completed, or else with ACK."""
        state = self.state
        assert self.leader is not None
        if sync_completed:
            state.send(self.leader, AckLeader(state.accepted_epoch, round, index))
            return
        if not appended:
            # Nothing was written, so respond immediately with the durable index. If ping responses waited for a slow
            # disk, the leader might step down.
            index = min(index, state.durable_index)
        state.send(self.leader, Ack(state.accepted_epoch, round, index))

    def _truncate(self, index: int) -> None:
        """Handle TRUNC by discarding the entries after `index`.

        It is stale and ignored once synchronization has finished.
        """
        state = self.state
        if not state.is_synchronized() and state.log.last_index > index:
            state.truncate_from(index + 1)

    def _append_new_entries(self, entries: tuple[Entry, ...]) -> bool:
        """Store entries that follow a matching entry, and return whether any of them was new.

        The log is truncated only on a real conflict. A delayed message can be a prefix of the local log, and the
        entries after it may already have been acknowledged.
        """
        state, matched = self.state, 0
        while matched < len(entries) and state.log.term_at(entries[matched].index) == entries[matched].term:
            matched += 1
        new_entries = entries[matched:]
        if not new_entries or new_entries[0].term < (state.log.term_at(new_entries[0].index - 1) or 0):
            return False  # Either nothing is new, or the epochs decrease, which no correct leader would send.
        if new_entries[0].index <= state.log.last_index:
            state.truncate_from(new_entries[0].index)
        state.append_all(new_entries)
        return True

    def _reject(self, message: LeaderMessage) -> None:
        """Send `OutOfSync` with a conflict hint that skips all local entries whose epoch is above `previous_term`."""
        state = self.state
        hint_index = state.log.find_conflict_by_term(message.previous_index, message.previous_term)
        hint_term = state.log.term_at(hint_index)
        assert hint_term is not None and self.leader is not None
        state.send(
            self.leader,
            OutOfSync(state.accepted_epoch, message.round, message.previous_index, hint_index, hint_term),
        )

    def receive_commit(self, commit_index: int) -> None:
        """Handle COMMIT or UPTODATE."""
        if self.state.is_synchronized():
            self.state.commit(min(commit_index, self.state.log.last_index))

    def install_snapshot(self, event: SnapshotReceived, configuration: Configuration) -> None:
        """Handle SNAP by installing the leader's snapshot unless it is stale, and acknowledge it once it is durable."""
        state = self.state
        index = state.commit_index
        sync_completed = False
        if event.index > index:
            state.install_snapshot(event.index, event.index_term, configuration)
            index = event.index
            sync_completed = not state.is_synchronized() and event.index_term == state.accepted_epoch
            if sync_completed:
                state.accept_history()
        self._acknowledge(0, index, sync_completed, True)

    def _commit_read_index(self, index: int) -> None:
        self.receive_commit(index)

    def _send_read_index_request(self, leader: NodeId, read_id: int) -> None:
        self.state.send(leader, ReadIndexRequest(self.state.accepted_epoch, self.read_nonce, read_id))
