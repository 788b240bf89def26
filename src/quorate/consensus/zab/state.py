"""The epochs and log that all ZAB roles share, with messages held back until the state they reveal is durable.

This module alone orders disk writes and messages. Roles change the hard state through `promise` and `accept_history`,
and the log through the methods of `LogState`. They send all messages through `send`, which delays a message until the
state that it reveals is durable.
"""

from __future__ import annotations

from typing import Final

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.records import RecoveredState, SaveState
from quorate.consensus.api.replica import Message, NodeId, ReplicaConfig, Send
from quorate.consensus.common.log_state import LogState
from quorate.consensus.common.validation import MAX_TERM_OR_INDEX
from quorate.consensus.zab.hard_state import HardState, decode_hard_state, encode_hard_state
from quorate.consensus.zab.messages import Ack, AckEpoch, FollowerInfo, Vote

DEPRIORITIZED_ROUNDS: Final = 2
"""The number of election rounds for which a server stays deprioritized. A round takes one to two election timeouts."""


class ZabState(LogState):
    """A ZAB server's epochs and history, which survive role changes."""

    def __init__(self, config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> None:
        super().__init__(config, recovered, random, now_ms)
        hard_state = decode_hard_state(recovered.state)
        self.accepted_epoch = hard_state.accepted_epoch
        """The paper's f.p. This server no longer follows the leaders of earlier epochs."""
        self.promised_to = hard_state.promised_to
        """The leader whose NEWEPOCH set `accepted_epoch`."""
        self.current_epoch = hard_state.current_epoch
        """The paper's f.a. This is the latest epoch whose entire initial history this server has accepted."""
        self.election_round = 0
        """The current round of leader election. It is not persisted, because election results are not binding."""
        self.max_seen_epoch = hard_state.accepted_epoch
        """The highest epoch that any server is known to have accepted. This server's next discovery picks a higher
        one.
        """
        self.deprioritized_until_ms = 0
        """Until this time, the server ranks itself below all other servers in elections."""

    @property
    def current_term(self) -> int:
        return self.accepted_epoch

    # --- Persisting before sending -------------------------------------------------------

    def send(self, to: NodeId, message: Message) -> None:
        """Send a message once the state that it reveals is durable. No other method makes this decision.

        Every message reveals the accepted epoch. An `Ack` additionally acknowledges entries that the leader will count
        toward a quorum. An `AckEpoch` reports where the history ends when this server stops acknowledging earlier
        leaders. It waits for the whole log and the current epoch, so that an acknowledgement that is still waiting for
        the disk cannot count for more than the `AckEpoch` reports.

        Other messages may mention entries that are not durable yet. A leader counts itself for an entry only once it is
        durable, and votes are not binding.
        """
        if self.promise_is_durable() and not self._acknowledges_unsynced_log(message):
            self.effects.messages.append(Send(to, message))
        else:
            self.effects.messages_after_persist.append(Send(to, message))

    def _acknowledges_unsynced_log(self, message: Message) -> bool:
        if isinstance(message, Ack):
            return message.index > self.durable_index
        if isinstance(message, AckEpoch):
            return self._log_changed or bool(self._unpersisted)
        return False

    def send_follower_info(self, to: NodeId) -> None:
        """Send CEPOCH to a prospective leader, or to a leader whose epoch is behind this server's."""
        promised_to = -1 if self.promised_to is None else self.promised_to
        self.send(to, FollowerInfo(self.accepted_epoch, promised_to))

    # --- Hard state ----------------------------------------------------------------------

    def promise(self, epoch: int, leader: NodeId) -> None:
        """Accept `epoch` from `leader`, and stop acknowledging all earlier epochs."""
        assert self.accepted_epoch < epoch <= MAX_TERM_OR_INDEX + 1, (self.accepted_epoch, epoch)
        self.accepted_epoch = epoch
        self.promised_to = leader
        self.max_seen_epoch = max(self.max_seen_epoch, epoch)
        self._promise_changed = True
        self._save_state()

    def accept_history(self) -> None:
        """Make the accepted epoch the current epoch, now that the log contains its entire initial history.

        The record is written after the entries of the history. In the opposite order, a crash between the writes would
        leave a server that claims a history which it does not have (ZOOKEEPER-4643).
        """
        assert self.current_epoch < self.accepted_epoch == self.log.last_term
        self.current_epoch = self.accepted_epoch
        self._log_changed = True  # The current epoch describes the log, so track its durability with the log's.
        self._save_state()

    def _save_state(self) -> None:
        hard_state = HardState(self.accepted_epoch, self.promised_to, self.current_epoch)
        self.effects.records.append(SaveState(encode_hard_state(hard_state)))

    def is_synchronized(self) -> bool:
        """Return whether the log is a prefix of the accepted epoch's history and contains its NEWLEADER entry."""
        return self.current_epoch == self.accepted_epoch

    def deprioritize(self) -> None:
        """Rank this server last in the next elections, because it could not gather a quorum.

        It may be partitioned from servers that received its vote indirectly, and would then keep them from ever
        electing a leader.
        """
        self.deprioritized_until_ms = self.now_ms + DEPRIORITIZED_ROUNDS * self.random_election_duration_ms()

    def can_vote_for(self, node: NodeId) -> bool:
        """Return whether this server may adopt a vote for `node`.

        Peers may still vote for the incarnation that this server had before it lost its data directory. Those votes
        must not make it a candidate.
        """
        return node != self.node_id or self.can_campaign()

    def make_self_vote(self) -> Vote:
        """Return a vote for this server, which describes how recent its history is.

        A log that contains an entry of an epoch also contains that epoch's entire initial history. This holds even if
        the server is still synchronizing with a later epoch, or if a crash lost the hard state that was written after
        the entry.
        """
        epoch = max(self.current_epoch, self.log.last_term)
        return Vote(epoch, self.log.last_term, self.log.last_index, self.node_id)
