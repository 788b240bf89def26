"""Mutants of the accounting of storage usage, and of the plans that depend on it."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_ADMISSION: Final = "quorate.services.objects.execution.quota"
_CONTROLLER: Final = "quorate.node.sharding.controller"
_DECISIONS: Final = "quorate.node.sharding.decisions"
_MOVER: Final = "quorate.services.objects.resharding.mover"
_PLACEMENT: Final = "quorate.services.membership.placement"
_TRACKER: Final = "quorate.node.quotas"
_EVENTUAL_TESTS: Final = "tests/components/services/objects/eventual/test_replication.py"
_PLAN_TESTS: Final = "tests/components/node/sharding/test_decisions.py"
_QUOTA_TESTS: Final = "tests/components/services/objects/execution/test_quota.py"
_TRACKER_TESTS: Final = "tests/components/node/test_quotas.py"

MUTANTS: Final = (
    Mutant(
        "slots_ignore_followers",
        "Slots never move to a full node: the target checks only its leader",
        (Change(_MOVER, "{*filter(host.is_connected, host.replicas(move.target))}", "{host.node_id}"),),
        check=f"{_QUOTA_TESTS}::test_slots_do_not_move_to_a_full_follower",
    ),
    Mutant(
        "slots_count_shards_that_they_leave",
        "Slots move if they fit: a node that holds their source counts its other shards too",
        (Change(_ADMISSION, "quota.measure() if own_node in receivers else self.used_bytes()", "quota.measure()"),),
        check=f"{_QUOTA_TESTS}::test_other_shards_limit_a_slot_move_only_if_its_source_is_on_another_node",
    ),
    Mutant(
        "balance_ignores_quota",
        "A replica moves only where it fits: balancing skips the check",
        (Change(_PLACEMENT, " and has_room(target, shard)", ""),),
        check=f"{_PLAN_TESTS}::test_automatic_moves_fit_into_the_quota_of_their_target",
    ),
    Mutant(
        "high_usage_reported_late",
        "High usage is reported at once: it waits for the periodic report",
        (Change(_TRACKER, "return previous != self._usage_step", "return False"),),
        check=f"{_QUOTA_TESTS}::test_high_usage_of_several_shards_is_reported_at_once",
    ),
    Mutant(
        "planned_moves_take_no_room",
        "Planned moves count against their targets: each is checked alone",
        (Change(_PLACEMENT, "self.room.with_move(move) if takes_room else self.room", "self.room"),),
        check=f"{_PLAN_TESTS}::test_only_the_replicas_of_a_lost_node_may_use_the_headroom",
    ),
    Mutant(
        "running_moves_take_no_room",
        "Running moves count against their targets: only finished ones do",
        (Change(_DECISIONS, "{*each.nodes, *each.reached_nodes} - leaving", "{*each.reached_nodes} - leaving"),),
        check=f"{_PLAN_TESTS}::test_running_move_counts_against_its_target",
    ),
    Mutant(
        "drain_uses_headroom",
        "Only a lost node's replicas use the headroom: every repair does",
        (Change(_PLACEMENT, "shard=shard, is_rebuild=is_rebuild", "shard=shard, is_rebuild=True"),),
        check=f"{_PLAN_TESTS}::test_only_the_replicas_of_a_lost_node_may_use_the_headroom",
    ),
    Mutant(
        "batches_of_other_leaders_forgotten",
        "Batches that fit separately fit together: those that another leader took do not count",
        (Change(_ADMISSION, "self._offered_bytes + unknown_bytes", "self._offered_bytes"),),
        check=f"{_QUOTA_TESTS}::test_batches_count_against_a_peer_until_it_reports",
    ),
    Mutant(
        "batches_outrun_reports",
        "Batches that fit separately fit together: the target does not wait for reports",
        (Change(_MOVER, "host.now_ms() + REPORT_TIMEOUT_MS", "host.now_ms()"),),
        check=f"{_QUOTA_TESTS}::test_consecutive_batches_of_slots_do_not_overfill_a_follower",
    ),
    Mutant(
        "oversized_slot_counts_as_small",
        "Batches fit together after an oversized slot: a batch counts with at most 4 KiB",
        (Change(_ADMISSION, "max(self._offered_bytes, size_bytes)", "min(size_bytes, SMALL_WRITE_BYTES)"),),
        check=f"{_QUOTA_TESTS}::test_batches_after_an_oversized_slot_do_not_overfill_a_follower",
    ),
    Mutant(
        "unreported_node_seems_empty",
        "Plans wait for a node that has just connected: they go ahead",
        (
            Change(
                _CONTROLLER,
                "self._quotas.sharded_usage(live, awaited)",
                "self._quotas.sharded_usage(live, frozenset())",
            ),
        ),
        check=f"{_QUOTA_TESTS}::test_reshard_waits_for_the_report_of_a_full_node_that_has_just_connected",
    ),
    Mutant(
        "cancelled_drain_waits_for_reports",
        "Commands that place no replica do not wait: cancelling a drain does",
        (Change(_DECISIONS, "return Plan(request)  #", "return Plan(request, is_waiting=bool(usage.awaited))  #"),),
        check=f"{_QUOTA_TESTS}::test_only_commands_that_place_replicas_wait_for_usage_reports",
    ),
    Mutant(
        "overfilled_node_keeps_replicas",
        "A node beyond its hard limit sheds replicas: the planner misses that it is full",
        (Change(_DECISIONS, "full=health.full & health.live", "full=()"),),
        check=f"{_QUOTA_TESTS}::test_node_that_a_move_has_overfilled_gives_up_a_replica",
    ),
    Mutant(
        "overfilled_node_sheds_smallest_replica",
        "A node beyond its hard limit sheds its largest replica first: it starts with the smallest",
        (Change(_PLACEMENT, "(-shard_bytes[shard], shard)", "(shard_bytes[shard], shard)"),),
        check=f"{_PLAN_TESTS}::test_node_beyond_its_hard_limit_gives_up_replicas",
    ),
    Mutant(
        "shard_sizes_rounded_down",
        "Replicas do not move back and forth: their sizes are rounded down",
        (Change(_TRACKER, "used + -used % unit_bytes", "used - used % unit_bytes"),),
        check=f"{_QUOTA_TESTS}::test_reported_sizes_of_shards_are_rounded_up",
    ),
    Mutant(
        "shard_sizes_omit_eventual_objects",
        "A shard's size includes the eventual objects in its slots: they are left out",
        (Change("quorate.services.objects.router", "size_bytes + ROW_OVERHEAD_BYTES * count", "0"),),
        check=f"{_EVENTUAL_TESTS}::test_reported_size_of_a_shard_includes_its_own_eventual_objects",
    ),
    Mutant(
        "node_enforces_only_own_quota",
        "A node enforces the smallest quota among the replicas: it ignores its peers",
        (Change(_TRACKER, "enforced_quota_bytes(sharing[name])", "enforced_quota_bytes([self._node_id])"),),
        check=f"{_TRACKER_TESTS}::test_every_node_enforces_the_smallest_quota_even_while_its_node_is_down",
    ),
    Mutant(
        "small_target_overfills_peers",
        "A move overfills none of the shard's other nodes: only its target is checked",
        (Change(_PLACEMENT, "during.used_bytes[peer] <= hard_limit_of(own_bytes) or", "True or"),),
        check=f"{_PLAN_TESTS}::test_balance_does_not_overfill_the_peers_of_a_node_with_a_small_quota",
    ),
    Mutant(
        "shard_without_quorum_blocks_relief",
        "An overfilled node sheds replicas: it picks one that cannot move",
        (Change(_PLACEMENT, "held.difference(layout.without_quorum)", "held"),),
        check=f"{_PLAN_TESTS}::test_replica_without_a_quorum_does_not_keep_a_node_overfilled",
    ),
    Mutant(
        "leaving_node_limits_moves",
        "A lost or draining node can lose its replicas: its quota and usage still count",
        (Change(_DECISIONS, "*each.reached_nodes} - leaving]", "*each.reached_nodes}]"),),
        check=f"{_PLAN_TESTS}::test_usage_of_a_leaving_node_does_not_keep_its_replicas_from_smaller_nodes",
    ),
    Mutant(
        "rebuild_obeys_quota_of_peers",
        "A rebuild obeys only its target's own hard limit: it is checked like any move",
        (Change(_PLACEMENT, "        if is_rebuild:", "        if False:"),),
        check=f"{_PLAN_TESTS}::test_small_quota_of_a_surviving_replica_does_not_prevent_a_rebuild",
    ),
    Mutant(
        "requested_move_exempt_like_rebuild",
        "Only a rebuild is exempt from the peers' quotas: any lost node exempts a requested move",
        (Change(_DECISIONS, "is_rebuild=source in self._health.lost", "is_rebuild=bool(self._health.lost)"),),
        check=f"{_PLAN_TESTS}::test_move_of_a_surviving_replica_is_not_exempt_like_a_rebuild",
    ),
    Mutant(
        "drain_checked_with_other_targets",
        "A drain is checked with the controller's targets: the check sees only the drained node's shards",
        (Change(_DECISIONS, "moves = [*self.moves()]", "moves = [*plan_moves(self._layout, held, count, (), ())]"),),
        check=f"{_PLAN_TESTS}::test_drain_is_checked_with_the_targets_that_the_controller_will_choose",
    ),
    Mutant(
        "drain_counts_on_filled_target",
        "A drain is checked with the controller's targets: one that an earlier rebuild fills still counts",
        (Change(_PLACEMENT, "(not room.is_full(node) or self.room.is_full(node))", "True"),),
        check=f"{_PLAN_TESTS}::test_drain_of_a_lost_node_does_not_count_on_a_target_that_an_earlier_rebuild_fills",
    ),
    Mutant(
        "rounded_sizes_block_rebuild",
        "A rebuild obeys only its target's own hard limit: a target that merely seems full takes none",
        (Change(_PLACEMENT, "not room.is_full(node) or self.room.is_full(node)", "not room.is_full(node)"),),
        check=f"{_PLAN_TESTS}::test_rebuild_uses_a_node_that_only_rounded_sizes_make_seem_full",
    ),
    Mutant(
        "leaving_node_fills_targets",
        "A lost or draining node can lose its replicas: the nodes that its small quota fills take none",
        (Change(_CONTROLLER, "at_quota - full_disks", "frozenset()"),),
        check=f"{_QUOTA_TESTS}::test_node_whose_small_quota_has_filled_the_others_can_be_drained",
    ),
    Mutant(
        "unknown_quota_fills_targets",
        "A lost node can lose its replicas: a planner that never heard its small quota finds only full nodes",
        (Change(_DECISIONS, " if leaving <= usage.nodes.keys() else 0", ""),),
        check=f"{_PLAN_TESTS}::test_node_that_never_heard_the_quota_of_a_lost_node_rebuilds_on_the_peers_that_it_fills",
    ),
    Mutant(
        "filled_target_takes_any_replica",
        "A move overfills no node: one that still enforces a leaving node's quota takes unrelated replicas",
        (Change(_PLACEMENT, "node in self.reserved and shard not in self.reserved[node]", "False"),),
        check=f"{_PLAN_TESTS}::test_node_that_is_full_by_the_quota_of_a_leaving_node_takes_no_other_replica",
    ),
    Mutant(
        "filled_target_takes_new_shard",
        "A full node takes no new shard: one that still enforces a leaving node's quota counts as available",
        (Change(_PLACEMENT, " if node not in self.room.reserved]", "]"),),
        check=f"{_PLAN_TESTS}::test_node_that_is_full_by_the_quota_of_a_leaving_node_takes_no_new_shard",
    ),
    Mutant(
        "rounding_follows_placement",
        "Replicas do not move back and forth: a move changes how sizes are rounded",
        (Change(_TRACKER, "quota.usage.enforced_quota_bytes(quota.usage.nodes)", "quota.limit_bytes"),),
        check=f"{_QUOTA_TESTS}::test_rounding_of_sizes_does_not_depend_on_the_placement",
    ),
    Mutant(
        "full_node_loses_leader_zone_replica",
        "Replicas do not move back and forth: one on a full node does not count for the leader zone",
        (Change(_PLACEMENT, "[*layout.repair_targets, *layout.full]", "layout.repair_targets"),),
        check=f"{_PLAN_TESTS}::test_surplus_replicas_are_dropped_if_the_one_in_the_leader_zone_is_on_a_full_node",
    ),
)
