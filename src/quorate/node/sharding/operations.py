"""The operations with which an operator reshards the cluster and moves replicas.

Any member can run them. Each plans with this node's view of which members are alive, and returns once the cluster group
has committed the request. The data moves afterwards, which `description.describe_placement` shows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Final

from quorate.node.replication.history_check import CONFLICT_LINK
from quorate.node.sharding.decisions import Move, NodeHealth, Plan, Request, Reshard
from quorate.node.sharding.recovery import CollectReports, RecoveryPlan, SilentSurvivorError, plan_recovery
from quorate.services.cluster_admin import ClusterChangeError, ClusterErrorCode
from quorate.services.common.shard_map import ShardId
from quorate.services.membership.commands import (
    AnyCommand,
    CancelReshard,
    Drain,
    InvalidChangeError,
    Rebalance,
    SetLeaderZone,
)
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError
from quorate.services.membership.placement import ReplicaMove
from quorate.services.membership.sharding import STALE_PLAN, replica_sets
from quorate.services.membership.store import ClusterStore

TIMEOUT_S: Final = 10.0
START_TIMEOUT_S: Final = 3.0
MAX_ATTEMPTS: Final = 5
"""How often a request is planned. A plan becomes stale whenever any replica move starts or ends."""


class ShardOperations:
    """Reshards the cluster, moves replicas and sets the placement policy.

    Every method raises `ClusterChangeError` with a message that says what to do. Its code is `UNKNOWN` if the request
    may still take effect.
    """

    def __init__(
        self,
        frontend: Callable[[], ClusterFrontend | None],
        health: Callable[[], NodeHealth],
        plan: Callable[[Request | None], Plan],
        collect_reports: CollectReports,
    ) -> None:
        """`frontend` returns None until this node is a member."""
        self._frontend = frontend
        self.health = health
        self.plan = plan
        self._collect_reports = collect_reports

    async def reshard(self, shard_count: int, replica_count: int | None = None) -> None:
        """Start dividing the slots evenly over `shard_count` shards.

        Args:
            shard_count: The new number of shards. If it is lower than now, the newest shards are removed.
            replica_count: The number of replicas of every shard. None keeps the current number. That is initially
                three, or one on each voter for as long as there are fewer.
        """
        frontend = self._frontend()
        if frontend is not None and shard_count < len(replica_sets(frontend.store)):
            await self._check_histories(frontend.store)
        await self._run(Reshard(shard_count, replica_count))

    async def _check_histories(self, store: ClusterStore) -> None:
        for node, report in (await self._collect_reports(store.directory.version)).items():
            if report is not None and any(replica.is_in_conflict for replica in report.replicas or ()):
                problem = "removing a shard could delete the only copy of a write"
                message = f"node {node} reports conflicting histories, so {problem}: first follow {CONFLICT_LINK}"
                raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, message)

    async def cancel_reshard(self) -> None:
        """End the reshard in progress after its current batch. The slots that have moved stay where they are."""
        await self._submit(CancelReshard())

    async def move(self, shard: ShardId, source: int, target: int) -> None:
        """Start moving a shard's replica between two nodes. Automatic balancing skips the shard until `rebalance`."""
        await self._run(Move(shard, source, target))

    async def rebalance(self, dry_run: bool = False) -> list[ReplicaMove]:
        """Start evening out the replica counts, unless `dry_run` is set. Return the expected moves."""
        moves = []
        for move in (await self._run(Rebalance(), dry_run)).moves:
            moves.append(move)
            await asyncio.sleep(0)  # With 100 nodes, planning all moves at once would delay the heartbeats.
        return moves

    async def drain(self, node: int, *, cancel: bool = False, dry_run: bool = False) -> None:
        """Start moving all replicas off a node, which may be down. With `cancel`, give the node its share again."""
        await self._run(Drain(node, is_draining=not cancel), dry_run)

    async def set_leader_zone(self, zone: str) -> None:
        """Keep the leaders of all groups in a zone. An empty string removes the preference."""
        await self._submit(SetLeaderZone(zone))

    async def recover(self, nodes: Collection[int], revision_bump: int, *, dry_run: bool = False) -> RecoveryPlan:
        """Declare nodes lost for good, and start recovering the shards that have no quorum without them.

        This can lose acknowledged writes. Repeating it is safe. See `recovery`.
        """
        store = (await self._frontend_after_election()).store
        deadline_s = asyncio.get_running_loop().time() + START_TIMEOUT_S
        while True:
            version = store.directory.version
            reports = await self._collect_reports(version)
            is_last_attempt = asyncio.get_running_loop().time() >= deadline_s
            try:
                plan = plan_recovery(store, reports, nodes, revision_bump)
                # A node that has just rejoined with an empty data directory is not lost, but needs a moment to report.
                is_fencing = not dry_run and plan.command is not None and bool(plan.command.incarnations)
                # A replica that has moved in the meantime would seem to be missing.
                if (store.directory.version == version and not is_fencing) or is_last_attempt:
                    break
            except InvalidChangeError as error:
                # A survivor that has just started, or is creating a replica, will report in a moment.
                if not isinstance(error, SilentSurvivorError) or is_last_attempt:
                    raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, str(error)) from None
            await asyncio.sleep(0.2)
        if plan.command is not None and not dry_run:
            await self._submit(plan.command)
        return plan

    async def _frontend_after_election(self) -> ClusterFrontend:
        """Like `_current_frontend`, but wait for an election, because a lost node may have been the leader."""
        deadline_s = asyncio.get_running_loop().time() + TIMEOUT_S
        while True:
            try:
                return await self._current_frontend()
            except ClusterChangeError as error:
                if error.code is not ClusterErrorCode.NOT_LEADER:
                    raise
                if asyncio.get_running_loop().time() >= deadline_s:
                    advice = "If a majority of all nodes is lost for good, use `quorate recover` or restore a backup"
                    raise ClusterChangeError(error.code, f"{error}. {advice}") from None
            await asyncio.sleep(0.2)

    async def _current_frontend(self) -> ClusterFrontend:
        """Return the cluster group's frontend once its store has all changes so far."""
        frontend = self._frontend()
        if frontend is None:
            raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, "this node is not a member of a cluster yet")
        await _wait_until_started(frontend)
        if not await _catch_up(frontend):
            message = "the cluster group has no leader with a quorum that this node reaches: see `quorate status`"
            raise ClusterChangeError(ClusterErrorCode.NOT_LEADER, message)
        return frontend

    async def _run(self, request: Request, dry_run: bool = False) -> Plan:
        """Plan a request with the current state and replicate it. Plan again if the state changes in between."""
        frontend, loop = await self._current_frontend(), asyncio.get_running_loop()
        for _ in range(MAX_ATTEMPTS):
            deadline_s = loop.time() + TIMEOUT_S
            while (plan := self.plan(request)).is_waiting:
                if loop.time() >= deadline_s:
                    problem = "nodes that have just connected have not reported their storage usage"
                    raise ClusterChangeError(ClusterErrorCode.CONFLICT, f"{problem}, so nothing was changed: try again")
                await asyncio.sleep(0.05)
            if plan.refusal is not None:
                raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, plan.refusal)
            if dry_run or plan.command is None or await _replicate(frontend, plan.command):
                return plan
        raise ClusterChangeError(ClusterErrorCode.CONFLICT, STALE_PLAN)

    async def _submit(self, command: AnyCommand) -> None:
        if not await _replicate(await self._current_frontend(), command):
            raise ClusterChangeError(ClusterErrorCode.CONFLICT, STALE_PLAN)


async def _replicate(frontend: ClusterFrontend, command: AnyCommand) -> bool:
    """Return whether a command was applied. It is not if the state has changed since it was planned."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            problem = (await frontend.submit(command)).problem
    except (InvalidChangeError, ChangeRejectedError) as error:
        problem = str(error)
    except OutcomeUnknownError, TimeoutError:
        message = "no leader confirmed the request, which may still take effect: check `quorate shard list`"
        raise ClusterChangeError(ClusterErrorCode.UNKNOWN, message) from None
    if problem not in (None, STALE_PLAN):
        raise ClusterChangeError(ClusterErrorCode.FORBIDDEN, problem)
    return problem is None


async def _wait_until_started(frontend: ClusterFrontend) -> None:
    """Give a cluster that has just been started a moment to elect a leader and be formed."""
    loop, store = asyncio.get_running_loop(), frontend.store
    deadline_s = loop.time() + START_TIMEOUT_S
    while loop.time() < deadline_s and not (  # noqa: ASYNC110
        frontend.leadership.leader is not None and store.version and not (store.version == 1 and store.pending_groups())
    ):
        await asyncio.sleep(0.05)


async def _catch_up(frontend: ClusterFrontend) -> bool:
    """Wait until this node has applied all changes so far. Return False if that cannot be confirmed."""
    confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    frontend.group.read_index(lambda is_confirmed: None if confirmed.done() else confirmed.set_result(is_confirmed))
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await confirmed
    except TimeoutError:
        return False
