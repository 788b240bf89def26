"""Leader logic that all protocols share: heartbeats, reads, replication, membership changes and transfer.

Each protocol extends `BaseLeader` with its replication messages and its commit rule.

A new leader first appends a *no-op entry*. Committing it also commits all earlier entries, so from then on the leader's
commit index is up to date and it can serve reads. The leader is *ready* for proposals once the no-op entry has been
delivered for applying.

The leader keeps three values for each member, including itself, and evaluates each against the quorum rule. The match
index determines the commit index. The latest acknowledged heartbeat round confirms linearizable reads (see
`read_index`). The time of last contact makes the leader step down when it loses its quorum, which is known as
check-quorum.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.replica import NodeId, ReadIndexConfirmed, Rejection, SendSnapshot
from quorate.consensus.common.config_history import add_learners_first, enter_joint, is_valid_target, leave_joint
from quorate.consensus.common.progress import Progress, ProgressState
from quorate.consensus.common.read_index import HeartbeatRounds, PendingRead
from quorate.consensus.common.state import ReplicaState

StateT = TypeVar("StateT", bound=ReplicaState)
ProgressT = TypeVar("ProgressT", bound=Progress)

_NO_PENDING_INDEX: Final = 1 << 63
"""A sentinel that is greater than every log index."""


@dataclass(frozen=True, slots=True)
class PendingTransfer:
    """A leadership transfer to `target` that is in progress and will be abandoned at `deadline_ms`."""

    target: NodeId
    deadline_ms: int


class BaseLeader(Generic[StateT, ProgressT]):
    """Base class of the leader role, which replicates entries, confirms reads and changes the membership.

    An instance lasts for one term. The subclass's constructor appends the no-op entry at `noop_index`.
    """

    def __init__(self, state: StateT) -> None:
        self.state = state
        self.noop_index = state.log.last_index + 1
        self.uncommitted_bytes = 0
        self.rounds = HeartbeatRounds()
        self.heartbeat_deadline_ms = self._next_heartbeat_ms()
        """The time at which the next heartbeat is due."""
        timing = state.timing
        self._first_quorum_check_ms = state.now_ms + timing.election_timeout_ms * timing.election_multiplier()
        """The voters get as long for their first response as they had for their votes. After slow elections, they are
        often still syncing the votes of other groups, and each leader that stepped down would cause further such syncs.
        """
        self.transfer: PendingTransfer | None = None
        self.successors: tuple[NodeId, ...] = ()
        self._pending_config_index = self.noop_index if state.is_config_change_pending() else _NO_PENDING_INDEX
        """When this index is committed, the latest configuration is committed too, and the membership change can
        continue.
        """
        self._commit_at_last_heartbeat = state.commit_index
        """The commit index at the time of the last heartbeat."""
        # These maps are the inputs of quorum calculations, so they include this node.
        self._match_indexes: dict[NodeId, int] = {state.node_id: state.accepted_index()}
        self._acked_rounds: dict[NodeId, int] = {state.node_id: 0}
        self._last_contact_ms: dict[NodeId, int] = {state.node_id: state.now_ms}
        self._progress_by_id: dict[NodeId, ProgressT] = {}
        """The replication progress of each peer that receives entries."""
        for peer in state.peers:
            self._add_peer(peer)

    def is_ready(self) -> bool:
        """Return whether all entries that earlier leaders committed have been delivered for applying."""
        return self.state.delivered_index >= self.noop_index

    def peer_match_indexes(self) -> dict[NodeId, int]:
        return {peer: self._match_indexes[peer] for peer in self.state.peers}

    def caught_up_peers(self) -> tuple[NodeId, ...]:
        """Return the responsive peers that have all entries that were committed at the last heartbeat."""
        return tuple(filter(self._has_caught_up, self.state.peers))

    def fail_reads(self) -> None:
        """Fail all pending reads, because this node is no longer the leader."""
        for read in self.rounds.fail_all():
            if read.read_nonce is None:
                self.state.effects.reads_failed.append(read.read_id)
            else:
                self._send_read_index_response(read.node, read.read_nonce, read.read_id, -1)

    # --- Heartbeats and linearizable reads -----------------------------------------------

    def _next_heartbeat_ms(self) -> int:
        """Return the next multiple of the heartbeat interval.

        This alignment lets the heartbeats of all groups on a node share one frame per peer.
        """
        interval_ms = self.state.config.heartbeat_interval_ms
        return (self.state.now_ms // interval_ms + 1) * interval_ms

    def tick(self) -> bool:
        """Send heartbeats if they are due, and return `False` if this leader must step down.

        A leader steps down if it has had no contact with a quorum for an election timeout, or if it is no longer a
        voter and its leadership transfer has timed out.
        """
        state = self.state
        if state.now_ms < self.heartbeat_deadline_ms:
            return True
        self._last_contact_ms[state.node_id] = state.now_ms
        if state.now_ms >= self._first_quorum_check_ms and (
            state.now_ms - state.quorum.phase_2.highest_quorum_value(self._last_contact_ms)
            >= state.timing.election_timeout_ms
        ):
            return False
        if self.transfer is not None and state.now_ms >= self.transfer.deadline_ms:
            self.transfer = None
            if not state.is_voter and not state.is_config_change_pending():
                return False
        self.heartbeat_deadline_ms = self._next_heartbeat_ms()
        self._commit_at_last_heartbeat = state.commit_index
        state.timing.on_heartbeat()
        for progress in self._progress_by_id.values():
            progress.probe_due = True
        self._begin_round()
        self._send_heartbeats()
        if self.transfer is not None:
            self._maybe_trigger_transfer()
        return True

    def on_wake(self, heard_ms: Mapping[NodeId, int]) -> None:
        """Count node heartbeats as contact for check-quorum. They acknowledge no heartbeat round."""
        for peer in self.state.peers:
            if peer in heard_ms:
                self._last_contact_ms[peer] = max(self._last_contact_ms[peer], heard_ms[peer])

    def request_read_index(self, read: PendingRead) -> None:
        """Queue a read until a quorum acknowledges a heartbeat round that starts after this call."""
        self.rounds.add_read(read)
        self._maybe_begin_read_round()

    def receive_read_index_request(self, sender: NodeId, incarnation: str, read_nonce: int, read_id: int) -> None:
        """Confirm a follower's read at once if it forms a quorum with this leader, or else queue the read for a round.

        The caller has checked that the request is from this term, so the sender had not helped to elect another leader
        when its read arrived. The request may have been delayed for any time, so it proves nothing about other reads
        and is not recorded as a response. Requests from non-members are ignored.
        """
        state = self.state
        if sender not in state.peers:
            return
        # A node that lost its disk has a new incarnation, and may have forgotten a vote in a later term.
        is_voter = state.configuration.voter_incarnation(sender) == incarnation
        if is_voter and state.quorum.phase_2.is_quorum((state.node_id, sender)) and self._is_noop_committed():
            self._send_read_index_response(sender, read_nonce, read_id, state.commit_index)
        else:
            self.request_read_index(PendingRead(read_id, sender, read_nonce))

    def _is_noop_committed(self) -> bool:
        return self.state.commit_index >= self.noop_index

    def _maybe_begin_read_round(self) -> None:
        """Start a heartbeat round for waiting reads, if the no-op is committed and no other reads are in flight."""
        if self._is_noop_committed() and self.rounds.needs_round():
            self._begin_round()
            self._send_heartbeats()

    def _begin_round(self) -> None:
        """Start a new heartbeat round, which all later messages carry, and count this node's own acknowledgement."""
        state = self.state
        index = state.commit_index if self._is_noop_committed() else None
        self._acked_rounds[state.node_id] = self.rounds.begin(state.now_ms, index)
        self._confirm_rounds()

    def _confirm_rounds(self) -> None:
        """Confirm the reads of all rounds that a quorum has acknowledged, and record the round-trip time.

        A node that acknowledges a round had not helped to elect another leader when the round began. A phase 2 quorum
        of such nodes is sufficient, because it intersects every phase 1 quorum.
        """
        state, rounds = self.state, self.rounds
        previous_contact_ms = rounds.contact_ms
        confirmed_reads = rounds.confirm(state.quorum.phase_2.highest_quorum_value(self._acked_rounds))
        if rounds.contact_ms is not None and rounds.contact_ms != previous_contact_ms:
            state.timing.record_round_trip(state.now_ms - rounds.contact_ms)
        for read, index in confirmed_reads:
            if read.read_nonce is None:
                state.effects.reads_confirmed.append(ReadIndexConfirmed(read.read_id, index))
            else:
                self._send_read_index_response(read.node, read.read_nonce, read.read_id, index)

    def _record_response(self, sender: NodeId, acked_round: int) -> None:
        """Record a response in the current term, which shows that the sender had not moved on to a later term."""
        self._last_contact_ms[sender] = self.state.now_ms
        if acked_round > self._acked_rounds[sender]:
            self._acked_rounds[sender] = acked_round
            self._confirm_rounds()
            self._maybe_begin_read_round()

    @abstractmethod
    def _send_read_index_response(self, node: NodeId, read_nonce: int, read_id: int, index: int) -> None:
        """Send the result of a forwarded read to a follower. An index of -1 means that the read failed."""

    @abstractmethod
    def _send_heartbeats(self) -> None:
        """Send every peer a message that has no entries and carries the current heartbeat round."""

    # --- Sending entries -----------------------------------------------------------------

    def propose(self, payload: bytes) -> Rejection | None:
        """Append a command batch and replicate it, or return the reason for rejecting it."""
        if not self.is_ready():
            return Rejection.NOT_LEADER
        if self.transfer is not None:
            return Rejection.TRANSFERRING
        size = len(payload)
        if self.uncommitted_bytes and self.uncommitted_bytes + size > self.state.config.max_uncommitted_bytes:
            return Rejection.OVERLOADED
        self.uncommitted_bytes += size
        self._propose(payload)
        return None

    def _propose(self, payload: bytes) -> None:
        self._append(payload)
        for progress in self._progress_by_id.values():
            self._send_entries(progress)

    @abstractmethod
    def _append(self, payload: bytes) -> None:
        """Append an entry of the current term to the log."""

    def _send_entries(self, progress: ProgressT) -> None:
        """Send the peer as many of its missing entries as its flow control window allows."""
        last_index = self.state.log.last_index
        while progress.state is ProgressState.REPLICATE and progress.next_index <= last_index and progress.can_send():
            self._send_next(progress)

    @abstractmethod
    def _send_next(self, progress: ProgressT) -> None:
        """Send one message with any entries from `next_index` on, or request a snapshot if they have been compacted."""

    def _request_snapshot(self, progress: ProgressT) -> None:
        progress.become_snapshot()
        self.state.effects.snapshots.append(SendSnapshot(progress.peer, self.state.current_term))

    @abstractmethod
    def _send_commit(self, progress: ProgressT) -> None:
        """Send the commit index now, so that the peer's clients need not wait for the next entry or heartbeat."""

    # --- Handling responses --------------------------------------------------------------

    def on_ack(self, sender: NodeId, acked_round: int, last_index: int, first_index: int = 1) -> None:
        """Handle a peer's acknowledgement of the entries from `first_index` to `last_index`.

        This confirms reads, updates the peer's progress, advances the commit index, sends more entries and continues a
        pending leadership transfer, in that order.
        """
        state = self.state
        progress = self._progress_by_id.get(sender)
        if progress is None or last_index > state.log.last_index or acked_round > self.rounds.current:
            return  # The sender is no longer a member, or the message is invalid.
        self._record_response(sender, acked_round)
        advanced = progress.on_ack(first_index, last_index, acked_round, state.log.last_index)
        if progress.state is ProgressState.SNAPSHOT:
            if progress.match_index >= state.log.base_index:
                progress.become_replicate()
            elif progress.snapshot_retry_ms is not None and progress.snapshot_retry_ms <= state.now_ms:
                self._request_snapshot(progress)
        if advanced:
            self._match_indexes[sender] = progress.match_index
            self._advance_commit()
            if self._progress_by_id.get(sender) is not progress:
                return  # This acknowledgement completed the sender's removal from the group.
        if progress.state is ProgressState.PROBE and progress.probe_due and last_index == progress.next_index - 1:
            progress.on_probe_point_confirmed()
            self._send_next(progress)
        if progress.next_index <= state.log.last_index:
            self._send_entries(progress)
        if progress.sent_commit_index < state.commit_index:
            self._send_commit(progress)
        if advanced and self.transfer is not None and self.transfer.target == sender:
            self._maybe_trigger_transfer()

    def on_persisted(self) -> None:
        """Count the newly durable part of the leader's own log toward the commit index."""
        state = self.state
        self._match_indexes[state.node_id] = state.accepted_index()
        self._advance_commit()

    def on_snapshot_sent(self, peer: NodeId, index: int | None) -> None:
        """Resume replication after a snapshot transfer, or schedule a retry if `index` is `None`."""
        progress = self._progress_by_id.get(peer)
        if progress is None or progress.state is not ProgressState.SNAPSHOT:
            return
        if index is None:
            # The peer may be down. Retry when it responds to a heartbeat, but wait at least an election timeout.
            progress.snapshot_retry_ms = self.state.now_ms + self.state.config.election_timeout_ms
        else:
            assert index <= self.state.log.last_index, (index, self.state.log.last_index)
            progress.become_probe(max(progress.match_index, index) + 1)
            self._send_next(progress)

    def on_peer_disconnected(self, peer: NodeId) -> None:
        """Treat all messages in flight to the peer as lost. The next heartbeat probes its log."""
        progress = self._progress_by_id.get(peer)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe(progress.match_index + 1)

    @abstractmethod
    def _advance_commit(self) -> None:
        """Apply the protocol's commit rule, and call `_commit` if more entries can be committed."""

    def _commit(self, index: int) -> None:
        """Commit the log up to `index` and notify the peers.

        The caller guarantees that a quorum stores these entries in such a way that no later leader can miss them.
        """
        state = self.state
        previous_commit = state.commit_index
        if not state.commit(index):
            return
        for entry in state.log.between(max(previous_commit, self.noop_index) + 1, state.commit_index):
            self.uncommitted_bytes -= len(entry.payload)
        self._maybe_begin_read_round()
        for progress in self._progress_by_id.values():
            self._send_commit(progress)
        if state.commit_index >= self._pending_config_index:
            self._on_configuration_committed()

    # --- Membership changes --------------------------------------------------------------

    def change_members(self, target: Configuration) -> Rejection | None:
        """Take one step toward the `target` configuration (see `ChangeMembers`), or return the reason for rejecting it.

        Nothing happens if the target is already the latest configuration and is committed. A target that fails
        `is_valid_target` is unsupported. In particular, a voter must be removed from the voters before its incarnation
        can change.
        """
        state = self.state
        latest = state.configuration
        if not self.is_ready():
            return Rejection.NOT_LEADER
        if not is_valid_target(latest, target):
            return Rejection.UNSUPPORTED
        if target.version < latest.version or (
            target.version == latest.version and not state.is_config_change_pending()
        ):
            return None if target == latest else Rejection.OUTDATED
        if state.is_config_change_pending() or self._is_draining():
            return Rejection.CHANGE_IN_PROGRESS
        if self.transfer is not None:
            return Rejection.TRANSFERRING
        next_config = add_learners_first(latest, target)
        if next_config is None:
            if not all(self._has_caught_up(node) for node in target.voters if node not in latest.voters):
                return Rejection.NOT_CAUGHT_UP
            next_config = enter_joint(latest, target)
        self._propose_configuration(next_config)
        return None

    def _has_caught_up(self, node: NodeId) -> bool:
        """Return whether `node` is responsive and has durably stored all entries committed as of the last heartbeat.

        Whatever the load, such a node lacks only the entries of the last one or two heartbeat intervals, so it needs
        little more than that time to catch up completely.
        """
        state = self.state
        if node == state.node_id:
            # A demoted leader keeps leading until another node takes over. Its log counts only for its own incarnation.
            return state.configuration.learners.get(node) == state.config.incarnation
        is_active = state.now_ms - self._last_contact_ms[node] < state.timing.election_timeout_ms
        return is_active and self._match_indexes[node] >= max(self._commit_at_last_heartbeat, 1)

    def _is_draining(self) -> bool:
        """Return whether a configuration entry is waiting for earlier proposals to be committed."""
        return False

    def _propose_configuration(self, configuration: Configuration) -> None:
        """Append a configuration entry as soon as the protocol allows it, which by default is immediately."""
        self._append_configuration(configuration)

    def _append_configuration(self, configuration: Configuration) -> None:
        """Append and replicate a configuration entry. It takes effect immediately, including on this node."""
        state = self.state
        previous_incarnations = state.incarnations
        payload = configuration.encode()
        self.uncommitted_bytes += len(payload)
        self._append(payload)
        self._pending_config_index = state.log.last_index
        for peer in [peer for peer in self._match_indexes if peer != state.node_id]:
            # Discard the state of removed peers. A peer with a new incarnation is a new peer with an empty log.
            if state.incarnations.get(peer) != previous_incarnations.get(peer):
                self._progress_by_id.pop(peer, None)
                for by_node in (self._match_indexes, self._acked_rounds, self._last_contact_ms):
                    del by_node[peer]
        added = [peer for peer in state.peers if peer not in self._match_indexes]
        for peer in added:
            self._add_peer(peer)
        self._broadcast_configuration(added)

    def _add_peer(self, peer: NodeId) -> None:
        """Start tracking a peer whose log is unknown. It counts as responsive for one election timeout."""
        self._match_indexes[peer] = 0
        self._acked_rounds[peer] = 0
        self._last_contact_ms[peer] = self.state.now_ms

    @abstractmethod
    def _new_progress(self, peer: NodeId, next_index: int) -> ProgressT: ...

    def _broadcast_configuration(self, added: Collection[NodeId]) -> None:
        """Send the new configuration entry to the existing members, and probe the `added` members with it."""
        for peer in added:
            self._progress_by_id[peer] = self._new_progress(peer, self.state.log.last_index)
        self._progress_by_id = {peer: self._progress_by_id[peer] for peer in self.state.peers}
        for peer, progress in self._progress_by_id.items():
            if peer in added:
                self._send_next(progress)
            else:
                self._send_entries(progress)

    def _on_configuration_committed(self) -> None:
        """Continue a membership change after the latest configuration was committed.

        A joint configuration is followed by the final one. A leader that is not a voter in the final configuration
        transfers its leadership.
        """
        state = self.state
        self._pending_config_index = _NO_PENDING_INDEX
        if state.configuration.is_joint:
            self._propose_configuration(leave_joint(state.configuration))
        elif not state.is_voter:
            target = self._most_up_to_date_voter()
            assert target is not None
            self._begin_transfer(target)

    # --- Leadership transfer -------------------------------------------------------------

    def transfer_to(self, target: NodeId | None, avoid: Collection[NodeId] = ()) -> Rejection | None:
        """Start a leadership transfer (Raft thesis, section 3.10), or return the reason for rejecting it.

        If `target` is `None`, the most up-to-date voter is chosen. A pending transfer to a node in `avoid` is
        cancelled. That node may campaign anyway, at the same time as the new target. This is safe, because at most one
        candidate can win a term.
        """
        state = self.state
        if not self.is_ready():
            return Rejection.NOT_LEADER
        if self._is_draining():
            return Rejection.CHANGE_IN_PROGRESS
        if self.transfer is not None:
            if self.transfer.target not in avoid:
                return Rejection.TRANSFERRING
            self.transfer = None
        if target is None:
            target = self._most_up_to_date_voter(avoid)
        if target is None or target == state.node_id or target not in state.configuration.voters:
            return Rejection.NOT_A_VOTER
        if not self._has_caught_up(target):
            return Rejection.NOT_CAUGHT_UP
        self._begin_transfer(target)
        return None

    def transfer_target(self) -> NodeId | None:
        """Return the target of the leadership transfer in progress, if any."""
        return self.transfer.target if self.transfer is not None else None

    def _most_up_to_date_voter(self, avoid: Collection[NodeId] = ()) -> NodeId | None:
        """Return the best transfer target among the other voters that are not in `avoid`.

        Voters are ranked by responsiveness, `ChangeMembers.successors`, match index, and the time of last contact.
        """
        state = self.state

        def rank(node: NodeId) -> tuple[bool, bool, int, int]:
            last_contact_ms = self._last_contact_ms[node]
            return (
                state.now_ms - last_contact_ms < state.timing.election_timeout_ms,
                not state.is_voter and node in self.successors,
                self._match_indexes[node],
                last_contact_ms,
            )

        candidates = [node for node in state.configuration.voters if node != state.node_id and node not in avoid]
        return max(candidates, key=rank, default=None)

    def _begin_transfer(self, target: NodeId) -> None:
        timing = self.state.timing
        self.transfer = PendingTransfer(
            target, self.state.now_ms + timing.election_timeout_ms * timing.election_multiplier()
        )
        self._maybe_trigger_transfer()

    def _maybe_trigger_transfer(self) -> None:
        """Tell the transfer target to campaign if it has the whole log. It could not win an election before that.

        Every heartbeat calls this again in case the message is lost.
        """
        assert self.transfer is not None
        target = self.transfer.target
        if self._match_indexes.get(target) == self.state.log.last_index:
            self._send_transfer_request(target)

    @abstractmethod
    def _send_transfer_request(self, target: NodeId) -> None: ...
