"""The term, vote and log that all Raft roles share, with messages held back until the state they reveal is durable.

This module alone orders disk writes and messages. Roles change the hard state through `enter_term` and `vote_for`, and
the log through the methods of `LogState`. They send all messages through `send`, which delays a message until the state
that it reveals is durable.
"""

from __future__ import annotations

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.records import RecoveredState, SaveState
from quorate.consensus.api.replica import Message, NodeId, ReplicaConfig, Send
from quorate.consensus.common.log_state import LogState
from quorate.consensus.common.validation import MAX_TERM_OR_INDEX
from quorate.consensus.raft.hard_state import decode_hard_state, encode_hard_state
from quorate.consensus.raft.messages import AppendEntriesResponse


class RaftState(LogState):
    """A Raft server's term, vote and log, which survive role changes ("all servers" in figure 3.1 of the thesis)."""

    def __init__(self, config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> None:
        super().__init__(config, recovered, random, now_ms)
        self.term, self.voted_for = decode_hard_state(recovered.state)

    @property
    def current_term(self) -> int:
        return self.term

    # --- Persisting before sending -------------------------------------------------------

    def send(self, to: NodeId, message: Message) -> None:
        """Send a message once the state that it reveals is durable. No other method makes this decision.

        Every message reveals the term, and a vote or vote request also reveals `voted_for`. An `AppendEntriesResponse`
        additionally acknowledges entries that the leader will count toward a quorum.

        Other messages may mention entries that are not durable yet. A leader counts itself for an entry only once it is
        durable (thesis, section 10.2.1), and a candidate's claim of an up-to-date log is no guarantee about its log
        after a crash.
        """
        if self.promise_is_durable() and not (
            isinstance(message, AppendEntriesResponse) and message.match_index > self.durable_index
        ):
            self.effects.messages.append(Send(to, message))
        else:
            self.effects.messages_after_persist.append(Send(to, message))

    # --- Hard state ----------------------------------------------------------------------

    def enter_term(self, term: int) -> None:
        """Advance to a later term, in which this server has not voted yet."""
        assert self.term < term <= MAX_TERM_OR_INDEX + 1, (self.term, term)
        self.term = term
        self.voted_for = None
        self._save_state()

    def vote_for(self, node: NodeId) -> None:
        """Cast this term's only vote. Voting for the same candidate again has no effect."""
        assert self.voted_for is None or self.voted_for == node, (self.term, self.voted_for, node)
        if self.voted_for is None:
            self.voted_for = node
            self._save_state()

    def _save_state(self) -> None:
        """Save the hard state as the first record of this step, replacing one saved earlier in the step.

        It comes first so that a recovered log never contains an entry whose term is above the recovered term.
        """
        records = self.effects.records
        if self._promise_changed:
            del records[0]
        records.insert(0, SaveState(encode_hard_state(self.term, self.voted_for)))
        self._promise_changed = True
