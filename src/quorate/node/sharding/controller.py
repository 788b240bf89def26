"""Keeps the replicas and leaders of the shards where they belong, without an operator.

Every node tracks which members are alive, and sends them a `ShardReport` with the shards that it leads. Only the leader
of the cluster group acts on that. It submits one command of `decisions.next_automatic_command` at a time, and asks
shard leaders for transfers with `BalanceLeader`. The controller keeps no durable state. A new leader of the cluster
group continues from the store, which rejects the stale plans of the old one.

Neither message belongs to a shard's group, so a balanced cluster lets its idle shards sleep. An unsharded cluster sends
neither.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, NamedTuple, Protocol

from quorate.consensus.api.replica import NodeId, Role
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.disk_full import DiskFullTracker
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.group_host import GroupHost
from quorate.node.replication.leader_transfer import LeaderTransfer
from quorate.node.replication.messages import REPORT_INTERVAL_MS, BalanceLeader, ShardReport
from quorate.node.sharding.decisions import NodeHealth, leader_candidates, next_automatic_command
from quorate.services.common.shard_map import ShardId, ShardMap
from quorate.services.membership.commands import MarkBalanced, PlaceShard
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.leader_balance import plan_transfers
from quorate.services.membership.sharding import replica_sets
from quorate.services.membership.store import ClusterStore, MembershipResult
from quorate.storage.snapshots import SnapshotStore

_log = logging.getLogger(__name__)

STEP_INTERVAL_MS: Final = 100
MOVE_TARGET_TIMEOUT_MS: Final = 10_000
"""A move is reverted once its target has been unreachable for this long. A restart should be faster."""
STABLE_MS: Final = 3_000
"""A node receives leaderships only after it has been alive for this long."""
BALANCE_INTERVAL_MS: Final = 3 * REPORT_INTERVAL_MS
"""The time between two rounds of leadership transfers, in which the reports catch up with the first."""
REPEAT_REPORT_MS: Final = 5_000
"""An unchanged report is sent to an unrelated peer only this often, in case that peer has discarded it."""
TRANSFERS_PER_ROUND: Final = 8
MIN_HOLD_MS: Final = 3_000
MAX_HOLD_MS: Final = 60_000
"""A shard is left alone after a transfer, twice as long each time if it soon needs another. This limits the harm of a
target that cannot win or keep the leadership.
"""
ABDICATION_MS: Final = 60_000
"""A node that has given up a leadership, because of a fault or on request, receives none for this long."""
_ABDICATION_TRIGGERS: Final = ("disk", "full", "loop", "code", "request")


class ControlledNode(Protocol):
    """The parts of a node that its `PlacementController` uses."""

    config: NodeConfig
    members: ClusterStore
    cluster_frontend: ClusterFrontend | None
    leader_transfer: LeaderTransfer
    peer_status: PeerTracker
    quotas: QuotaTracker

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]: ...


class _Hold(NamedTuple):
    """The period after a leadership transfer in which a shard gets no other."""

    until_ms: int
    duration_ms: int


class PlacementController:
    """Tracks the health of the members and, on the cluster group's leader, moves replicas and balances leaders."""

    def __init__(
        self,
        node: ControlledNode,
        groups: Mapping[int, ReplicatedGroup],
        host: GroupHost,
        disks: DiskFullTracker,
        snapshots: SnapshotStore,
        live_peers: Callable[[], list[NodeId]],
        service_problems: Callable[[], Mapping[str, str]],
    ) -> None:
        self._node = node
        self._node_id = node.config.node
        self._store = node.members
        self._groups = groups
        self._host = host
        self._disks = disks
        self._snapshots = snapshots
        self._live_peers = live_peers
        self._service_problems = service_problems
        self._last_step_ms = self._next_report_ms = self._next_balance_ms = self._abdicated_until_ms = 0
        self._live_since_ms: dict[NodeId, int] = {}
        self._downtime_ms: Counter[NodeId] = Counter()
        """How long each unreachable member has been so."""
        self._reports: dict[NodeId, ShardReport] = {}
        """The last report of each live member, including this node."""
        self._sent_reports: dict[NodeId, tuple[ShardReport, int]] = {}
        """The last report that each live peer was sent, and when."""
        self._holds: dict[ShardId, _Hold] = {}
        self._submission: asyncio.Future[MembershipResult] | None = None
        self._idle_inputs: object = None
        """The inputs for which there was nothing to do, so that a large cluster does not plan at every step."""

    def tick(self, now_ms: int) -> None:
        shard_map, frontend = self._store.shard_map, self._node.cluster_frontend
        if shard_map is None or frontend is None or now_ms < self._last_step_ms + STEP_INTERVAL_MS:
            return
        # Without a leader, it may be this node that is cut off. A stall of this node must not count either.
        elapsed_ms = min(now_ms - self._last_step_ms, 2 * STEP_INTERVAL_MS)
        self._track_members(now_ms, 0 if frontend.leadership.leader is None else elapsed_ms)
        self._last_step_ms = now_ms
        if now_ms >= self._next_report_ms:
            self._next_report_ms = now_ms + REPORT_INTERVAL_MS
            self._send_report(shard_map, now_ms)
        if frontend.leadership.role is Role.LEADER and frontend.leadership.ready:
            self._move_replicas(frontend)
            if now_ms >= self._next_balance_ms:
                self._next_balance_ms = now_ms + BALANCE_INTERVAL_MS
                self._balance_leaders(shard_map, now_ms)

    # --- health ------------------------------------------------------------------------------

    def health(self) -> NodeHealth:
        """Return this node's view of the members."""
        live = frozenset([self._node_id, *self._live_peers()])
        full_disks = self._disks.full_peers().union([self._node_id] if self._disks.is_local_full() else [])
        full_disks |= {node for node, report in self._reports.items() if report.lacks_snapshot_space}
        full = full_disks.union(node for node, report in self._reports.items() if report.is_full)
        delay_ms = 1000 * self._node.config.placement.rebuild_delay_s
        downtimes_ms = {node: downtime_ms for node, downtime_ms in self._downtime_ms.items() if node not in live}
        lost = frozenset(node for node, downtime_ms in downtimes_ms.items() if 0 < delay_ms <= downtime_ms)
        down = lost.union(node for node, downtime_ms in downtimes_ms.items() if downtime_ms >= MOVE_TARGET_TIMEOUT_MS)
        return NodeHealth(live, full, down | full_disks, lost)

    def _track_members(self, now_ms: int, elapsed_ms: int) -> None:
        members, live = self._store.members, {self._node_id, *self._live_peers()}
        self._live_since_ms = {node: self._live_since_ms.get(node, now_ms) for node in members if node in live}
        self._downtime_ms = Counter({n: self._downtime_ms[n] + elapsed_ms for n in members if n not in live})
        self._reports = {node: report for node, report in self._reports.items() if node in self._live_since_ms}

    def _send_report(self, shard_map: ShardMap, now_ms: int) -> None:
        groups = [self._groups[group_id] for group_id in shard_map.groups.values() if group_id in self._groups]
        problems = self._service_problems()
        report = self._reports[self._node_id] = ShardReport(
            {group.group_id: group.leadership.term for group in groups if group.is_ready_leader()},
            is_full=bool(groups) and self._node.quotas.quota_of(groups[0].service_name).is_reached(),
            can_lead=now_ms >= self._abdicated_until_ms
            and not self._disks.is_local_full()
            and not any(group.service_name in problems for group in groups),
            lacks_snapshot_space=bool(self._snapshots.groups_without_space()),
        )
        unrelated = self._node.peer_status.unrelated_peers()
        previous, self._sent_reports = self._sent_reports, {}
        for peer in self._live_peers():
            sent, sent_ms = previous.get(peer, (None, 0))
            if peer in unrelated and sent == report and now_ms - sent_ms < REPEAT_REPORT_MS:
                self._sent_reports[peer] = report, sent_ms
            elif self._host.send(CLUSTER_GROUP, peer, report):
                self._sent_reports[peer] = report, now_ms
        self._host.schedule()

    def on_message(self, peer: NodeId, message: ShardReport | BalanceLeader) -> None:
        if isinstance(message, BalanceLeader):
            self._start_transfer(message)
        elif peer in self._store.members:
            self._reports[peer] = message

    def on_leadership_transferred(self, trigger: str) -> None:
        """Note that this node has given up a leadership, so that balancing does not hand it straight back."""
        if trigger in _ABDICATION_TRIGGERS:
            self._abdicated_until_ms = self._host.now_ms() + ABDICATION_MS

    # --- replicas ----------------------------------------------------------------------------

    def _move_replicas(self, frontend: ClusterFrontend) -> None:
        store, health = self._store, self.health()
        versions = store.version, store.directory.version, store.sharding.version
        # A new data node becomes available by publishing its name, which changes no version.
        inputs = versions, [member.name for member in store.members.values()], store.pending_groups(), health
        if inputs == self._idle_inputs or (self._submission is not None and not self._submission.done()):
            return
        command = next_automatic_command(store, health)
        if command is None:
            self._idle_inputs = inputs
            return
        previous = replica_sets(store)[command.shard].nodes if isinstance(command, PlaceShard) else ()
        self._submission = frontend.submit(command)
        self._submission.add_done_callback(lambda future: _log_move(command, previous, future))

    # --- leaders -----------------------------------------------------------------------------

    def _balance_leaders(self, shard_map: ShardMap, now_ms: int) -> None:
        store, reports = self._store, self._reports
        stable = [node for node, since_ms in self._live_since_ms.items() if now_ms - since_ms >= STABLE_MS]
        willing = {node for node in store.shard_voters if node in stable and node in reports and reports[node].can_lead}
        self._holds = {shard: hold for shard, hold in self._holds.items() if now_ms < hold.until_ms + MAX_HOLD_MS // 2}
        leaders: dict[ShardId, int] = {}
        terms: dict[ShardId, int] = {}
        candidates: dict[ShardId, list[int]] = {}
        for shard, replica_set in replica_sets(store).items():
            group = shard_map.groups[shard]
            if claims := [(report.terms[group], node) for node, report in reports.items() if group in report.terms]:
                terms[shard], leaders[shard] = max(claims)
                is_held = replica_set.is_changing or (shard in self._holds and now_ms < self._holds[shard].until_ms)
                candidates[shard] = leader_candidates(
                    store, replica_set.nodes, leaders[shard], () if is_held else willing
                )
        targets: dict[ShardId, int] = {}
        for chain in plan_transfers(leaders, candidates):
            targets |= chain
            if len(targets) >= TRANSFERS_PER_ROUND:
                break
        for shard, target in targets.items():
            if target != leaders[shard]:
                duration_ms = (
                    min(2 * self._holds[shard].duration_ms, MAX_HOLD_MS) if shard in self._holds else MIN_HOLD_MS
                )
                self._holds[shard] = _Hold(now_ms + duration_ms, duration_ms)
                self._request_transfer(leaders[shard], BalanceLeader(shard_map.groups[shard], terms[shard], target))

    def _request_transfer(self, leader: NodeId, request: BalanceLeader) -> None:
        if leader == self._node_id:
            self._start_transfer(request)
        elif self._host.send(CLUSTER_GROUP, leader, request):
            self._host.schedule()

    def _start_transfer(self, request: BalanceLeader) -> None:
        """Transfer a leadership, unless the request is outdated or writes would have to wait for a lagging target."""

        async def transfer() -> None:
            group = self._groups.get(request.group)
            if (
                group is not None
                and group.leadership.term == request.term
                and request.target in group.replica.configuration().voters
                and request.target in group.replica.status().caught_up
            ):
                await self._node.leader_transfer.transfer(group, "balance", "to balance the leaders", request.target)

        self._node.spawn(transfer(), "leader-transfer")


def _log_move(
    command: PlaceShard | MarkBalanced, previous: tuple[int, ...], future: asyncio.Future[MembershipResult]
) -> None:
    is_applied = not future.cancelled() and future.exception() is None and future.result().changed
    if is_applied and isinstance(command, PlaceShard):
        _log.info("shard %d: moving from nodes %s to nodes %s", command.shard, [*previous], [*command.nodes])
