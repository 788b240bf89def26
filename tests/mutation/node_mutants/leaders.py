"""Mutants of how quickly leaders are elected, and of where they are placed."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_CONNECTIVITY: Final = "quorate.node.replication.connectivity"
_POLICY: Final = "quorate.node.leaders.policy"
_CONVERGENCE: Final = "tests/components/node/leaders/test_convergence.py"
_TESTS: Final = "tests/components/node/leaders/test_placement.py"

MUTANTS: Final = (
    Mutant(
        "leader_keeps_broken_link",
        "Availability: a leader stays on a node that does not reach all members",
        (Change(_POLICY, "return (other.core, other.links) > (own.core, own.links)", "return False"),),
        check=f"{_TESTS}::test_connectivity_outranks_the_preferred_zone",
    ),
    Mutant(
        "leader_ignores_core",
        "Availability: leaders that reach equally many members stay in different cores",
        (Change(_POLICY, "Rank(can_serve, core,", "Rank(can_serve, core[:0],"),),
        check=f"{_TESTS}::test_leaders_gather_in_one_core_if_no_node_reaches_more_members",
    ),
    Mutant(
        "leader_follows_flapping_link",
        "Availability: leaders return to the preferred zone whenever its link is up",
        (Change(_POLICY, "*first_steps_ms, LONG_PAUSE_MS)", "len(first_steps_ms))"),),
        check=f"{_TESTS}::test_flapping_link_soon_stops_moving_the_leaders",
    ),
    Mutant(
        "leader_yields_to_lower_rank",
        "Availability: a leadership moves back and forth between nodes with different faults",
        (Change(_POLICY, "if other > own and ", "if "),),
        check=f"{_CONVERGENCE}::test_every_constant_set_of_faults_ends_with_the_best_leader[3]",
    ),
    Mutant(
        "leader_retries_relay_forever",
        "Availability: a leadership keeps bouncing off a node that cannot serve",
        (Change(_POLICY, " if history.attempts(group.group, node) < MAX_RELAY_ATTEMPTS", ""),),
        check=f"{_CONVERGENCE}::test_relay_is_given_up_if_the_voter_behind_it_never_catches_up",
    ),
    Mutant(
        "leader_ignores_flapping",
        "Liveness: a flapping fault keeps the session of a dead client alive",
        (Change(_POLICY, "record.flaps + 1", "record.flaps"),),
        check=f"{_TESTS}::test_session_of_a_dead_client_expires_while_a_fault_follows_the_leader",
    ),
    Mutant(
        "leader_moves_while_peer_redials",
        "Availability: the return of a follower causes a leadership transfer",
        (Change(_CONNECTIVITY, "self._down_ms[node] = now_ms", "pass"),),
        check=f"{_TESTS}::test_node_that_fails_and_reconnects_link_by_link_moves_no_leader",
    ),
    Mutant(
        "one_way_leader_followed",
        "Availability: a follower keeps a leader that cannot hear it",
        (Change(_CONNECTIVITY, "self.one_way.add(peer)", "pass"),),
        check=f"{_TESTS}::test_follower_forgets_a_leader_that_cannot_hear_it",
    ),
    Mutant(
        "latency_counts_as_queueing",
        "Availability: the election timeout grows to twenty round trips",
        (Change("quorate.consensus.common.election_timeout", "min(self._recent_shortest_ms)", "0"),),
        check=f"{_TESTS}::test_silent_leader_is_replaced_quickly_over_slow_links",
    ),
    Mutant(
        "crossed_pre_votes_split",
        "Availability: two candidates campaign at once over slow links",
        (Change("quorate.consensus.raft.replica", "self._break_tie(sender)", "pass"),),
        check="tests/components/consensus/raft/test_raft_replica.py"
        "::test_lower_id_yields_once_if_pre_votes_cross_on_slow_links",
    ),
    Mutant(
        "zab_minority_keeps_rank",
        "Availability: servers that reach no quorum are chosen one after the other",
        (Change("quorate.consensus.zab.looking", " or not self.state.quorum.is_quorum(self._heard)", ""),),
        check="tests/components/consensus/zab/test_zab_replica.py::test_server_that_hears_no_quorum_ranks_itself_last",
    ),
)
