"""Keeps the replicas of the shards where they belong, without an operator.

Every node tracks which members are alive, and sends them a `ShardReport`. Only the leader of the cluster group acts on
that. It submits one command of `decisions.plan` at a time, and balances leaders with
`LeaderPlacement`. The controller keeps no durable state. A new leader of the cluster group continues from the store,
which rejects the stale plans of the old one.

The report does not belong to a shard's group, so a balanced cluster lets its idle shards sleep. A cluster with neither
shards nor a preferred leader zone sends no reports.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from quorate.consensus.api.replica import NodeId, Role
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.leaders.placement import LeaderPlacement
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.quotas import QuotaTracker
from quorate.node.replication.driver import Driver
from quorate.node.replication.messages import REPORT_INTERVAL_MS, ShardReport
from quorate.node.replication.outbox import Outbox
from quorate.node.sharding.decisions import NodeHealth, Plan, Request, plan
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.storage.disk_space import DiskSpace
from quorate.services.common.quota import Usage
from quorate.services.membership.commands import AnyCommand, PlaceShard
from quorate.services.membership.frontend import ClusterFrontend
from quorate.services.membership.sharding import replica_sets
from quorate.services.membership.store import ClusterStore, MembershipResult

_log = logging.getLogger(__name__)

STEP_INTERVAL_MS: Final = 100
MOVE_TARGET_TIMEOUT_MS: Final = 10_000
"""A move is reverted once its target has been unreachable for this long. A restart should be faster."""
REPEAT_REPORT_MS: Final = 5_000
"""An unchanged report is sent to an unrelated peer only this often, in case that peer has discarded it."""
FULL_TARGET_DELAY_MS: Final = 10_000
"""How long automatic moves avoid a node whose disk a move has filled. Reverting the move frees that space again, so the
node's state does not show that the next move would fail too. The delay doubles with each failure.
"""
MAX_FULL_TARGET_DELAY_MS: Final = 600_000


class _MoveBackoff(NamedTuple):
    """The end and the length of a period in which automatic moves avoid a node."""

    until_ms: int
    delay_ms: int


class PlacementController:
    """Tracks the health of the members and, on the cluster group's leader, moves replicas."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        store: ClusterStore,
        cluster_frontend: Callable[[], ClusterFrontend | None],
        leader_placement: LeaderPlacement,
        routers: Mapping[int, HostedRouter],
        peer_status: PeerTracker,
        quotas: QuotaTracker,
        driver: Driver,
        outbox: Outbox,
        disks: DiskSpace,
        live_peers: Callable[[], list[NodeId]],
    ) -> None:
        self._config = config
        self._store = store
        self._cluster_frontend = cluster_frontend
        self._leader_placement = leader_placement
        self._routers = routers
        self._peer_status = peer_status
        self._quotas = quotas
        self._driver = driver
        self._outbox = outbox
        self._node_id = config.node
        self._disks = disks
        self._live_peers = live_peers
        self._last_step_ms = self._next_report_ms = 0
        self.live_since_ms: dict[NodeId, int] = {}
        self._downtime_ms: Counter[NodeId] = Counter()
        """How long each unreachable member has been so."""
        self.reports: dict[NodeId, ShardReport] = {}
        """The last report of each live member, including this node. Its storage usage is read from `QuotaTracker`."""
        self._sent_reports: dict[NodeId, tuple[ShardReport, int]] = {}
        """The last report that each live peer was sent, and when."""
        self._backoffs: dict[NodeId, _MoveBackoff] = {}
        self._submission: asyncio.Future[MembershipResult] | None = None
        self._idle_inputs: object = None
        """The inputs for which there was nothing to do, so that a large cluster does not plan at every step."""

    def tick(self, now_ms: int) -> None:
        state, frontend = self._store.sharding, self._cluster_frontend()
        is_needed = state.shard_map is not None or state.leader_zone
        if not is_needed:
            self.reports.clear()  # The members have stopped reporting.
        if not is_needed or frontend is None or now_ms < self._last_step_ms + STEP_INTERVAL_MS:
            return
        # Without a leader, it may be this node that is cut off. A stall of this node must not count either.
        elapsed_ms = min(now_ms - self._last_step_ms, 2 * STEP_INTERVAL_MS)
        self._track_members(now_ms, 0 if frontend.leadership.leader is None else elapsed_ms)
        self._last_step_ms = now_ms
        if now_ms >= self._next_report_ms:
            self._next_report_ms = now_ms + REPORT_INTERVAL_MS
            self._send_report(now_ms)
        if frontend.leadership.role is Role.LEADER and frontend.leadership.ready:
            self._move_replicas(frontend, now_ms)

    # --- health ------------------------------------------------------------------------------

    def health(self) -> NodeHealth:
        """Return this node's view of the members."""
        live = frozenset([self._node_id, *self._live_peers()])
        full_disks = self._disks.full_peers().union([self._node_id] if self._disks.is_full() else [])
        full_disks |= {node for node, report in self.reports.items() if report.lacks_snapshot_space}
        at_quota = frozenset(n for n, each in self.usage().nodes.items() if each.is_full and n in self.reports)
        delay_ms = 1000 * self._config.placement.rebuild_delay_s
        downtimes_ms = {node: downtime_ms for node, downtime_ms in self._downtime_ms.items() if node not in live}
        lost = frozenset(node for node, downtime_ms in downtimes_ms.items() if 0 < delay_ms <= downtime_ms)
        down = lost.union(node for node, downtime_ms in downtimes_ms.items() if downtime_ms >= MOVE_TARGET_TIMEOUT_MS)
        return NodeHealth(live, at_quota | full_disks, down | full_disks, lost, at_quota - full_disks)

    def usage(self) -> Usage:
        """Return the members' storage usage. A member that has just connected gets a few seconds to report its own."""
        live, now_ms = {self._node_id, *self._live_peers()}, self._last_step_ms
        awaited = frozenset(
            node
            for node in live.intersection(self._store.members).difference(self.reports)
            if self._store.sharding.shard_map is not None
            and now_ms - self.live_since_ms.get(node, now_ms) <= REPEAT_REPORT_MS + REPORT_INTERVAL_MS
        )
        return self._quotas.sharded_usage(live, awaited)

    def plan(self, request: Request | None) -> Plan:
        """Plan a request with this node's view of the members."""
        return plan(self._store, self.health(), self.usage(), request)

    def _track_members(self, now_ms: int, elapsed_ms: int) -> None:
        members, live = self._store.members, {self._node_id, *self._live_peers()}
        self.live_since_ms = {node: self.live_since_ms.get(node, now_ms) for node in members if node in live}
        self._downtime_ms = Counter({n: self._downtime_ms[n] + elapsed_ms for n in members if n not in live})
        self.reports = {node: report for node, report in self.reports.items() if node in self.live_since_ms}

    def _send_report(self, now_ms: int) -> None:
        report = self._quotas.shard_report(
            self._leader_placement.led_terms(),
            can_lead=self._leader_placement.can_lead(now_ms)
            and all(h.router.can_lead() for h in self._routers.values()),
            lacks_snapshot_space=self._disks.has_rejected_snapshot(),
        )
        self.on_report(self._node_id, report)
        unrelated = self._peer_status.unrelated_peers()
        previous, self._sent_reports = self._sent_reports, {}
        for peer in self._live_peers():
            sent, sent_ms = previous.get(peer, (None, 0))
            if peer in unrelated and sent == report and now_ms - sent_ms < REPEAT_REPORT_MS:
                self._sent_reports[peer] = report, sent_ms
            elif self._outbox.send(CLUSTER_GROUP, peer, report):
                self._sent_reports[peer] = report, now_ms
        self._driver.schedule()

    def on_report(self, peer: NodeId, report: ShardReport) -> None:
        if peer == self._node_id or peer in self._store.members:
            self.reports[peer] = report
            self._quotas.on_shard_report(peer, report)

    # --- replicas ----------------------------------------------------------------------------

    def _avoid_full_targets(self, health: NodeHealth, now_ms: int) -> NodeHealth:
        """Return `health`, in which a node also counts as full if a recent move has filled its disk."""
        for node in sorted(health.full & health.stuck):
            until_ms, delay_ms = self._backoffs.get(node, (0, 0))
            if now_ms >= until_ms and any(
                node in each.nodes and node not in each.reached_nodes for each in replica_sets(self._store).values()
            ):
                is_repeated = delay_ms and now_ms < until_ms + MAX_FULL_TARGET_DELAY_MS
                delay_ms = min(2 * delay_ms, MAX_FULL_TARGET_DELAY_MS) if is_repeated else FULL_TARGET_DELAY_MS
                self._backoffs[node] = _MoveBackoff(now_ms + delay_ms, delay_ms)
                _log.warning(
                    "node %d has no space for another replica: grow its volume; automatic moves avoid it for %d s",
                    node,
                    delay_ms // 1000,
                )
        avoided = [node for node, backoff in self._backoffs.items() if now_ms < backoff.until_ms]
        return health._replace(full=health.full.union(avoided), at_quota=health.at_quota.difference(avoided))

    def _move_replicas(self, frontend: ClusterFrontend, now_ms: int) -> None:
        store, health, usage = self._store, self._avoid_full_targets(self.health(), now_ms), self.usage()
        versions = store.version, store.directory.version, store.sharding.version
        # A new data node becomes available by publishing its name, which changes no version.
        names = [member.name for member in store.members.values()]
        sizes = {node: (each.own_quota_bytes, each.shard_bytes) for node, each in usage.nodes.items()}
        inputs = versions, names, store.pending_groups(), health, sizes, usage.awaited
        if inputs == self._idle_inputs or (self._submission is not None and not self._submission.done()):
            return
        command = plan(store, health, usage, None).command
        if command is None:
            self._idle_inputs = inputs
            return
        previous = replica_sets(store)[command.shard].nodes if isinstance(command, PlaceShard) else ()
        self._submission = frontend.submit(command)
        self._submission.add_done_callback(lambda future: _log_move(command, previous, future))


def _log_move(command: AnyCommand, previous: tuple[int, ...], future: asyncio.Future[MembershipResult]) -> None:
    is_applied = not future.cancelled() and future.exception() is None and future.result().changed
    if is_applied and isinstance(command, PlaceShard):
        _log.info("shard %d: moving from nodes %s to nodes %s", command.shard, [*previous], [*command.nodes])
