"""Mutants of membership changes (Raft thesis, chapter 4) and of the cluster group (docs/internals/membership.md)."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_STATE: Final = "quorate.consensus.common.state"
_CANDIDATE: Final = "quorate.consensus.raft.candidate"
_BASE_LEADER: Final = "quorate.consensus.common.base_leader"
_CONFIG_HISTORY: Final = "quorate.consensus.common.config_history"
_PEER_ADMISSION: Final = "quorate.node.membership.peer_admission"
_STORE: Final = "quorate.services.membership.store"

_SCHEDULE_TESTS: Final = "tests/components/consensus/raft/test_raft_rare_schedules.py"

# These mutants change the replica rather than `Configuration.quorum`, because the invariant checks rely on the latter.
_QUORUMS: Final = Change(
    _STATE,
    "from quorate.consensus.api.quorums import PhasedQuorum",
    "from quorate.consensus.api.quorums import Joint, Majority, PhasedQuorum",
)

MUTANTS: Final = (
    Mutant(
        "learner_counted_in_quorum",
        "Any two quorums intersect: learners are counted as voters",
        (
            _QUORUMS,
            Change(
                _STATE,
                "self.quorum = self.quorum_of(latest)\n",
                """self.quorum = self.quorum_of(latest)
        if latest.learners:
            decide = Majority((*latest.voters, *latest.learners))
            old = tuple(node for node in latest.old_voters)
            self.quorum = Joint(Majority(old), decide) if old else decide
""",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "union_instead_of_both_majorities",
        "Joint consensus needs both majorities: one majority of the union of old and new voters is accepted",
        (
            _QUORUMS,
            Change(
                _STATE,
                "self.quorum = self.quorum_of(latest)\n",
                """self.quorum = self.quorum_of(latest)
        if latest.is_joint:
            self.quorum = Majority(tuple({**latest.old_voters, **latest.voters}))
""",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "new_voters_alone_commit_the_joint_configuration",
        "Joint consensus needs both majorities: the new voters alone commit entries",
        (
            _QUORUMS,
            Change(
                _STATE,
                "self.quorum = self.quorum_of(latest)\n",
                """self.quorum = self.quorum_of(latest)
        if latest.is_joint:
            self.quorum = Majority(tuple(latest.voters))
""",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "joint_consensus_skipped",
        "Any two quorums intersect: the configuration switches directly from the old voters to the new ones",
        (
            Change(
                _CONFIG_HISTORY,
                "old_voters = current.voters if current.voters != target.voters else {}",
                "old_voters: dict[int, str] = {}",
            ),
        ),
        check="configuration transition",
    ),
    Mutant(
        "joint_configuration_left_before_committed",
        "Joint consensus needs both majorities: the final configuration is appended before the joint one commits",
        (
            Change(
                _BASE_LEADER,
                "self._propose_configuration(next_config)\n",
                """self._propose_configuration(next_config)
        if next_config.is_joint:
            self._append_configuration(leave_joint(next_config))
""",
            ),
        ),
        check="election restriction",
    ),
    Mutant(
        "configuration_counted_before_durable",
        "Committed entries are durable on a quorum: the leader counts itself for an unsynced configuration",
        (
            Change(
                _BASE_LEADER,
                "self._pending_config_index = state.log.last_index\n",
                """self._pending_config_index = state.log.last_index
        self._match_indexes[state.node_id] = state.log.last_index
""",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "joint_configuration_never_left",
        "A membership change survives a leader change: a new leader never leaves the joint configuration",
        (
            Change(
                _BASE_LEADER,
                "self._pending_config_index = self.noop_index if state.is_config_change_pending() else _NO_PENDI"
                "NG_INDEX",
                "self._pending_config_index = _NO_PENDING_INDEX",
            ),
        ),
        check="liveness",
    ),
    Mutant(
        "removed_leader_counts_itself",
        "Only voters count toward a majority: a leader that is being removed counts itself as a new voter",
        (
            _QUORUMS,
            Change(
                _STATE,
                "self.quorum = self.quorum_of(latest)\n",
                """self.quorum = self.quorum_of(latest)
        if latest.is_joint and self.node_id not in latest.voters:
            self.quorum = Joint(Majority(tuple(latest.old_voters)), Majority((*latest.voters, self.node_id)))
""",
            ),
        ),
        check="durable quorum",
    ),
    Mutant(
        "elected_by_new_voters_alone",
        "Election Safety: during joint consensus, the new voters alone elect a leader",
        (
            Change(
                _CANDIDATE,
                "from quorate.consensus.api.replica import NodeId\n",
                """from quorate.consensus.api.quorums import Majority
from quorate.consensus.api.replica import NodeId
""",
            ),
            Change(
                _CANDIDATE,
                "return self.state.quorum.is_quorum([*self._voters_with(granted=True), self.state.node_id])\n",
                """return Majority(tuple(self.state.configuration.voters)).is_quorum(
            [*self._voters_with(granted=True), self.state.node_id]
        )
""",
            ),
        ),
        check=f"{_SCHEDULE_TESTS}::test_new_voters_alone_elect_no_leader_during_joint_consensus",
    ),
    Mutant(
        "removed_nodes_vote_counted",
        "Election Safety: votes from removed nodes are counted",
        (
            Change(
                _CANDIDATE,
                "return self.state.quorum.is_quorum([*self._voters_with(granted=True), self.state.node_id])",
                "return len(self._voters_with(granted=True)) + 1 > len(self.state.configuration.voters) // 2",
            ),
        ),
        check="pre-vote",
    ),
    Mutant(
        "compaction_drops_configuration",
        "Membership survives restarts: compaction drops the configuration, so the initial one returns",
        (
            Change(
                _STATE,
                """configuration = self.config_history.compact(index)
        self.effects.records.append(CompactedThrough(index, term, configuration.encode()))
""",
                """self.config_history.compact(index)
        self.effects.records.append(CompactedThrough(index, term))
""",
            ),
        ),
        check="configuration transition",
    ),
    Mutant(
        "snapshot_records_uncommitted_configuration",
        "Snapshots contain only committed state: a snapshot records the latest configuration, even if uncommitted",
        (
            Change(
                _CONFIG_HISTORY,
                """return next(
            (configuration for config_index, configuration in reversed(self._changes) if config_index <= index),
            self._base,
        )
""",
                "return self.latest\n",
            ),
        ),
        check="configuration transition",
    ),
    Mutant(
        "read_index_confirmed_by_new_voters_alone",
        "Linearizable reads: during joint consensus, the new voters alone confirm a read index",
        (
            Change(
                _BASE_LEADER,
                "from quorate.consensus.api.membership import Configuration\n",
                """from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.quorums import Majority
""",
            ),
            Change(
                _BASE_LEADER,
                """confirmed_reads = rounds.confirm(state.quorum.phase_2.highest_quorum_value(self._acked_rounds))
""",
                """confirmed_reads = rounds.confirm(
            Majority(tuple(state.configuration.voters)).highest_quorum_value(self._acked_rounds)
        )
""",
            ),
        ),
        check="read index",
    ),
    Mutant(
        "restore_loses_removed_nodes",
        "All nodes agree on the membership: restoring a snapshot loses the list of removed nodes",
        (
            Change(
                _STORE,
                "self.removed, self.sharding = state.removed, state.sharding",
                "self.removed, self.sharding = {}, state.sharding",
            ),
        ),
        check="state machine agreement",
    ),
    Mutant(
        "removed_node_admitted",
        "A removed node is notified and stops: its peers admit it instead",
        (Change(_PEER_ADMISSION, "if reason is not None:", "if False:"),),
        check="liveness",
    ),
    Mutant(
        "dial_only_members_of_snapshot",
        "A majority elects a leader: after a restart, a node dials only the members in its snapshot",
        (
            Change(
                "quorate.node.groups.manager", "set_recovered_members(latest_members)", "set_recovered_members(None)"
            ),
        ),
        check="tests/components/node/membership/test_member_changes.py"
        "::test_members_that_joined_after_the_last_snapshot_form_a_quorum_after_a_restart",
    ),
    Mutant(
        "drop_node_with_only_replica",
        "A replacement finishes: the cluster group drops a node that has yet to hand over a shard's only replica",
        (Change("quorate.node.membership.reconciler", "return has_one_voter and", "return False and"),),
        check="tests/components/node/sharding/test_controller.py"
        "::test_node_that_was_down_during_its_replacement_hands_over_the_only_replica_of_a_shard",
    ),
)
