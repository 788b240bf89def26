"""Mutants of the requests between nodes, which leave their zone or wait too long for a silent peer."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Change, Mutant

_TESTS: Final = "tests/components/services/objects/routing/test_silent_peers.py"


def _mutant(name: str, description: str, module: str, before: str, after: str, test: str) -> Mutant:
    return Mutant(name, description, (Change(f"quorate.{module}", before, after),), check=f"{_TESTS}::{test}")


MUTANTS: Final = (
    _mutant(
        "eventual_write_ignores_zones",
        "Zones: a node forwards an eventual write to a replica in any zone",
        "services.objects.eventual.coordinator",
        "own_zone_first(self._host, nodes)",
        "nodes",
        "test_eventual_writes_and_weak_reads_use_the_replica_in_their_zone",
    ),
    _mutant(
        "eventual_write_prefers_slow_replica",
        "Availability: a node keeps forwarding eventual writes to a slow replica",
        "services.objects.eventual.slow_replicas",
        "self._slow.add(node)",
        "pass",
        "test_eventual_writes_avoid_a_slow_replica_until_it_recovers",
    ),
    _mutant(
        "slow_replica_keeps_quorum_write",
        "Availability: a replica tries to gather a quorum until the deadline, although another one could",
        "services.objects.eventual.coordinator",
        "asyncio.timeout(gather_limit_s)",
        "asyncio.timeout(None)",
        "test_replica_with_slow_links_hands_on_a_quorum_write",
    ),
    _mutant(
        "weak_read_ignores_zones",
        "Zones: a weak read goes to the replica that responded last",
        "services.objects.routing.shard_client",
        "if prefers_zone else",
        "if False else",
        "test_eventual_writes_and_weak_reads_use_the_replica_in_their_zone",
    ),
    _mutant(
        "router_trusts_open_connection",
        "Availability: requests go to a silent node until its connection times out",
        "node.sharding.hosted_router",
        "self._environment.connectivity.reaches(node)",
        "self.is_connected(node)",
        "test_eventual_writes_and_weak_reads_use_the_replica_in_their_zone",
    ),
    _mutant(
        "eventual_quorum_waits_for_silent_peer",
        "Availability: a partitioned node holds a quorum request until its connections time out",
        "services.objects.eventual.peers",
        "self._grace_timers[node] = None",
        "pass",
        "test_eventual_quorum_outlasts_a_stall_but_not_a_partition",
    ),
    _mutant(
        "silent_coordinator_keeps_advisory_locks",
        "Availability: the queued advisory locks of a silent node expire one after another",
        "services.objects.transactions.participant",
        " or not is_reachable(remote.coordinator)",
        "",
        "test_advisory_locks_of_a_silent_coordinator_are_released",
    ),
    _mutant(
        "attempt_waits_for_leaderless_shard",
        "Availability: an attempt holds objects of healthy shards while it waits for a silent one",
        "services.objects.transactions.coordinator",
        "waits_for_leader=False",
        "waits_for_leader=True",
        "test_transaction_releases_its_objects_when_another_shard_falls_silent",
    ),
    _mutant(
        "probe_hides_unreachable_shard",
        "Availability: traffic to a healthy shard keeps clients on a node that is cut off from another",
        "services.objects.http.listener",
        "filter(self._locator.is_cut_off_from, awaited)",
        "()",
        "test_busy_node_tells_clients_to_leave_while_it_is_cut_off_from_one_shard",
    ),
    _mutant(
        "leader_stays_forgotten",
        "Availability: after a link returns, the first request still finds no leader",
        "services.objects.routing.locator",
        "elif leader.node is None and (shard in self.local or leader.sought_since_ms is not None):",
        "elif False:",
        "test_busy_node_tells_clients_to_leave_while_it_is_cut_off_from_one_shard",
    ),
    _mutant(
        "partitioned_node_keeps_object_watches",
        "Availability: a node without a leader ends its watches only after a read has timed out too",
        "services.objects.routing.watches",
        "await self._end_watches(shard)",
        "pass",
        "test_node_without_a_leader_ends_its_watches_and_confirmed_reads",
    ),
    _mutant(
        "confirmed_read_outlasts_leader",
        "Availability: a read waits for entries that its partitioned node cannot receive",
        "node.replication.group",
        "if leadership.leader is None and self._confirmed_reads:",
        "if False:",
        "test_node_without_a_leader_ends_its_watches_and_confirmed_reads",
    ),
    Mutant(
        "partitioned_node_holds_connect_request",
        "Availability: a ZooKeeper client waits for a leader on a node that is in read-only mode",
        (Change("quorate.services.zookeeper.server.read_only", "elif self.is_active:", "elif False:"),),
        check="tests/components/services/zookeeper/server/test_read_only.py::test_connect_does_not_wait_in_read_only_mode",
    ),
)
