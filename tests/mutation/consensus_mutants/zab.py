"""Mutants of ZAB, based on sections 4 and 5 of the paper and on bugs that ZooKeeper has documented."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Check, Mutant

_STATE: Final = "quorate.consensus.zab.state"
_LOG_STATE: Final = "quorate.consensus.common.log_state"
_DISCOVERY: Final = "quorate.consensus.zab.discovery"
_FOLLOWER: Final = "quorate.consensus.zab.follower"
_LEADER: Final = "quorate.consensus.zab.leader"
_BASE_LEADER: Final = "quorate.consensus.common.base_leader"
_LOOKING: Final = "quorate.consensus.zab.looking"
_REPLICA: Final = "quorate.consensus.zab.replica"


def _zab(name: str, description: str, *changes: Change, check: Check) -> Mutant:
    return Mutant(f"zab_{name}", description, changes, protocol="zab", check=check)


_WORSE_HISTORY_ACCEPTED: Final = Change(
    _DISCOVERY,
    "if sender in state.voters and follower_history > local_history:",
    "if sender in state.voters and follower_history is local_history:",
)

MUTANTS: Final = (
    # --- Durability ------------------
    _zab(
        "forget_accepted_epoch",
        "An accepted epoch is binding: a restarted server forgets it and follows an earlier epoch again",
        Change(_STATE, "self.accepted_epoch = hard_state.accepted_epoch", "self.accepted_epoch = 0"),
        Change(_STATE, "self.promised_to = hard_state.promised_to", "self.promised_to = None"),
        Change(_STATE, "self.max_seen_epoch = hard_state.accepted_epoch", "self.max_seen_epoch = 0"),
        Change(_STATE, "self.current_epoch = hard_state.current_epoch", "self.current_epoch = 0"),
        check="epoch monotonicity",
    ),
    _zab(
        "forget_current_epoch",
        "The most recent history wins: a restarted server forgets the epoch of its history",
        Change(_STATE, "self.current_epoch = hard_state.current_epoch", "self.current_epoch = 0"),
        Change(_STATE, "epoch = max(self.current_epoch, self.log.last_term)", "epoch = self.current_epoch"),
        check="epoch monotonicity",
    ),
    _zab(
        "current_epoch_saved_before_history",
        "The current epoch implies its initial history (ZOOKEEPER-4643): the epoch is saved before the history",
        Change(
            _STATE,
            "self._log_changed = True  # The current epoch describes the log, so track its durability with t"
            "he log's.\n"
            "        self._save_state()\n",
            "self._log_changed = True  # The current epoch describes the log, so track its durability with t"
            "he log's.\n"
            "        self._save_state()\n"
            "        self.effects.records.insert(0, self.effects.records.pop())\n",
        ),
        check="initial history",
    ),
    _zab(
        "new_epoch_before_durable",
        "One leader per epoch: NEWEPOCH is sent before it is durable, so the epoch is reused after a crash",
        Change(
            _STATE,
            "if self.promise_is_durable() and not self._acknowledges_unsynced_log(message):\n",
            """if type(message).__name__ == "NewEpoch" or (
            self.promise_is_durable() and not self._acknowledges_unsynced_log(message)
        ):
""",
        ),
        check="durable before sent",
    ),
    _zab(
        "accept_epoch_before_durable",
        "An accepted epoch is binding: ACK-E is sent before the epoch is durable",
        Change(
            _STATE,
            "if self.promise_is_durable() and not self._acknowledges_unsynced_log(message):\n",
            """if isinstance(message, AckEpoch) or (
            self.promise_is_durable() and not self._acknowledges_unsynced_log(message)
        ):
""",
        ),
        check="durable before sent",
    ),
    _zab(
        "acknowledge_before_durable",
        "Committed entries are durable on a quorum: a follower acknowledges entries before fsync",
        Change(_STATE, "return message.index > self.durable_index", "return False"),
        check="durable before sent",
    ),
    _zab(
        "acknowledge_leader_before_durable",
        "Synchronization ends with durable histories: ACK-LD is sent before fsync",
        Change(_STATE, "if isinstance(message, Ack):", "if type(message) is Ack:"),
        check="durable before sent",
    ),
    _zab(
        "leader_counts_itself_before_durable",
        "Committed entries are durable on a quorum: the leader counts itself before its own fsync",
        Change(
            _BASE_LEADER,
            """self._append(payload)
        for progress in self._progress_by_id.values():
""",
            """self._append(payload)
        self._match_indexes[self.state.node_id] = self.state.log.last_index
        for progress in self._progress_by_id.values():
""",
        ),
        check="durable quorum",
    ),
    _zab(
        "truncation_not_recorded",
        "Truncation is durable: it is not written to the WAL, so truncated entries return after a restart",
        Change(_LOG_STATE, "        self.effects.records.append(TruncateFrom(index))\n", ""),
        check="initial history",
    ),
    # --- Election and discovery -------------
    _zab(
        "highest_id_elected",
        "The most recent history wins: the highest id is elected, and discovery does not compare histories",
        Change(
            _LOOKING,
            "if message.vote > self.vote:",
            "if message.vote.node > self.vote.node:",
        ),
        _WORSE_HISTORY_ACCEPTED,
        check="leader completeness",
    ),
    _zab(
        "longest_history_elected",
        "The most recent history wins: the longest history is elected even if it is from an earlier epoch",
        Change(
            _LOOKING,
            "        if message.vote > self.vote:\n",
            """
        def length(vote: Vote) -> tuple[int, int]:
            return vote.index, vote.node

        if length(message.vote) > length(self.vote):
""",
        ),
        Change(
            _DISCOVERY,
            "if sender in state.voters and follower_history > local_history:",
            "if sender in state.voters and follower_history.index > local_history.index:",
        ),
        check="leader completeness",
    ),
    _zab(
        "lead_without_acknowledged_epoch",
        "One leader per epoch: followers count toward the quorum before they have acknowledged the epoch",
        Change(
            _DISCOVERY,
            "return state.quorum.is_quorum([state.node_id, *self.acks])",
            "return state.quorum.is_quorum([state.node_id, *self._follower_infos])",
        ),
        check="discovery",
    ),
    _zab(
        "epoch_accepted_from_two_leaders",
        "One leader per epoch: a server accepts NEWEPOCH for the same epoch from two leaders",
        Change(
            _REPLICA,
            "elif message.epoch < state.accepted_epoch or not (message.established or state.promised_to == sender):",
            "elif message.epoch < state.accepted_epoch or False:",
        ),
        Change(
            _DISCOVERY,
            """if self.epoch is None or (
            message.epoch >= self.epoch and (message.epoch, message.promised_to) != proposed_epoch
        ):
""",
            "if self.epoch is None or message.epoch > self.epoch:\n",
        ),
        Change(_DISCOVERY, "        proposed_epoch = (self.epoch, state.node_id)\n", ""),
        Change(_DISCOVERY, "self.epoch = state.max_seen_epoch + 1", "self.epoch = state.accepted_epoch + 1"),
        check="discovery",
    ),
    _zab(
        "acknowledge_an_old_epoch",
        "An accepted epoch is binding: a follower acknowledges entries from the leader of an earlier epoch",
        Change(
            _REPLICA,
            "if message.epoch == state.accepted_epoch:",
            "if message.epoch in (state.accepted_epoch, state.current_epoch):",
        ),
        Change(
            _FOLLOWER,
            "def receive(self, message: LeaderMessage) -> None:\n",
            """spoken_epoch = 0

    def receive(self, message: LeaderMessage) -> None:
        self.spoken_epoch = message.epoch
""",
        ),
        Change(
            _FOLLOWER,
            "state.send(self.leader, Ack(state.accepted_epoch, round, index))",
            "state.send(self.leader, Ack(self.spoken_epoch or state.accepted_epoch, round, index))",
        ),
        check="promise",
    ),
    # --- Synchronization -------------
    _zab(
        "skip_trunc",
        "Followers adopt the initial history: a follower keeps conflicting entries but acknowledges the leader's",
        Change(
            _FOLLOWER,
            "while matched < len(entries) and state.log.term_at(entries[matched].index) == entries[matched].term:",
            "while matched < len(entries) and entries[matched].index <= state.log.last_index:",
        ),
        Change(_FOLLOWER, "if not state.is_synchronized() and state.log.last_index > index:", "if False:"),
        check="log matching",
    ),
    _zab(
        "skip_previous_epoch_check",
        "Followers adopt the initial history: entries are appended without checking the previous entry's epoch",
        Change(
            _FOLLOWER,
            "elif state.log.term_at(index) != message.previous_term:",
            "elif state.log.term_at(index) is None:",
        ),
        check="log matching",
    ),
    _zab(
        "epoch_current_before_new_leader",
        "The current epoch implies its initial history: a follower advances it after the first entries",
        Change(
            _FOLLOWER,
            "sync_completed = not state.is_synchronized() and state.log.term_at(index) == state.accepted_epoch",
            "sync_completed = not state.is_synchronized() and not isinstance(message, Ping)",
        ),
        Change(
            _STATE,
            "assert self.current_epoch < self.accepted_epoch == self.log.last_term",
            "assert self.current_epoch < self.accepted_epoch",
        ),
        check="initial history",
    ),
    _zab(
        "synchronised_with_ack_e",
        "Nothing commits before a quorum is synchronized: the leader counts ACK-E as ACK-LD",
        Change(
            _LEADER,
            """self._last_contact_ms[sender] = self.state.now_ms
        progress = self._progress_by_id.get(sender)
""",
            """self._last_contact_ms[sender] = self.state.now_ms
        self._match_indexes[sender] = max(self._match_indexes[sender], self.noop_index)
        progress = self._progress_by_id.get(sender)
""",
        ),
        check="durable quorum",
    ),
    _zab(
        "up_to_date_before_quorum",
        "UPTODATE needs ACK-LD from a quorum: each follower receives it right after its own ACK-LD",
        Change(
            _LEADER,
            "commit_index = min(state.commit_index, progress.match_index)",
            "commit_index = min(max(state.commit_index, self.noop_index), progress.match_index)",
        ),
        check="commit after sync",
    ),
    _zab(
        "commit_former_epoch_by_counting",
        "The initial history commits as a whole: its entries are committed one by one by counting replicas",
        Change(
            _LEADER,
            "if quorum_index <= state.commit_index or quorum_index < self.noop_index:",
            "if quorum_index <= state.commit_index:",
        ),
        check="commit after sync",
    ),
    # --- Election liveness -------------
    _zab(
        "silent_round",
        "A quorum elects a leader promptly: a server unaware that it is a voter enters a later round silently",
        Change(
            _LOOKING,
            "self.vote = self._initial_vote() if self.state.can_campaign() else fallback_vote",
            "self.vote = self._initial_vote() if self.state.can_campaign() else None",
        ),
        Change(
            _LOOKING,
            """        if not state.can_vote_for(message.vote.node):
            return
""",
            "",
        ),
        Change(
            _LOOKING,
            "if message.vote > self.vote:\n",
            """if self.vote is None or message.vote > self.vote:
            if message.vote.node == state.node_id and not state.can_campaign():
                return
""",
        ),
        Change(
            _LOOKING,
            "if self.vote == self._announced_winner:",
            "if self.vote is None or self.vote == self._announced_winner:",
        ),
        Change(
            _LOOKING,
            "state.send(to, Notification(state.accepted_epoch, state.election_round, self.vote, True))\n",
            """if self.vote is not None:
            state.send(to, Notification(state.accepted_epoch, state.election_round, self.vote, True))
""",
        ),
        Change(
            _LOOKING,
            "if self.vote.node not in voters and self.vote.node != self.state.node_id:",
            "if self.vote is not None and self.vote.node not in voters and self.vote.node != self.state.node_id:",
        ),
        Change(
            _LOOKING,
            "if self.vote.node == self.state.node_id or",
            "if (self.vote is not None and self.vote.node == self.state.node_id) or",
        ),
        Change(
            _REPLICA,
            "elif isinstance(role, Looking) and role.vote.node == peer:",
            "elif isinstance(role, Looking) and role.vote is not None and role.vote.node == peer:",
        ),
        Change(
            _REPLICA,
            """        if not state.can_vote_for(message.vote.node):
            return
""",
            "",
        ),
        check="election round reply",
    ),
    # --- Broadcast and reads -------------
    _zab(
        "commit_before_quorum",
        "A commit needs a quorum: an entry is committed as soon as one server has it",
        Change(
            _LEADER,
            "quorum_index = state.quorum.highest_quorum_value(self._match_indexes)",
            "quorum_index = max(self._match_indexes.values())",
        ),
        check="durable quorum",
    ),
    _zab(
        "reads_without_round",
        "Linearizable reads: a deposed leader serves stale data because it skips the heartbeat round",
        Change(
            _BASE_LEADER,
            "confirmed_reads = rounds.confirm(state.quorum.phase_2.highest_quorum_value(self._acked_rounds))",
            "confirmed_reads = rounds.confirm(rounds.current)",
        ),
        check="read index",
    ),
    _zab(
        "reads_before_noop",
        "Linearizable reads: a new leader serves reads at a stale index before its no-op entry commits",
        Change(_BASE_LEADER, "return self.state.commit_index >= self.noop_index", "return True"),
        check="read index",
    ),
    _zab(
        "transfer_to_lagging_node",
        "The initial history contains every committed entry: leadership is transferred to a lagging server",
        Change(
            _BASE_LEADER,
            "if self._match_indexes.get(target) == self.state.log.last_index:",
            "if target is not None:",
        ),
        Change(
            _BASE_LEADER,
            """        if not self._has_caught_up(target):
            return Rejection.NOT_CAUGHT_UP
""",
            "",
        ),
        _WORSE_HISTORY_ACCEPTED,
        check=("discovery", "leader completeness"),
    ),
)
