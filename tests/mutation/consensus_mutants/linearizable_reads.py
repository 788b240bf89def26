"""Mutants of linearizable reads (Raft thesis, section 6.4)."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_READ_INDEX: Final = "quorate.consensus.common.read_index"
_BASE_FOLLOWER: Final = "quorate.consensus.common.base_follower"
_BASE_LEADER: Final = "quorate.consensus.common.base_leader"
_RAFT_REPLICA: Final = "quorate.consensus.raft.replica"
_GROUP: Final = "quorate.node.replication.group"
_CONNECTION: Final = "quorate.services.zookeeper.server.connection"

_SCHEDULE_TESTS: Final = "tests/components/consensus/raft/test_raft_rare_schedules.py"
_TESTS: Final = "tests/components/consensus/test_follower_reads.py"
_IS_QUORUM: Final = "state.quorum.phase_2.is_quorum((state.node_id, sender))"
_RESPOND: Final = "self._send_read_index_response(sender, read_nonce, read_id, state.commit_index)"

MUTANTS: Final = (
    Mutant(
        "read_index_before_noop_commits",
        "Linearizable reads: a new leader serves reads at a stale index before its no-op entry commits",
        (Change(_BASE_LEADER, "return self.state.commit_index >= self.noop_index", "return True"),),
        check="read index",
    ),
    Mutant(
        "deposed_leader_serves_reads",
        "Linearizable reads: a deposed leader serves stale data because it skips the heartbeat round",
        (
            Change(
                _READ_INDEX,
                "while self._batches and self._batches[0].round <= quorum_round:",
                "while self._batches:",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_index_confirmed_by_older_round",
        "Linearizable reads: a read index is confirmed by a heartbeat round that began before the request",
        (
            Change(
                _READ_INDEX,
                "self._batches.append(_ReadBatch(self.current, read_index, self._waiting))",
                "self._batches.append(_ReadBatch(self.current - 1, read_index, self._waiting))",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_index_below_commit_index",
        "Linearizable reads: a leader with a slow disk uses a read index below what followers have applied",
        (
            Change(
                _BASE_LEADER,
                "index = state.commit_index if self._is_noop_committed() else None",
                "index = state.delivered_index if self._is_noop_committed() else None",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_served_before_apply",
        "Linearizable reads: a read is served before the local store has applied up to the read index",
        (
            Change(
                _GROUP,
                "ready = [item for item in self._confirmed_reads if item[0] <= self.applied_index]",
                "ready = list(self._confirmed_reads)",
            ),
            Change(
                _GROUP,
                "self._confirmed_reads = [item for item in self._confirmed_reads if item[0] > self.applied_index]",
                "self._confirmed_reads = []",
            ),
        ),
        check=("serving before catch-up", "linearizable reads"),
    ),
    Mutant(
        "failed_read_index_treated_as_confirmed",
        "Linearizable reads: a partitioned node treats a failed read index as confirmed and serves stale data",
        (Change(_GROUP, "(read_id):\n                callback(False)", "(read_id):\n                callback(True)"),),
        check=("serving before catch-up", "linearizable reads"),
    ),
    Mutant(
        "follower_uses_own_commit_as_read_index",
        "Linearizable reads: a follower uses its own commit index as the read index",
        (
            Change(
                _BASE_FOLLOWER,
                """timeout_ms = state.timing.election_timeout_ms + self.forwarded_reads.extension_ms
        self.forwarded_reads.add(read_id, state.now_ms + timeout_ms)
        self._send_read_index_request(leader, read_id)
""",
                "state.effects.reads_confirmed.append(ReadIndexConfirmed(read_id, state.commit_index))\n",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "read_index_response_accepted_after_restart",
        "Linearizable reads: a restarted follower accepts a read index meant for its previous process",
        (
            Change(
                _BASE_FOLLOWER,
                "if read_nonce != self.read_nonce:",
                "if False:",
            ),
        ),
        check=f"{_SCHEDULE_TESTS}::test_response_to_a_previous_process_confirms_no_read",
    ),
    Mutant(
        "stale_term_acks_confirm_reads",
        "Linearizable reads: a re-elected leader counts acknowledgements from its earlier term",
        (
            Change(
                _RAFT_REPLICA,
                "self._reject_stale(sender, message)\n",
                """self._reject_stale(sender, message)
                if isinstance(message, AppendEntriesResponse) and isinstance(self._role, Leader):
                    self._role.on_ack(sender, message.round, message.match_index)
""",
            ),
        ),
        check=f"{_SCHEDULE_TESTS}::test_acknowledgement_of_an_earlier_term_confirms_no_read",
    ),
    Mutant(
        "step_down_drops_read_index_requests",
        "Every request gets a response: a leader that steps down leaves read index requests unanswered",
        (Change(_BASE_LEADER, "for read in self.rounds.fail_all():", "for read in list[PendingRead]():"),),
        check="liveness",
    ),
    Mutant(
        "follower_read_without_quorum",
        "Linearizable reads: any voter confirms its own read, even among five",
        (Change(_BASE_LEADER, _IS_QUORUM, "True"),),
        check=f"{_TESTS}::test_two_of_five_voters_need_a_round",
    ),
    Mutant(
        "follower_read_ignores_old_voters",
        "Linearizable reads: during joint consensus, two of the new voters confirm a read",
        (
            Change(
                _BASE_LEADER,
                _IS_QUORUM,
                "2 * len({state.node_id, sender} & {*state.configuration.voters}) > len(state.configuration.voters)",
            ),
        ),
        check=f"{_TESTS}::test_joint_configuration_needs_both_majorities",
    ),
    Mutant(
        "follower_read_uses_phase_1_quorum",
        "Linearizable reads: a phase 1 quorum confirms a read, although two of them need not intersect",
        (Change(_BASE_LEADER, _IS_QUORUM, _IS_QUORUM.replace("phase_2", "phase_1")),),
        check=f"{_TESTS}::test_flexible_paxos_needs_a_phase_2_quorum",
    ),
    Mutant(
        "learner_confirms_own_read",
        "Linearizable reads: any member counts as the second of three voters",
        (
            Change(
                _BASE_LEADER,
                f"is_voter and {_IS_QUORUM}",
                "state.incarnations[sender] == incarnation and len(state.voters) <= 3",
            ),
        ),
        check=f"{_TESTS}::test_learner_gets_no_read_index_from_a_deposed_leader",
    ),
    Mutant(
        "wiped_voter_confirms_own_read",
        "Linearizable reads: a node that lost its disk counts as the voter that it was",
        (Change(_BASE_LEADER, "voter_incarnation(sender) == incarnation", "is_voter(sender)"),),
        check=f"{_TESTS}::test_wiped_voter_gets_no_read_index_from_a_deposed_leader",
    ),
    Mutant(
        "follower_read_before_noop_commits",
        "Linearizable reads: a new leader answers a follower before its no-op entry commits",
        (Change(_BASE_LEADER, f"{_IS_QUORUM} and self._is_noop_committed()", _IS_QUORUM),),
        check=f"{_TESTS}::test_new_leader_first_commits_an_entry_of_its_term",
    ),
    Mutant(
        "raft_read_request_of_other_term",
        "Linearizable reads: a request from another term confirms the leader",
        (
            Change(
                _RAFT_REPLICA,
                "if message.term != state.term:",
                "if message.term != state.term and not isinstance(message, ReadIndexRequest):",
            ),
        ),
        check=f"{_TESTS}::test_request_from_another_term_is_not_confirmed[raft]",
    ),
    Mutant(
        "paxos_read_request_of_other_term",
        "Linearizable reads: a request from another term confirms the leader",
        (
            Change(
                "quorate.consensus.paxos.replica",
                "if message.ballot != state.promised:",
                "if message.ballot != state.promised and not isinstance(message, ReadIndexRequest):",
            ),
        ),
        check=f"{_TESTS}::test_request_from_another_term_is_not_confirmed[paxos]",
    ),
    Mutant(
        "zab_read_request_of_other_term",
        "Linearizable reads: a request from another term confirms the leader",
        (
            Change(
                "quorate.consensus.zab.replica",
                " or message.epoch != self._state.accepted_epoch:",
                " or message.epoch != self._state.accepted_epoch and not isinstance(message, ReadIndexRequest):",
            ),
        ),
        check=f"{_TESTS}::test_request_from_another_term_is_not_confirmed[zab]",
    ),
    Mutant(
        "read_request_acknowledges_round",
        "Linearizable reads: a delayed request confirms the current heartbeat round",
        (Change(_BASE_LEADER, _RESPOND, f"{_RESPOND}; self._record_response(sender, self.rounds.current)"),),
        check=f"{_TESTS}::test_delayed_request_confirms_nothing_else",
    ),
    Mutant(
        "read_request_advances_quorum_contact",
        "Keep-alives: a delayed read index request counts as recent contact with a quorum",
        (Change(_BASE_LEADER, _RESPOND, f"{_RESPOND}; self.rounds.contact_ms = state.now_ms"),),
        check=f"{_TESTS}::test_delayed_request_confirms_nothing_else",
    ),
    Mutant(
        "read_request_postpones_step_down",
        "Check-quorum: a leader that no follower hears stays in office",
        (Change(_BASE_LEADER, _RESPOND, f"{_RESPOND}; self._last_contact_ms[sender] = state.now_ms"),),
        check=f"{_TESTS}::test_delayed_request_confirms_nothing_else",
    ),
    Mutant(
        "read_index_commits_conflicting_entry",
        "State machine safety: a read index commits a follower's entry from another term",
        (
            Change(
                "quorate.consensus.raft.follower",
                "self.state.log.term_at(index) == self.state.term",
                "index <= self.state.log.last_index",
            ),
        ),
        check=f"{_TESTS}::test_response_commits_no_conflicting_entry[raft]",
    ),
    Mutant(
        "sync_shares_earlier_read_index",
        "A read after sync is up to date: a sync uses a read index that was requested before it arrived",
        (Change("quorate.services.zookeeper.server.request_buffer", "+ len(self.backlog)", "+ len(self.backlog) + 1"),),
        check="tests/components/services/zookeeper/test_frontend.py"
        "::test_syncs_share_a_read_index_only_if_they_arrived_before_it_was_requested",
    ),
    Mutant(
        "sync_without_read_index",
        "A read after sync is up to date: sync returns immediately, without a read index",
        (
            Change(
                _CONNECTION,
                "self.context.group.read_index(partial(self._finish_sync, xid, body))",
                "self._finish_sync(xid, body, True)",
            ),
        ),
        check="linearizable reads",
    ),
)
