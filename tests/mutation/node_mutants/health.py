"""Mutants of the conditions that a node reports."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_TESTS: Final = "tests/components/node/monitoring/test_conditions.py"
_LAG_TESTS: Final = "tests/components/node/monitoring/test_lag.py"

MUTANTS: Final = (
    Mutant(
        "ready_before_caught_up",
        "A ready node has caught up: an open listener counts as proof",
        (
            Change(
                "quorate.node.replication.group",
                "has_applied_read_index=self.has_applied_read_index",
                "has_applied_read_index=self.opened.is_set()",
            ),
        ),
        check=f"{_TESTS}::test_node_whose_listener_opened_without_a_leader_is_ready_only_after_a_read_index",
    ),
    Mutant(
        "unready_node_requests_no_read_index",
        "A node becomes ready without clients: it stops asking for a read index once its listener is open",
        (Change("quorate.node.replication.group", "self.read_index(lambda is_confirmed: None)", "pass"),),
        check=f"{_TESTS}::test_node_whose_listener_opened_without_a_leader_is_ready_only_after_a_read_index",
    ),
    Mutant(
        "lag_ignored",
        "A lagging node is unready: it ignores the indexes of its peers",
        (Change("quorate.node.monitoring.readiness", "applied_index < self.peer_index", "False"),),
        check=f"{_LAG_TESTS}::test_node_is_unready_during_a_slow_catch_up_after_a_pause",
    ),
    Mutant(
        "lag_ignores_read_index",
        "A busy follower stays ready: a read index does not end its lag",
        (Change("quorate.node.monitoring.readiness", "self.current_ms = requested_ms", "pass"),),
        check=f"{_LAG_TESTS}::test_follower_that_is_always_slightly_behind_stays_ready",
    ),
    Mutant(
        "lag_on_all_nodes",
        "An overload leaves nodes ready: a node ignores that its peers lag too",
        (Change("quorate.node.monitoring.readiness", " or group.all_voters_lag", ""),),
        check=f"{_LAG_TESTS}::test_nodes_stay_ready_if_each_lags_in_a_different_shard",
    ),
    Mutant(
        "silent_link_reported_as_connected",
        "A broken link is reported: an open connection counts as working",
        (Change("quorate.node.status", "*self._connectivity.reachable}", "*self._peer_status.connected_nodes()}"),),
        check=f"{_TESTS}::test_both_ends_report_a_link_that_drops_packets_in_one_direction",
    ),
    Mutant(
        "leaders_of_peers_ignored",
        "An unreachable leader differs from a missing one: a node ignores the leaders that its peers report",
        (Change("quorate.node.membership.peer_status", ".update(report.leaders)", ""),),
        check=f"{_TESTS}::test_node_learns_from_a_peer_that_its_leader_is_only_unreachable",
    ),
)
