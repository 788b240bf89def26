"""The policy for where the leaders of all groups are. An election picks any node with a quorum, and this corrects it.

In order of priority, a leader should

1. be in the healthy core (see `core`), be able to serve the group's service, and reach as many members as possible;
2. be in the preferred leader zone;
3. lead no more shards than the other nodes (see `services.membership.leader_balance`).

Each leader applies the first rule itself, because a broken link may separate it from any coordinator. The leader of the
cluster group applies the other two with `BalanceLeader`, based on the reports that `PlacementController` collects.

The rules cannot undo each other. The first only moves leaders away from nodes with a broken link, to strictly better
nodes. The others only move leaders to nodes without one. If a link flaps, or a node keeps handing a leadership back,
the time between two moves doubles. If several links fail in turn, as those of a node with heavy packet loss do, the
leaders stop moving for short breaks. Each move restarts the timeouts of leases, which would otherwise never expire.

A node can be willing to lead but unable to, for example if its network is so slow that it loses every election. The
last two rules then skip that node for growing periods.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from quorate.consensus.api.replica import NodeId
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.leaders.core import best_core, find_cores
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.replication.connectivity import Connectivity
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import REPORT_INTERVAL_MS, BalanceLeader, ShardReport
from quorate.node.replication.outbox import Outbox
from quorate.node.runtime import NodeRuntime
from quorate.node.storage.disk_space import DiskSpace
from quorate.services.membership.commands import NodeLabels
from quorate.services.membership.leader_balance import next_transfers
from quorate.services.membership.sharding import replica_sets
from quorate.services.membership.store import ClusterStore
from quorate.services.sharded import Router

_log = logging.getLogger(__name__)

CONFIRM_MS: Final = 300
"""A leader acts on a broken link after this time, in which the reports of all nodes catch up with the fault."""
SHORT_BREAK_MS: Final = 10_000
MAX_SHORT_BREAKS: Final = 3
"""After this many short breaks within `MAX_HOLD_MS` that called for a move, a leader acts only on a longer one."""
STABLE_MS: Final = 3_000
"""A node receives leaderships only after it has been alive for this long."""
BALANCE_INTERVAL_MS: Final = 3 * REPORT_INTERVAL_MS
"""The time between two rounds of leadership transfers, in which the reports catch up with the first."""
TRANSFERS_PER_ROUND: Final = 8
MIN_HOLD_MS: Final = 3_000
MAX_HOLD_MS: Final = 60_000
ABDICATION_MS: Final = 60_000
"""A node that has given up a leadership, because of a fault or on request, receives none for this long."""
MAX_ABDICATION_MS: Final = 600_000
"""That time doubles up to this limit while the fault persists, so that leases with a long TTL can still expire."""
LOST_ELECTION_GROWTH: Final = 16
"""The pause for a target that loses its election grows by this factor, because each attempt makes clients wait."""
_FAULT_TRIGGERS: Final = ("disk", "full", "loop", "code")


class _HostedRouter(Protocol):
    """The part of a `HostedRouter` that is used here. `node.sharding` imports this module."""

    @property
    def router(self) -> Router: ...

    @property
    def service_name(self) -> str: ...


@dataclass(slots=True)
class _Hold:
    """A period without leadership transfers, which is longer each time if it is soon needed again."""

    min_duration_ms: int
    max_duration_ms: int = MAX_HOLD_MS
    duration_ms: int = 0
    until_ms: int = 0
    count: int = 0
    """The number of periods so far. Each attempt uses it to choose another target."""

    def start(self, now_ms: int, growth: int = 2) -> None:
        """Start the period, or restart it with the same duration if it is still running."""
        if now_ms >= self.until_ms:
            grown_ms = growth * self.duration_ms if self.is_recent(now_ms) else 0
            self.duration_ms = min(max(grown_ms, self.min_duration_ms), self.max_duration_ms)
            self.count += 1
        self.until_ms = now_ms + self.duration_ms

    def is_recent(self, now_ms: int) -> bool:
        return now_ms < self.until_ms + self.max_duration_ms // 2


class _PendingTransfer(NamedTuple):
    """A requested transfer whose outcome has not been checked yet."""

    source: NodeId
    request: BalanceLeader
    deadline_ms: int


class LeaderPlacement:
    """Transfers leaderships to well-connected nodes, to the preferred zone, and to nodes that lead fewer shards."""

    def __init__(
        self,
        *,
        node_id: NodeId,
        runtime: NodeRuntime,
        store: ClusterStore,
        connectivity: Connectivity,
        leader_transfer: LeaderTransfer,
        routers: Mapping[int, _HostedRouter],
        driver: Driver,
        outbox: Outbox,
        groups: Mapping[int, ReplicatedGroup],
        disks: DiskSpace,
        service_problems: Callable[[], Mapping[str, str]],
    ) -> None:
        self._node_id = node_id
        self._runtime = runtime
        self._store = store
        self._connectivity = connectivity
        self._leader_transfer = leader_transfer
        self._routers = routers
        self._driver = driver
        self._outbox = outbox
        self._groups = groups
        self._disks = disks
        self._service_problems = service_problems
        self._ranked_versions: tuple[int, ...] = ()
        self._ranks: dict[NodeId, tuple[bool, int]] = {}
        """For this node and each peer that it reaches: whether it is in the core, and how many members it reaches."""
        self._failing_services: dict[NodeId, tuple[str, ...]] = {}
        """The services that each reachable peer cannot serve."""
        self._broken_since_ms: int | None = None
        self._has_found_better_node = False
        """Whether the current break has called for a move."""
        self._short_break_ends_ms: deque[int] = deque(maxlen=MAX_SHORT_BREAKS)
        self._link_hold = _Hold(MIN_HOLD_MS)
        """Keeps leaderships away from this node during and after a broken link."""
        self._retry_holds: dict[int, _Hold] = {}
        """Paces each group's transfers to a better-connected node, while the ranks stay the same."""
        self._balance_holds: dict[int, _Hold] = {}
        """Paces each group's other transfers, in case the target cannot win or keep the leadership."""
        self._pending_transfers: dict[int, _PendingTransfer] = {}
        self._declined_pairs: set[tuple[NodeId, NodeId]] = set()
        """The pairs of source and target for which the last requested transfer did not start."""
        self._target_holds: dict[NodeId, _Hold] = {}
        """Keeps leaderships away from the nodes that did not take over the last ones."""
        self._fault_hold = _Hold(ABDICATION_MS, MAX_ABDICATION_MS)
        """Keeps leaderships away from this node after a fault has made it give one up."""
        self._next_balance_ms = self._abdicated_until_ms = 0

    # --- connectivity ------------------------------------------------------------------------

    def tick(self, now_ms: int) -> None:
        """Announce this node's best core and, if it has a broken link, pass its leaderships to better nodes."""
        without_code = [hosted.service_name for hosted in self._routers.values() if hosted.router.gives_up_leadership()]
        self._connectivity.announce_failing_services((*self._service_problems(), *without_code))
        self._update_ranks()
        if not any(peer in self._store.members for peer in self._connectivity.broken_links(now_ms)):
            if self._has_found_better_node and self._is_break_short(now_ms):
                self._short_break_ends_ms.append(now_ms)
            self._broken_since_ms, self._has_found_better_node = None, False
        elif self._broken_since_ms is None:
            self._broken_since_ms = now_ms
        elif now_ms - self._broken_since_ms >= CONFIRM_MS:
            self._link_hold.start(now_ms)
            for group in self._groups.values():
                if group.is_ready_leader() and not group.is_transferring:
                    self._move_to_better_node(group, now_ms)

    def _is_break_short(self, now_ms: int) -> bool:
        return self._broken_since_ms is not None and now_ms - self._broken_since_ms < SHORT_BREAK_MS

    def _is_flapping(self, now_ms: int) -> bool:
        ends_ms = self._short_break_ends_ms
        return len(ends_ms) == MAX_SHORT_BREAKS and now_ms - ends_ms[0] < MAX_HOLD_MS and self._is_break_short(now_ms)

    def _update_ranks(self) -> None:
        store, connectivity = self._store, self._connectivity
        versions = connectivity.version, store.version, store.directory.version
        if versions == self._ranked_versions or self._node_id not in store.members:
            return
        self._ranked_versions = versions
        members = frozenset(store.members)
        reports = {node: report for node, report in connectivity.reports().items() if node in members}
        voter_sets = {tuple(store.voters), *(replica_set.nodes for replica_set in replica_sets(store).values())}
        own_core = best_core(find_cores({node: report.unreachable for node, report in reports.items()}), voter_sets)
        connectivity.announce_outside_core(tuple(sorted(members - own_core)))
        announced = {report.outside_core for node, report in reports.items() if node != self._node_id}
        core = best_core([own_core, *map(members.difference, announced)], voter_sets)
        ranks = {node: (node in core, len(members.difference(report.unreachable))) for node, report in reports.items()}
        failing = {node: report.failing_services for node, report in reports.items() if node != self._node_id}
        if (ranks, failing) != (self._ranks, self._failing_services):
            self._ranks, self._failing_services, self._retry_holds = ranks, failing, {}

    def rank(self, group: ReplicatedGroup, node: NodeId) -> tuple[bool, bool, int]:
        """Return a value that is greater for a node that is a better leader of the group by the first rule.

        A node that cannot serve the group passes the leadership on, so it is useful only as a way into the core.
        """
        is_in_core, reached_count = self._ranks.get(node, (False, 0))
        return is_in_core, group.service_name not in self._failing_services.get(node, ()), reached_count

    def _move_to_better_node(self, group: ReplicatedGroup, now_ms: int) -> None:
        hold = self._retry_holds.setdefault(group.group_id, _Hold(2 * CONFIRM_MS, MAX_ABDICATION_MS))
        if now_ms < hold.until_ms or self._node_id not in self._ranks:
            return
        ranks = {node: self.rank(group, node) for node in group.replica.configuration().voters}
        own_rank = self.rank(group, self._node_id)
        better = [node for node, rank in ranks.items() if rank > own_rank and self._can_take_over(group, node)]
        self._has_found_better_node |= bool(better)
        if better and not self._is_flapping(now_ms):
            best_rank = max(ranks[node] for node in better)
            best = [node for node in better if ranks[node] == best_rank]
            # A target with a fault, such as a slow disk, hands the leadership back, so later attempts try each in turn.
            targets = best if hold.count else self._prefer_zone(best)
            target = targets[((group.shard or 0) + hold.count) % len(targets)]
            hold.start(now_ms)
            self._transfer(group, target, "link", "a link of this node is broken")

    # --- preferred zone and even spread ------------------------------------------------------

    def led_terms(self) -> dict[int, int]:
        """Return the value for `ShardReport.terms`."""
        groups = filter(self._is_balanced, self._groups.values())
        return {group.group_id: group.leadership.term for group in groups if group.is_ready_leader()}

    def can_lead(self, now_ms: int) -> bool:
        """Return the value for `ShardReport.can_lead`."""
        problems = self._service_problems()
        return (
            now_ms >= max(self._abdicated_until_ms, self._fault_hold.until_ms, self._link_hold.until_ms)
            and not self._connectivity.missing_links()
            and not self._disks.is_full()
            and all(hosted.router.can_lead() for hosted in self._routers.values())
            and not any(group.service_name in problems for group in filter(self._is_balanced, self._groups.values()))
        )

    def on_leadership_transferred(self, group: ReplicatedGroup, trigger: str) -> None:
        """Note that this node has given up a leadership, so that balancing does not hand it straight back."""
        if trigger in _FAULT_TRIGGERS and self._is_balanced(group):
            self._fault_hold.start(self._driver.now_ms())
        elif trigger == "request" and self._is_balanced(group):
            self._abdicated_until_ms = self._driver.now_ms() + ABDICATION_MS

    def _is_balanced(self, group: ReplicatedGroup) -> bool:
        return group.replica_set is not None or bool(self._store.sharding.leader_zone)

    def balance(self, reports: Mapping[NodeId, ShardReport], live_since_ms: Mapping[NodeId, int], now_ms: int) -> None:
        """On the leader of the cluster group, request a round of transfers if one is due."""
        if now_ms < self._next_balance_ms:
            return
        self._next_balance_ms = now_ms + BALANCE_INTERVAL_MS
        self._balance_holds = {group: hold for group, hold in self._balance_holds.items() if hold.is_recent(now_ms)}
        willing = {
            node
            for node in {*self._store.shard_voters}.difference(self._store.sharding.draining)
            if now_ms - live_since_ms.get(node, now_ms) >= STABLE_MS and node in reports and reports[node].can_lead
        }
        leaders = _reported_leaders(reports)
        willing -= {node for node, hold in self._target_holds.items() if now_ms < hold.until_ms}
        for group, target in self._plan(leaders, willing, now_ms).items():
            if target != (leader := leaders[group]):
                self._balance_holds.setdefault(group, _Hold(MIN_HOLD_MS)).start(now_ms)
                request = BalanceLeader(group, reports[leader].terms[group], target)
                self._pending_transfers[group] = _PendingTransfer(leader, request, now_ms + MIN_HOLD_MS)
                if leader == self._node_id:
                    self.on_request(request)
                elif self._outbox.send(CLUSTER_GROUP, leader, request):
                    self._driver.schedule()

    def check_transfers(self, reports: Mapping[NodeId, ShardReport], now_ms: int) -> None:
        """Note the declined requests, and start a hold for each target that has lost its elections.

        A group's own hold is not enough, because the next plan would offer the node another shard. A request that the
        leader declines starts no hold: it disturbs no client, and is common for a healthy node in a distant zone.

        Call this on every node, because a request may have moved the leadership of the cluster group itself.
        """
        if not self._pending_transfers:
            return
        leaders = _reported_leaders(reports)
        winners, losers = set[NodeId](), set[NodeId]()
        for group, (source, request, deadline_ms) in [*self._pending_transfers.items()]:
            hold = self._balance_holds.get(group)
            if hold is None or not hold.is_recent(now_ms):  # The request is too old to explain an election.
                del self._pending_transfers[group]
            elif now_ms >= deadline_ms and group in leaders and reports[leaders[group]].terms[group] > request.term:
                del self._pending_transfers[group]
                (winners if leaders[group] == request.target else losers).add(request.target)
                self._declined_pairs.discard((source, request.target))
            elif now_ms >= deadline_ms:
                self._declined_pairs.add((source, request.target))
        for node in winners:
            self.reset_target_hold(node)
        for node in sorted(losers - winners):
            hold = self._target_holds.setdefault(node, _Hold(MIN_HOLD_MS, MAX_ABDICATION_MS))
            hold.start(now_ms, LOST_ELECTION_GROWTH)
            _log.info(
                "node %d did not take over as leader: balancing skips it for %d s", node, hold.duration_ms // 1000
            )

    def reset_target_hold(self, node: NodeId) -> None:
        """Forget the failed transfers to a node, because one has succeeded, or because it may be restarting."""
        self._target_holds.pop(node, None)

    def _plan(self, leaders: Mapping[int, NodeId], willing: Collection[NodeId], now_ms: int) -> dict[int, NodeId]:
        """Return the next leaders by group. Only shards are spread, because the other groups differ in their load."""
        store = self._store
        shards = set() if store.shard_map is None else {*store.shard_map.groups.values()}
        candidates: dict[int, Sequence[NodeId]] = {}
        targets: dict[int, NodeId] = {}
        for group, leader in leaders.items():
            replica_set, hold = store.replica_set(group), self._balance_holds.get(group)
            nodes = store.voters if replica_set is None else replica_set.nodes
            if (replica_set is not None and replica_set.is_changing) or (hold is not None and now_ms < hold.until_ms):
                nodes = [leader]
            eligible = self._prefer_zone([node for node in nodes if node == leader or node in willing])
            if group in shards:
                candidates[group] = eligible
            elif eligible and leader not in eligible:
                targets[group] = eligible[0 if hold is None else hold.count % len(eligible)]
        shard_leaders = {group: leaders[group] for group in candidates}
        for group, target in next_transfers(shard_leaders, candidates, self._declined_pairs):
            targets[group] = target
            if len(targets) >= TRANSFERS_PER_ROUND:
                break
        return targets

    def on_request(self, request: BalanceLeader) -> None:
        """Transfer a leadership as the leader of the cluster group has requested, unless the request is outdated."""
        group = self._groups.get(request.group)
        if group is not None and group.leadership.term == request.term and self._can_take_over(group, request.target):
            self._transfer(group, request.target, "balance", "to balance the leaders")

    # --- transfers ---------------------------------------------------------------------------

    def _prefer_zone(self, nodes: Sequence[NodeId]) -> Sequence[NodeId]:
        """Return those of the nodes that are in the preferred zone, or all of them if none is."""
        state = self._store.sharding
        preferred = [node for node in nodes if state.labels.get(node, NodeLabels()).zone == state.leader_zone]
        return preferred if state.leader_zone and preferred else nodes

    def _can_take_over(self, group: ReplicatedGroup, node: NodeId) -> bool:
        """Return whether the node could win an election and accept writes at once."""
        voters, unreachable = group.replica.configuration().voters, self._connectivity.unreachable_from(node)
        return (
            node in voters
            and unreachable is not None
            and node in group.replica.status().caught_up
            and node not in self._disks.full_peers()
            and group.can_elect(len(voters.keys() - unreachable))
        )

    def _transfer(self, group: ReplicatedGroup, target: NodeId, trigger: str, reason: str) -> None:
        async def transfer() -> None:
            if self._groups.get(group.group_id) is group:
                await self._leader_transfer.transfer(group, trigger, reason, target)

        self._runtime.spawn(transfer(), "leader-transfer")


def _reported_leaders(reports: Mapping[NodeId, ShardReport]) -> dict[int, NodeId]:
    """Return the leaders by group. A deposed leader may not know it yet, so the highest term wins."""
    claims = sorted((group, term, node) for node, report in reports.items() for group, term in report.terms.items())
    return {group: node for group, _, node in claims}
