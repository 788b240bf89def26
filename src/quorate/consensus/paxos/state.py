"""The Paxos acceptor and learner state, which holds back each message until the state that it reveals is durable.

This module alone orders disk writes and messages. Roles change the state through `promise`, `accept`, `commit` and the
snapshot methods. They send all messages through `send`, which delays a message until the state that it reveals is
durable.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import CONFIG_PREFIX, Configuration
from quorate.consensus.api.records import Entry, RecoveredState, SaveEntry, SaveState
from quorate.consensus.api.replica import Effects, Message, NodeId, ReplicaConfig, Send
from quorate.consensus.common.config_history import ConfigHistory
from quorate.consensus.common.state import QuorumFactory, ReplicaState
from quorate.consensus.paxos.ballots import make_ballot, round_of
from quorate.consensus.paxos.hard_state import decode_hard_state, encode_hard_state
from quorate.consensus.paxos.messages import Accepted
from quorate.consensus.paxos.slots import SlotLog

CHECKPOINT_SLOTS: Final = 1024
CHECKPOINT_BYTES: Final = 1 << 20
"""The chosen index is checkpointed in the hard state after this many delivered slots or bytes. This limits how much a
restarted server has to learn again.
"""


class PaxosState(ReplicaState):
    """A Multi-Paxos server's acceptor and learner state, which survives role changes."""

    log: SlotLog

    def __init__(
        self,
        config: ReplicaConfig,
        recovered: RecoveredState,
        random: RandomSource,
        now_ms: int,
        quorum_of: QuorumFactory,
    ) -> None:
        compacted = recovered.compacted
        log = SlotLog(compacted.index, compacted.term, recovered.entries)
        super().__init__(config, recovered, random, now_ms, log, quorum_of)
        hard_state = decode_hard_state(recovered.state)
        self.promised = hard_state.promised
        self.max_seen_round = round_of(hard_state.promised)
        """The highest ballot round seen in a message, whether or not it was promised. The next campaign uses a higher
        round.
        """
        self._reaccepted = dict(hard_state.reaccepted)
        self.commit_index = self._recover_commit_index(max(hard_state.chosen_index, recovered.applied_index))
        self._delivered_term = compacted.term
        """The term with which the entry at `delivered_index` was delivered."""
        self.contiguous_index = self.commit_index
        """Every slot up to this index is chosen or was accepted under the promised ballot. The leader's commit index is
        therefore enough to commit these slots.
        """
        self._ballots_ticket = 0
        """The ticket of the latest write that recorded a reaccepted entry."""
        self._snapshot_ticket = 0
        """The ticket of the record of the latest installed snapshot."""
        self._ballots_changed = False
        self._state_changed = False
        """Whether this step must save the hard state, because the promise or a ballot changed or a checkpoint is
        due.
        """
        self._write_tickets: dict[int, int] = {}
        """For each slot with a write in flight, the ticket of that write."""
        self._unpersisted: deque[tuple[int, list[int]]] = deque()
        """Pending writes as (ticket, slots written under that ticket)."""
        self._step_writes: list[int] = []
        """The slots that were written in the current step."""
        self._slots_since_checkpoint = 0
        self._bytes_since_checkpoint = 0
        """The slots and bytes that have been delivered since the hard state was last saved."""
        self._advance_durable_index()

    @property
    def current_term(self) -> int:
        return self.promised

    def _recover_commit_index(self, chosen_index: int) -> int:
        """Return the index up to which the recovered log is known to be chosen.

        This covers the checkpoint and all slots before the latest configuration. A configuration is proposed only when
        all earlier slots are chosen, and is accepted only after those same entries.
        """
        known_chosen = max(chosen_index, self.config_history.latest_index - 1)
        index = self.log.base_index
        while index < known_chosen and self.log.get(index + 1) is not None:
            index += 1
        return index

    # --- Step lifecycle ------------------------------------------------------------------

    def finish_step(self) -> Effects:
        effects = self.effects
        if self.commit_index > self.delivered_index < self.durable_index:
            self._deliver(min(self.commit_index, self.durable_index))
        if self._state_changed:
            # The hard state goes first, so that an entry never survives a crash without the promise and the ballot
            # under which it was accepted.
            effects.records.insert(0, SaveState(self._encode_state()))
        if effects.records or effects.messages_after_persist:
            self._last_ticket += 1
            effects.ticket = self._last_ticket
            if self._promise_changed:
                self._promise_ticket = self._last_ticket
            if self._ballots_changed:
                self._ballots_ticket = self._last_ticket
            self._state_changed = self._promise_changed = self._ballots_changed = False
            if self._step_writes:
                self._unpersisted.append((self._last_ticket, self._step_writes))
                self._step_writes = []
        return effects

    def _deliver(self, last_index: int) -> None:
        """Deliver the entries up to `last_index` in order, replacing each void entry with an empty entry of term 0.

        An entry is void if its predecessor was not chosen or is void. A leader proposes in consecutive slots and starts
        with an empty entry, so the predecessor is the same leader's proposal for the previous slot. It was chosen and
        is not void exactly if the previously delivered entry has the same term.
        """
        committed = self.effects.committed
        previous_term = self._delivered_term
        for entry in self.log.between(self.delivered_index + 1, last_index):
            payload = entry.payload
            if payload and entry.term != previous_term and not payload.startswith(CONFIG_PREFIX):
                self.log.mark_void(entry.index)
                entry = Entry(entry.index, 0, b"")
            self._bytes_since_checkpoint += len(payload)
            previous_term = entry.term
            committed.append(entry)
        self._slots_since_checkpoint += last_index - self.delivered_index
        self.delivered_index = last_index
        self._delivered_term = previous_term
        if self._slots_since_checkpoint >= CHECKPOINT_SLOTS or self._bytes_since_checkpoint >= CHECKPOINT_BYTES:
            self._state_changed = True

    def _encode_state(self) -> bytes:
        # The ballot of a chosen entry can be dropped, but only if this server cannot forget that the entry is chosen.
        # `durable_index` matters because a snapshot can be delivered before its record is durable.
        chosen_index = min(self.delivered_index, self.durable_index)
        self._slots_since_checkpoint = self._bytes_since_checkpoint = 0
        if self._reaccepted:
            self._reaccepted = {key: ballot for key, ballot in self._reaccepted.items() if key[0] > chosen_index}
        return encode_hard_state(self.promised, chosen_index, self._reaccepted)

    def on_persisted(self, ticket: int) -> None:
        assert ticket <= self._last_ticket, f"ticket {ticket} was never issued"
        self.persisted_ticket = max(self.persisted_ticket, ticket)
        unpersisted, write_tickets = self._unpersisted, self._write_tickets
        while unpersisted and unpersisted[0][0] <= ticket:
            write_ticket, indexes = unpersisted.popleft()
            for index in indexes:
                if write_tickets.get(index) == write_ticket:
                    del write_tickets[index]
        self._advance_durable_index()

    def _advance_durable_index(self) -> None:
        log, write_tickets, index = self.log, self._write_tickets, self.durable_index
        if index < log.base_index:
            if self._snapshot_ticket > self.persisted_ticket:
                return  # The snapshot's record is still being written.
            index = log.base_index
        while index < log.last_index and index + 1 not in write_tickets and log.get(index + 1) is not None:
            index += 1
        self.durable_index = index

    # --- Persisting before sending -------------------------------------------------------

    def send(self, to: NodeId, message: Message) -> None:
        """Send a message once the state that it reveals is durable. No other method makes this decision.

        Every message reveals the promise. A candidate that forgot its ballot could reuse it, and an acceptor that
        forgot its promise could break it. `Accepted` additionally confirms that entries were accepted under this
        ballot, which the leader counts toward a quorum.

        Other messages may mention entries that are not durable yet. A leader counts itself for an entry only once it is
        durable, and a value in a `Promise` was really proposed under the reported ballot even if the sender later loses
        it.
        """
        if self.promise_is_durable() and not (isinstance(message, Accepted) and not self._is_durable(message)):
            self.effects.messages.append(Send(to, message))
        else:
            self.effects.messages_after_persist.append(Send(to, message))

    def _is_durable(self, message: Accepted) -> bool:
        """Return whether the entries that `message` acknowledges, and their ballots, are durable."""
        if message.last_index <= self.accepted_index():
            return True
        if self._ballots_changed or max(self._ballots_ticket, self._snapshot_ticket) > self.persisted_ticket:
            return False
        indexes = range(max(message.first_index, self.durable_index + 1), message.last_index + 1)
        return all(index not in self._write_tickets for index in indexes)

    def accepted_index(self) -> int:
        """Return the index up to which entries are durable, including their acceptance under the promised ballot.

        A new leader accepts its existing entries again under its own ballot. A durable value is not enough until that
        ballot is durable too. After a crash, the entry would revert to its old ballot and could lose to a value from an
        intermediate ballot.
        """
        if self._ballots_changed or self._ballots_ticket > self.persisted_ticket:
            return min(self.commit_index, self.durable_index)
        return self.durable_index

    # --- Acceptor ------------------------------------------------------------------------

    def next_ballot(self) -> int:
        """Return a ballot for this node that is higher than every ballot it has seen."""
        return make_ballot(max(self.max_seen_round, round_of(self.promised)) + 1, self.node_id)

    def observe_ballot(self, ballot: int) -> None:
        self.max_seen_round = max(self.max_seen_round, round_of(ballot))

    def promise(self, ballot: int) -> None:
        """Promise to accept nothing under a lower ballot (phase 1b).

        Following a new leader also promises its ballot.
        """
        assert ballot > self.promised, (ballot, self.promised)
        self.promised = ballot
        self.contiguous_index = self.commit_index
        self._state_changed = self._promise_changed = True

    def accepted_ballot(self, entry: Entry) -> int:
        """Return the ballot under which this server accepted `entry`, which must be in its log."""
        if not self._reaccepted:
            return entry.term
        return self._reaccepted.get((entry.index, entry.term), entry.term)

    def accept(self, entry: Entry) -> bool:
        """Accept `entry` under the promised ballot (phase 2b), and return whether its slot now counts as accepted.

        A configuration is accepted only if all earlier slots are chosen or were accepted under this ballot, because a
        server must not use a configuration without having all values that were chosen before it.
        """
        index, ballot = entry.index, self.promised
        if index <= self.commit_index:
            return True
        is_configuration = entry.payload.startswith(CONFIG_PREFIX)
        if is_configuration and index > self.contiguous_index + 1:
            return False
        existing = self.log.get(index)
        if existing is None or existing.term != entry.term:
            self._write(entry)
            if index <= self.config_history.latest_index:
                self.config_history.truncate_from(index)
                self._apply_latest_config()
            if is_configuration:
                self.config_history.append(index, entry.payload)
                self._apply_latest_config()
        if ballot != entry.term and self.accepted_ballot(entry) != ballot:
            self._reaccepted[index, entry.term] = ballot
            self._state_changed = self._ballots_changed = True
        if index == self.contiguous_index + 1:
            if index == self.log.last_index:
                self.contiguous_index = index
            else:
                self._advance_contiguous_index()
        return True

    def _write(self, entry: Entry) -> None:
        index = entry.index
        self.log.put(entry)
        self.effects.records.append(SaveEntry(entry))
        self._write_tickets[index] = self._last_ticket + 1
        self._step_writes.append(index)
        if index <= self.durable_index:
            self.durable_index = index - 1

    def _advance_contiguous_index(self) -> None:
        log, ballot, index = self.log, self.promised, self.contiguous_index
        while index < log.last_index:
            entry = log.get(index + 1)
            if entry is None or self.accepted_ballot(entry) != ballot:
                break
            index += 1
        self.contiguous_index = index

    # --- Learner -------------------------------------------------------------------------

    def commit(self, index: int) -> bool:
        """Advance the commit index to `index`, but not beyond `contiguous_index`, and return whether it changed."""
        if index > self.contiguous_index:
            index = self.contiguous_index
        return index > self.commit_index and super().commit(index)

    # --- Snapshots -----------------------------------------------------------------------

    def _replace_through(self, index: int, term: int, configuration: Configuration) -> None:
        """Replace the slots up to `index` with a snapshot.

        Later slots are retained and may extend `contiguous_index`.
        """
        later_config = self.config_history.latest if self.config_history.latest_index > index else None
        later_index = self.config_history.latest_index
        self.log.replace_through(index, term)
        for slot in [slot for slot in self._write_tickets if slot <= index]:
            del self._write_tickets[slot]
        self.config_history = ConfigHistory(configuration, index)
        if later_config is not None:
            self.config_history.append(later_index, later_config.encode())
        self._snapshot_ticket = self._last_ticket + 1
        self.durable_index = min(self.durable_index, self.delivered_index)
        self._delivered_term = term
        self.contiguous_index = max(self.contiguous_index, index)
        self._advance_contiguous_index()
