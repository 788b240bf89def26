"""Recovers shards that have permanently lost their quorum, while the other shards keep serving.

The approach is that of TiKV's online unsafe recovery:

1. An operator names the lost nodes (`plan_recovery`), and the cluster group *fences* them: every node closes its
   connections to their data directories, and never admits them again.
2. The leader of the cluster group asks the members for the state of their replicas. A member responds only once it has
   applied the fence, so no lost node can change its log afterwards.
3. A shard whose survivors can elect a leader is left alone. For any other, all survivors must respond, and the one with
   the most up-to-date log becomes the only voter of a new *epoch* (see `groups.epoch`). Different epochs ignore
   each other. The other survivors keep their data until the new voter has committed a configuration.
4. When every shard has a leader and no lost voter, the service reconciles slot ownership and prepared transactions.
   The recovered shards serve from then on, and `controller` adds replicas to them.

The coordinator keeps no state of its own. A new leader of the cluster group continues from the cluster store, which
rejects the stale commands of the old one (see `services.membership.recovery`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, TypeAlias

from quorate.common.text import pluralize
from quorate.consensus.api.replica import NodeId, Role
from quorate.node.config.config import DEFAULT_REVISION_BUMP
from quorate.node.replication.messages import ReplicaReport, ServiceReport
from quorate.node.revision_bump import BumpToClock
from quorate.node.runtime import NodeRuntime
from quorate.node.sharding.decisions import NodeHealth
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.services.common.shard_map import FIRST_SHARD, ShardId, ShardMap
from quorate.services.membership.commands import FenceNodes, FinishRecovery, InvalidChangeError, StartEpoch
from quorate.services.membership.directory import incarnation_of
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError
from quorate.services.membership.group_registry import format_ids
from quorate.services.membership.recovery import check_fence
from quorate.services.membership.sharding import ShardRecovery, replica_sets
from quorate.services.membership.store import ClusterStore

_log = logging.getLogger(__name__)

ROUND_INTERVAL_MS: Final = 250
ROUND_TIMEOUT_S: Final = 10.0
"""A round starts again after this time, because a shard that it waits for may have lost its quorum too."""

Reports: TypeAlias = Mapping[NodeId, ServiceReport | None]
CollectReports: TypeAlias = Callable[[int], Awaitable[Reports]]
"""Asks all members for their replicas, once they have followed the given version of the directory."""


@dataclass(frozen=True, slots=True)
class Survivors:
    """The replicas of one shard that are not lost."""

    replicas: dict[NodeId, ReplicaReport]
    silent: list[NodeId]
    """The nodes that may hold another replica, but have not reported it."""

    def can_elect(self) -> bool:
        """Return whether some replica would get the votes of a quorum, according to its own configuration.

        The directory cannot tell, because it does not know how far a change of the replica set has got.
        """
        for node, candidate in self.replicas.items():
            configuration = candidate.configuration
            votes = [
                voter
                for voter, replica in self.replicas.items()
                if configuration.voter_incarnation(voter) == replica.identity and replica.position <= candidate.position
            ]
            if node in votes and configuration.quorum().is_quorum(votes):
                return True
        return False

    def has_lost_quorum(self, earlier: Survivors) -> bool:
        """Return whether the shard certainly has no quorum, given the reports that were collected before these.

        Nodes report at different moments. During a change of the replica set, the reports of a healthy shard can
        therefore seem to have no quorum. Logs that are the same in both collections had that state at the same moment.
        """
        first, second = ({node: r.position for node, r in found.replicas.items()} for found in (earlier, self))
        return first == second and not self.silent and not self.can_elect()

    def most_up_to_date(self) -> NodeId | None:
        """Return the node with the most up-to-date log, or None if no survivor has an entry."""
        # A Paxos log can end with an entry of a newer ballot although it lacks later entries that were committed.
        min_index = max([1, *(min(replica.commit_index, replica.last_index) for replica in self.replicas.values())])
        nodes = [node for node, replica in self.replicas.items() if replica.last_index >= min_index]
        return max(nodes, key=lambda node: self.replicas[node].position, default=None)


def find_survivors(store: ClusterStore, reports: Reports, lost: Collection[NodeId] = ()) -> dict[ShardId, Survivors]:
    """Return the survivors of each shard, without the fenced nodes and those in `lost`."""
    shard_map = store.shard_map or ShardMap({})
    members = store.leaving | store.members
    survivors = {}
    for shard, replica_set in replica_sets(store).items():
        found = survivors[shard] = Survivors({}, [])
        former: dict[NodeId, ReplicaReport] = {}
        unknown: list[NodeId] = []
        for node in dict.fromkeys([*replica_set.replica_ids, *store.members]):
            if node in lost or node not in members or not members[node].incarnation:
                continue
            report, is_listed = reports.get(node), node in replica_set.replica_ids
            if report is None or report.replicas is None:
                (found.silent if is_listed else unknown).append(node)
            elif replica := next((r for r in report.replicas if r.group == shard_map.groups[shard]), None):
                (found.replicas if is_listed else former)[node] = replica
        if found.most_up_to_date() is None:
            found.replicas.update(former)  # A node that was down while the shard moved still has an old replica.
            found.silent.extend(unknown)
    return survivors


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """What a request to recover shards does."""

    command: FenceNodes | None
    """None if there is nothing to start."""
    lines: list[str]
    """A description for the operator."""


class SilentSurvivorError(InvalidChangeError):
    """A node that may hold the most up-to-date replica of a shard has not reported it."""


def plan_recovery(store: ClusterStore, reports: Reports, nodes: Collection[NodeId], revision_bump: int) -> RecoveryPlan:
    """Plan the recovery from the loss of `nodes`. Raises `InvalidChangeError` with the reason if it is impossible."""
    check_fence(store, {})
    lost = _find_lost_incarnations(store, reports, nodes)
    check_fence(store, lost)
    is_active = store.sharding.active_recovery is not None
    if is_active and not lost:
        return RecoveryPlan(None, ["the recovery is already in progress"])
    lines = []
    for shard, survivors in find_survivors(store, reports, lost).items():
        if survivors.can_elect():
            continue
        if leaving := store.leaving.keys() & {*survivors.replicas, *survivors.silent}:
            # The cluster group has dropped that node, or soon will, so it would never learn of the fence.
            raise InvalidChangeError(
                f"shard {shard} has no quorum, and node {min(leaving)} cannot supply its replica while it is "
                "being replaced: cancel that with `quorate member remove` of the new node, or name it too to give it up"
            )
        if survivors.silent:
            raise SilentSurvivorError(
                f"shard {shard} has no quorum, and node {survivors.silent[0]} may have its most recent data but does "
                "not respond: start that node, or name it too if it is lost for good"
            )
        if (source := survivors.most_up_to_date()) is None:
            lines.append(f"shard {shard} has no surviving replica: ALL ITS OBJECTS ARE LOST, and it will start empty")
        else:
            lines.append(
                f"shard {shard} has lost its quorum: it will continue from the replica on node {source}, whose log "
                f"ends at index {survivors.replicas[source].last_index}"
            )
    if not lines and not is_active:
        advice = "; to retire a node that is down, use `quorate member replace` or `quorate member remove`"
        return RecoveryPlan(None, [f"nothing to recover: every shard has a quorum{advice if lost else ''}"])
    if lost:
        names = f"{pluralize(len(lost), 'node')} {format_ids([*lost])}"
        lines.append(f"the data directories of {names} will be rejected from now on")
    return RecoveryPlan(FenceNodes(lost, revision_bump), lines)


def _find_lost_incarnations(store: ClusterStore, reports: Reports, nodes: Collection[NodeId]) -> dict[NodeId, str]:
    """Return the incarnations to fence. A node whose lost data directory has been retired already needs no fence."""
    lost, members = {}, store.leaving | store.members
    declared_before = store.sharding.lost_incarnations.values()
    for node in sorted({*nodes}):
        member = members.get(node)
        if member is None:
            if node not in declared_before:
                raise InvalidChangeError(f"there is no node {node}; the members are {format_ids(sorted(members))}")
        elif reports.get(node) is None or node in store.leaving:
            if member.incarnation:
                lost[node] = member.incarnation
        elif not member.auto_promote and node not in store.removed.values():
            raise InvalidChangeError(f"node {node} is running with its data, so it is not lost: stop it, or omit it")
    return lost


class RecoveryCoordinator:
    """Carries out the shard recovery in progress, while this node leads the cluster group."""

    def __init__(
        self,
        *,
        runtime: NodeRuntime,
        store: ClusterStore,
        cluster_frontend: Callable[[], ClusterFrontend | None],
        routers: Mapping[int, HostedRouter],
        health: Callable[[], NodeHealth],
        collect_reports: CollectReports,
    ) -> None:
        self._runtime = runtime
        self._store = store
        self._cluster_frontend = cluster_frontend
        self._routers = routers
        self._health = health
        self._collect_reports = collect_reports
        self._round: asyncio.Task[None] | None = None
        self._next_round_ms = 0

    def tick(self, now_ms: int) -> None:
        frontend = self._cluster_frontend()
        if self._store.sharding.active_recovery is None or frontend is None or now_ms < self._next_round_ms:
            return
        is_leader = frontend.leadership.role is Role.LEADER and frontend.leadership.ready
        if is_leader and (self._round is None or self._round.done()):
            self._next_round_ms = now_ms + ROUND_INTERVAL_MS
            self._round = self._runtime.spawn(self._run_round(frontend), "shard-recovery")

    def lacks_router(self) -> bool:
        """Return whether this node could not finish the recovery, so that another must lead the cluster group."""
        recovery, shard_map = self._store.sharding.active_recovery, self._store.shard_map
        return bool(recovery and recovery.shards and shard_map and shard_map.groups[FIRST_SHARD] not in self._routers)

    async def _run_round(self, frontend: ClusterFrontend) -> None:
        store = self._store
        with suppress(TimeoutError, ChangeRejectedError, OutcomeUnknownError):
            async with asyncio.timeout(ROUND_TIMEOUT_S):
                version, before = store.version, replica_sets(store)
                earlier = find_survivors(store, await self._collect_reports(store.directory.version))
                reports = await self._collect_reports(store.directory.version)
                recovery, shard_map = store.sharding.active_recovery, store.shard_map
                if recovery is None or shard_map is None or store.version != version:
                    return
                current = replica_sets(store)
                survivors = find_survivors(store, reports)
                commands = [
                    self._plan_epoch(shard, found, reports, recovery.revision_bump)
                    for shard, found in survivors.items()
                    if current[shard] == before.get(shard) and found.has_lost_quorum(earlier[shard])
                ]
                for command in commands:
                    if (await frontend.submit(command)).problem is None:
                        _log.warning("shard %d: recovering it on node %d", command.shard, command.source)
                if not commands and all(map(self._is_settled, survivors.values())):
                    await self._reconcile(frontend, recovery, shard_map)

    def _plan_epoch(self, shard: ShardId, survivors: Survivors, reports: Reports, revision_bump: int) -> StartEpoch:
        store, by_shard = self._store, replica_sets(self._store)
        source = survivors.most_up_to_date()
        if source is None:
            full, current = self._health().full, by_shard[shard].nodes
            source = min(
                store.shard_voters, key=lambda node: (reports.get(node) is None, node in full, node not in current)
            )
        epochs = [replica_set.epoch for replica_set in by_shard.values() if replica_set.epoch is not None]
        replicas = [replica for report in reports.values() if report is not None for replica in report.replicas or ()]
        # A slot move that the survivor has missed may have brought it the revisions of any other shard.
        used = [store.sharding.revision_floor, *(max(r.last_index, r.revision) for r in replicas)]
        terms = [*(epoch.term for epoch in epochs), *(replica.term for replica in survivors.replicas.values())]
        first_index, term = max(used) + revision_bump, max(terms, default=0) + 1
        # The fence has been committed, so a leader whose clock is behind the revisions cannot refuse any more.
        clock = BumpToClock(self._runtime.wall_ms())
        if revision_bump == DEFAULT_REVISION_BUMP and clock.is_after(max(used)):
            first_index = clock.revision
        return StartEpoch(store.version, by_shard[shard].version, shard, source, first_index, term)

    def _is_settled(self, survivors: Survivors) -> bool:
        """Return whether a shard has a leader, and no longer counts the vote of a retired data directory."""
        return any(
            replica.is_settled_leader
            and not any(self._store.removal_reason(incarnation_of(v)) for v in replica.configuration.voters.values())
            for replica in survivors.replicas.values()
        )

    async def _reconcile(self, frontend: ClusterFrontend, recovery: ShardRecovery, shard_map: ShardMap) -> None:
        command = FinishRecovery(recovery.map_version)
        if recovery.shards:
            hosted = self._routers.get(shard_map.groups[FIRST_SHARD])
            if hosted is None:
                return
            result = await hosted.router.reconcile_shards(shard_map, recovery.shards, recovery.map_version)
            if result is None:
                return
            command = FinishRecovery(recovery.map_version, result.move, result.lost_slots)
        if (await frontend.submit(command)).problem is None:
            _log.warning("the recovery has finished; recovered shards: %s", format_ids(recovery.shards))
