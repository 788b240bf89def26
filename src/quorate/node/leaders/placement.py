"""Connects the leadership `policy` to a node: reports its fitness, builds its view, and starts the transfers."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Final

from quorate.consensus.api.replica import NodeId
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.leaders import policy
from quorate.node.leaders.core import best_core, count_lost_quorums, find_cores
from quorate.node.leaders.policy import BalancedGroup, Fault, LedGroup, View
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.monitoring.stall_detector import StallDetector
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import REPORT_INTERVAL_MS, BalanceLeader, Fitness, ShardReport
from quorate.node.runtime import NodeRuntime
from quorate.node.storage.disk_space import DiskSpace
from quorate.services.membership.sharding import replica_sets
from quorate.services.membership.store import ClusterStore

_log = logging.getLogger(__name__)

BALANCE_INTERVAL_MS: Final = 3 * REPORT_INTERVAL_MS
"""The time between two rounds of balancing, in which the reports catch up with the first."""


class LeaderPlacement:
    """Starts all automatic leadership transfers of a node."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        runtime: NodeRuntime,
        store: ClusterStore,
        connectivity: Connectivity,
        leader_transfer: LeaderTransfer,
        groups: Mapping[int, ReplicatedGroup],
        disks: DiskSpace,
        stalls: StallDetector,
    ) -> None:
        self._node_id = node_id
        self._runtime = runtime
        self._store = store
        self._connectivity = connectivity
        self._leader_transfer = leader_transfer
        self._groups = groups
        self._disks = disks
        self._stalls = stalls
        self.history: Final = policy.History()
        self._view = View(0, node_id, {node_id: Fitness()})
        self._inputs: object = None
        """The inputs of the reports in `_view`, which are expensive to derive in a large cluster."""
        self._next_balance_ms = 0

    def tick(
        self, now_ms: int, problems: Mapping[str, str], reports: Mapping[NodeId, ShardReport], up_ms: Mapping[int, int]
    ) -> None:
        """Apply the policy, given the services' problems, and each member's report and the time when it came up."""
        self._update_fitness(now_ms, problems)
        faults = self._describe_faults(now_ms, problems)
        view = self._view._replace(now_ms=now_ms, faults=faults)
        if faults:
            led = [group for group in self._groups.values() if group.is_ready_leader() and not group.is_transferring]
            view = view._replace(led=[*map(self._describe_group, led)])
        if reports and now_ms >= self._next_balance_ms:
            self._next_balance_ms = now_ms + BALANCE_INTERVAL_MS
            view = self._add_balancing(view, reports, up_ms)
        self.history.observe(view)
        for node, pause in self.history.targets.items():
            if pause.until_ms == now_ms + pause.duration_ms:
                seconds = pause.duration_ms // 1000
                _log.info("node %d did not take over as leader: balancing skips it for %d s", node, seconds)
        for transfer in policy.plan_leaders(view, self.history):
            self.history.record(view, transfer)
            group, target, fault = transfer
            if fault is not None:
                self._start(self._groups[group], target, fault.value, faults[fault])
            elif (state := view.balanced[group]).leader == self._node_id:
                self.on_request(BalanceLeader(group, state.term, target))
            else:
                self._leader_transfer.request(CLUSTER_GROUP, state.leader, BalanceLeader(group, state.term, target))

    def _update_fitness(self, now_ms: int, problems: Collection[str]) -> None:
        store, connectivity, sharding = self._store, self._connectivity, self._store.sharding
        has_stalled = self.history.is_paused(now_ms, policy.STALLS)
        health = tuple(problems), self._disks.shortage(), self._stalls.stall is not None, has_stalled
        inputs = connectivity.version, store.version, store.directory.version, sharding.version, health
        if inputs == self._inputs:
            return
        self._inputs, members = inputs, {*store.members, self._node_id}
        links = {n: each.unreachable for n, each in connectivity.reports().items() if connectivity.reaches(n)}
        voter_sets = {tuple(store.voters), *(replica_set.nodes for replica_set in replica_sets(store).values())}
        core = best_core(find_cores({node: links[node] for node in links if node in members}), voter_sets)
        outside = tuple(sorted(members - core))
        connectivity.announce(Fitness(links[self._node_id], outside, count_lost_quorums(core, voter_sets), *health))
        preferred = {node for node, labels in sharding.labels.items() if labels.zone == sharding.leader_zone != ""}
        if preferred != self._view.preferred:
            self.history.groups.clear()
        self._view = View(now_ms, self._node_id, connectivity.reports(), preferred)

    def _describe_faults(self, now_ms: int, problems: Mapping[str, str]) -> dict[Fault, str]:
        faults = {}
        if problems:
            faults[Fault.CANNOT_SERVE] = "; ".join(f"cannot serve {name}: {why}" for name, why in problems.items())
        if self._disks.is_full():
            faults[Fault.FULL_DISK] = self._disks.storage_shortage().value
        if (stall := self._stalls.stall) is not None and now_ms >= self._stalls.elected_ms + policy.NEW_LEADER_MS:
            faults[Fault(stall.cause.value)] = stall.message
        if any(peer in self._store.members for peer in self._connectivity.broken_links(now_ms)):
            faults[Fault.BROKEN_LINK] = "a link of this node is broken"
        return faults

    def _describe_group(self, group: ReplicatedGroup) -> LedGroup:
        peers = filter(self._leader_transfer.is_available, group.replica.status().caught_up)
        voters, caught_up = group.replica.configuration().voters, self._connectivity.reachable.intersection(peers)
        return LedGroup(group.group_id, group.service_name, voters, group.election_quorum(), caught_up, group.shard)

    def _add_balancing(self, view: View, reports: Mapping[NodeId, ShardReport], up_ms: Mapping[int, int]) -> View:
        store, balanced = self._store, {}
        shards = set() if store.shard_map is None else {*store.shard_map.groups.values()}
        claims = sorted((*claim, node) for node, report in reports.items() for claim in report.terms.items())
        for group, term, node in claims:  # A deposed leader may not know it yet, so the highest term wins.
            replicas = store.replica_set(group)
            voters = store.voters if replicas is None else [node] if replicas.is_changing else replicas.nodes
            balanced[group] = BalancedGroup(node, term, voters, group in shards)
        stable = {node for node in up_ms if view.now_ms - up_ms[node] >= policy.SHORT_PAUSE_MS}
        stable &= {*store.shard_voters}.difference(store.sharding.draining)
        is_balancer = self._groups[CLUSTER_GROUP].is_ready_leader()
        willing = [node for node, report in reports.items() if is_balancer and node in stable and report.can_lead]
        return view._replace(balanced=balanced, willing=willing)

    def best_successors(self, group: ReplicatedGroup, voters: Collection[NodeId]) -> list[NodeId]:
        """Return the best of these voters for a transfer that bypasses the plan, or none if none is ready."""
        return policy.best_successors(self._view, self._describe_group(group), voters)

    def led_terms(self) -> dict[int, int]:
        """Return the value for `ShardReport.terms`."""
        groups = filter(self._is_balanced, self._groups.values())
        return {group.group_id: group.leadership.term for group in groups if group.is_ready_leader()}

    def can_lead(self, now_ms: int) -> bool:
        """Return whether this node has neither a fault nor a pause, so that balancing may send it leaderships."""
        own = self._view.fitness[self._node_id]
        has_fault = own.failing_services or own.space_shortage or own.is_stalling or self._connectivity.missing_links()
        return not has_fault and not self.history.is_paused(now_ms)

    def _is_balanced(self, group: ReplicatedGroup) -> bool:
        return group.replica_set is not None or bool(self._store.sharding.leader_zone)

    def on_leadership_transferred(self, group: ReplicatedGroup, trigger: str) -> None:
        if trigger == "request" and self._is_balanced(group):
            self.history.on_operator_transfer(group.now_ms())

    def on_request(self, request: BalanceLeader) -> None:
        """Transfer a leadership as the leader of the cluster group has requested, unless the request is outdated."""
        group = self._groups.get(request.group)
        if group is None or group.leadership.term != request.term:
            return
        if policy.accepts_request(self._view, self._describe_group(group), request.target):
            self._start(group, request.target, "balance", "to balance the leaders")

    def _start(self, group: ReplicatedGroup, target: NodeId, trigger: str, reason: str) -> None:
        async def transfer() -> None:
            if self._groups.get(group.group_id) is group:
                await self._leader_transfer.transfer(group, trigger, reason, target)

        self._runtime.spawn(transfer(), "leader-transfer")
