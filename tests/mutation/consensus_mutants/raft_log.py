"""Mutants of Raft log replication and commitment (paper, sections 5.3 and 5.4; thesis, 3.5, 5.1 and 10.2.1)."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_STATE: Final = "quorate.consensus.raft.state"
_LOG_STATE: Final = "quorate.consensus.common.log_state"
_FOLLOWER: Final = "quorate.consensus.raft.follower"
_LEADER: Final = "quorate.consensus.raft.leader"
_BASE_LEADER: Final = "quorate.consensus.common.base_leader"

_SCHEDULE_TESTS: Final = "tests/components/consensus/raft/test_raft_rare_schedules.py"

MUTANTS: Final = (
    Mutant(
        "acknowledge_before_fsync",
        "Committed entries are durable on a quorum: a follower acknowledges entries before fsync",
        (
            Change(
                _STATE,
                """if self.promise_is_durable() and not (
            isinstance(message, AppendEntriesResponse) and message.match_index > self.durable_index
        ):
""",
                "if self.promise_is_durable():\n",
            ),
        ),
        check="durable before sent",
    ),
    Mutant(
        "leader_counts_itself_before_fsync",
        "Committed entries are durable on a quorum: the leader counts itself before its own fsync",
        (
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
        ),
        check="durable quorum",
    ),
    Mutant(
        "apply_before_durable",
        "Applied entries are durable locally: a node applies and snapshots entries before its own fsync",
        (
            Change(
                _LOG_STATE,
                "applicable_index = min(self.commit_index, self.durable_index)",
                "applicable_index = self.commit_index",
            ),
        ),
        check="durable before applied",
    ),
    Mutant(
        "apply_before_commit",
        "State Machine Safety: a node applies an uncommitted entry that a new leader later overwrites",
        (
            Change(
                _LOG_STATE,
                "applicable_index = min(self.commit_index, self.durable_index)",
                "applicable_index = self.durable_index",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "truncation_keeps_durable_index",
        "Acknowledged entries are durable: the fsync of truncated entries also counts for their replacements",
        (
            Change(
                _LOG_STATE,
                """        self.durable_index = min(self.durable_index, index - 1)
        self._unpersisted = deque([(ticket, min(last, index - 1)) for ticket, last in self._unpersisted])
""",
                "",
            ),
        ),
        check="durable before applied",
    ),
    Mutant(
        "commit_earlier_term_by_counting",
        "Leader Completeness (figure 8): an entry from an earlier term is committed by counting replicas",
        (
            Change(
                _LEADER,
                "if quorum_index <= state.commit_index or state.log.term_at(quorum_index) != state.term:",
                "if quorum_index <= state.commit_index:",
            ),
        ),
        check="commit from earlier term",
    ),
    Mutant(
        "count_duplicate_acks_twice",
        "Committed entries are durable on a quorum: a duplicate acknowledgement counts for another server",
        (
            Change(
                _BASE_LEADER,
                "            self._advance_commit()\n",
                """            self._advance_commit()
        else:
            behind = min(self._match_indexes, key=self._match_indexes.__getitem__)
            self._match_indexes[behind] = max(self._match_indexes[behind], last_index)
            self._advance_commit()
""",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "truncate_on_matching_entries",
        "Acknowledged entries are kept (figure 2, AppendEntries 3): a delayed message truncates newer entries",
        (
            Change(
                _FOLLOWER,
                "while matched < count and state.log.term_at(entries[matched].index) == entries[matched].term:",
                "while False:",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "keep_conflicting_entries",
        "Log Matching: a follower keeps a conflicting entry but acknowledges the leader's",
        (
            Change(
                _FOLLOWER,
                "while matched < count and state.log.term_at(entries[matched].index) == entries[matched].term:",
                "while matched < count and state.log.term_at(entries[matched].index) is not None:",
            ),
        ),
        check="state machine safety",
    ),
    Mutant(
        "skip_previous_term_check",
        "Log Matching: a follower appends entries without checking the term of the previous entry",
        (
            Change(
                _FOLLOWER,
                "elif state.log.term_at(previous_index) != message.previous_term:",
                "elif state.log.term_at(previous_index) is None:",
            ),
        ),
        check=("log matching", "state machine safety"),
    ),
    Mutant(
        "commit_beyond_matched_entry",
        "State Machine Safety (figure 2, AppendEntries 5): a follower commits beyond the last matched entry",
        (
            Change(
                _FOLLOWER,
                "state.commit(min(message.commit_index, last_new_index))",
                "state.commit(min(message.commit_index, state.log.last_index))",
            ),
        ),
        check=f"{_SCHEDULE_TESTS}::test_heartbeat_commits_no_conflicting_entry",
    ),
    Mutant(
        "send_commit_beyond_match",
        "State Machine Safety: the leader sends a commit index beyond the follower's match index",
        (
            Change(
                _LEADER,
                "commit_index = min(self.state.commit_index, progress.match_index)",
                "commit_index = self.state.commit_index",
            ),
        ),
        check="state machine safety",
    ),
    Mutant(
        "snapshot_keeps_conflicting_tail",
        "A snapshot replaces a conflicting log entirely: entries after the snapshot's index stay on disk",
        (
            Change(
                _LOG_STATE,
                """            if self.log.last_index > index:
                self.truncate_from(index + 1)
""",
                "",
            ),
        ),
        check=f"{_SCHEDULE_TESTS}::test_snapshot_removes_a_conflicting_tail_from_disk",
    ),
    Mutant(
        "truncation_not_recorded",
        "Truncation is durable: it is not written to the WAL, so truncated entries return after a restart",
        (
            Change(
                _LOG_STATE,
                "        self.effects.records.append(TruncateFrom(index))\n",
                "",
            ),
        ),
        check="log matching",
    ),
)
