"""The Multi-Paxos leader role, which proposes recovered and new values in phase 2 and determines which are chosen."""

from __future__ import annotations

from collections.abc import Sequence

from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import FlexibleQuorum
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import NodeId, Rejection
from quorate.consensus.common.base_leader import BaseLeader
from quorate.consensus.common.progress import Progress, ProgressState
from quorate.consensus.paxos.candidate import PromiseProgress
from quorate.consensus.paxos.messages import Accept, Chosen, Missing, ReadIndexResponse, TimeoutNow
from quorate.consensus.paxos.state import PaxosState


class SlotProgress(Progress):
    """A Multi-Paxos leader's record of the slots that one peer has: all up to `match_index`, plus `out_of_order`."""

    __slots__ = ("out_of_order", "sent_index")

    def __init__(self, peer: NodeId, next_index: int, max_in_flight_bytes: int) -> None:
        super().__init__(peer, next_index, max_in_flight_bytes)
        self.out_of_order: set[int] = set()
        """The slots that the peer has accepted beyond a gap after `match_index`."""
        self.sent_index = next_index - 1
        """The last slot that was sent to the peer, or that the current probe asks about."""

    def next_run(self, last_index: int) -> tuple[int, int]:
        """Return the first and last index of the next run of consecutive slots that the peer is not known to have."""
        first = self.next_index
        if not self.out_of_order:
            return first, last_index
        while first in self.out_of_order:
            first += 1
        last = first
        while last < last_index and last + 1 not in self.out_of_order:
            last += 1
        return first, min(last, last_index)

    def on_ack(self, first_index: int, last_index: int, acked_round: int, leader_last_index: int) -> bool:
        advanced = super().on_ack(first_index, last_index, acked_round, leader_last_index)
        self.sent_index = max(self.sent_index, self.next_index - 1)
        return advanced

    def has_entry(self, index: int) -> bool:
        return index <= self.match_index or index in self.out_of_order

    def _update_match(self, first_index: int, last_index: int) -> bool:
        if last_index <= self.match_index:
            return False
        if first_index > self.match_index + 1:
            previous_count = len(self.out_of_order)
            self.out_of_order.update(range(first_index, last_index + 1))
            return len(self.out_of_order) > previous_count
        self.match_index = last_index
        if self.out_of_order:
            while self.match_index + 1 in self.out_of_order:
                self.match_index += 1
            self.out_of_order = {index for index in self.out_of_order if index > self.match_index}
        return True

    def on_missing(self, first_index: int) -> None:
        """Record that the peer lacks the slot at `first_index`, and start probing there."""
        if self.state is ProgressState.REPLICATE or (self._in_flight and first_index >= self.next_index):
            self.window_bytes = 0
        if first_index <= self.match_index:
            self.match_index = first_index - 1
            self.out_of_order.clear()
        self.become_probe(first_index)

    def become_probe(self, next_index: int) -> None:
        super().become_probe(next_index)
        self.sent_index = next_index - 1

    def become_replicate(self) -> None:
        super().become_replicate()
        self.sent_index = self.match_index


class Leader(BaseLeader[PaxosState, SlotProgress]):
    """A Multi-Paxos leader for one ballot, which proposes values and counts the acceptors of each slot.

    On creation, it proposes the values that phase 1 recovered, followed by a no-op entry.
    """

    def __init__(
        self,
        state: PaxosState,
        recovered_entries: Sequence[Entry],
        commit_index: int,
        promises: dict[NodeId, PromiseProgress],
    ) -> None:
        """Start phase 2 with the results of phase 1.

        Args:
            state: The state that all roles share.
            recovered_entries: The value to propose in each slot that this server did not know to be chosen.
            commit_index: The highest index that this server or a promising acceptor knows to be chosen.
            promises: The promise of each acceptor, which determines where replication to it starts.
        """
        assert state.promise_is_durable()
        for entry in recovered_entries:
            accepted = state.accept(entry)
            assert accepted, entry
        state.commit(commit_index)
        super().__init__(state)
        if not state.is_voter:
            self._pending_config_index = self.noop_index
        self._deferred_config: Configuration | None = None
        """A configuration that will be proposed once all earlier slots are chosen."""
        self._deferred_payloads: list[bytes] = []
        """The proposals that are waiting behind the deferred configuration."""
        for peer in state.peers:
            promise = promises.get(peer)
            next_index = self.noop_index if promise is None else promise.commit_index + 1
            self._progress_by_id[peer] = self._new_progress(peer, min(next_index, self.noop_index))
        # The no-op entry is the direct or indirect predecessor of all later proposals under this ballot.
        self._append(b"")
        self._begin_round()
        for progress in self._progress_by_id.values():
            self._send_next(progress)

    def _new_progress(self, peer: NodeId, next_index: int) -> SlotProgress:
        return SlotProgress(peer, next_index, self.state.config.max_in_flight_bytes)

    # --- Sending entries and heartbeats --------------------------------------------------

    def _append(self, payload: bytes) -> None:
        """Accept a new value in the next slot, or defer it while a configuration is waiting to be proposed."""
        if self._deferred_config is not None:
            self._deferred_payloads.append(payload)
            return
        state = self.state
        entry = Entry(state.log.last_index + 1, state.promised, payload)
        accepted = state.accept(entry)
        assert accepted, entry

    def _send_next(self, progress: SlotProgress) -> None:
        """Send one `Accept` with the next slots that the peer lacks, or request a snapshot if they are compacted."""
        state = self.state
        if progress.next_index <= state.log.base_index:
            self._request_snapshot(progress)
            return
        max_bytes = min(state.config.max_message_bytes, progress.window_bytes)
        first, last = progress.next_run(state.log.last_index)
        entries, size = state.log.read(first, last, max_bytes)
        if entries:
            last = entries[-1].index
            progress.on_send(first, last, size)
            if last > progress.sent_index:
                progress.sent_index = last
        elif first > progress.next_index and progress.state is ProgressState.REPLICATE:
            progress.next_index = first  # The peer already has all remaining slots.
            return
        self._send(progress, entries)

    def _send(self, progress: SlotProgress, entries: tuple[Entry, ...]) -> None:
        state = self.state
        progress.sent_commit_index = min(state.commit_index, progress.match_index)
        state.send(
            progress.peer,
            Accept(
                state.promised,
                0 if progress.state is ProgressState.SNAPSHOT else progress.sent_index,
                state.commit_index,
                self.rounds.current,
                entries,
                state.timing.extension_ms,
            ),
        )

    def _send_heartbeats(self) -> None:
        """Send every peer an empty `Accept`, which also detects whether earlier messages were lost.

        Peers that are being probed or are receiving a snapshot are included, because they must stay in contact with
        their leader.
        """
        for progress in self._progress_by_id.values():
            self._send(progress, ())

    def _send_commit(self, progress: SlotProgress) -> None:
        """Send `Chosen`, so that the peer's clients need not wait for the next entry or heartbeat."""
        commit_index = min(self.state.commit_index, progress.match_index)
        if commit_index > progress.sent_commit_index:
            progress.sent_commit_index = commit_index
            self.state.send(progress.peer, Chosen(self.state.promised, commit_index))

    def _send_read_index_response(self, node: NodeId, read_nonce: int, read_id: int, index: int) -> None:
        self.state.send(node, ReadIndexResponse(self.state.promised, read_nonce, read_id, index))

    def _send_transfer_request(self, target: NodeId) -> None:
        self.state.send(target, TimeoutNow(self.state.promised))

    # --- Handling responses --------------------------------------------------------------

    def receive_missing(self, sender: NodeId, message: Missing) -> None:
        """Resume sending from the first slot that the peer reports as missing."""
        state = self.state
        progress = self._progress_by_id.get(sender)
        if progress is None or message.round > self.rounds.current or message.first_index > state.log.last_index:
            return
        self._record_response(sender, message.round)
        first_index = message.first_index
        if progress.state is ProgressState.SNAPSHOT or message.round < progress.match_round:
            return
        if progress.state is ProgressState.PROBE and first_index >= progress.next_index and not progress.probe_due:
            # This responds to an earlier probe, or the current probe was lost. Probe at most once per heartbeat.
            return
        # The peer may have acknowledged this slot before, because a restart can make it forget that a slot from an
        # earlier ballot is chosen. It does not count for the slot until it has accepted it from this leader.
        progress.on_missing(first_index)
        self._match_indexes[sender] = progress.match_index
        self._send_next(progress)

    def _advance_commit(self) -> None:
        """Commit the longest prefix of slots that a phase 2 quorum has accepted under this ballot.

        Every slot after the commit index was proposed under this ballot. Unlike Raft, Paxos therefore needs no special
        rule for entries from earlier terms.
        """
        state = self.state
        previous_commit = state.commit_index
        chosen_index = state.quorum.phase_2.highest_quorum_value(self._match_indexes)
        for progress in self._progress_by_id.values():
            if progress.out_of_order:
                chosen_index = self._scan_chosen_slots(max(chosen_index, previous_commit))
                break
        if chosen_index <= previous_commit:
            return
        self._commit(chosen_index)
        if self._deferred_config is not None:
            self._maybe_append_deferred()

    def _scan_chosen_slots(self, index: int) -> int:
        """Return the end of the run of chosen slots that follows `index`.

        When slots are accepted out of order, each slot can have a different set of acceptors and must be checked
        separately.
        """
        state = self.state
        local_index = state.accepted_index()
        while True:
            acceptors = [progress.peer for progress in self._progress_by_id.values() if progress.has_entry(index + 1)]
            if index < local_index:
                acceptors.append(state.node_id)
            if not state.quorum.phase_2.is_quorum(acceptors):
                return index
            index += 1

    # --- Membership changes --------------------------------------------------------------

    def change_members(self, target: Configuration) -> Rejection | None:
        """Take one step toward `target`.

        Flexible quorums do not support this, because their sizes assume fixed voters.
        """
        if self.is_ready() and isinstance(self.state.quorum, FlexibleQuorum):
            return Rejection.UNSUPPORTED
        return super().change_members(target)

    def _is_draining(self) -> bool:
        return self._deferred_config is not None

    def _propose_configuration(self, configuration: Configuration) -> None:
        """Defer the configuration, and all later proposals, until every earlier slot is chosen."""
        self._deferred_config = configuration
        self._maybe_append_deferred()

    def _maybe_append_deferred(self) -> None:
        """Propose the deferred configuration and the proposals behind it, if all earlier slots are chosen."""
        configuration, state = self._deferred_config, self.state
        if configuration is None or state.commit_index < state.log.last_index:
            return
        self._deferred_config = None
        self._append_configuration(configuration)
        deferred, self._deferred_payloads = self._deferred_payloads, []
        for payload in deferred:
            self._propose(payload)
