"""Handlers for the admin API's routes that list shards, reshard the objects service and move replicas.

    GET  /shards
    POST /shards/reshard       {"shards": 32, "replicas": 3 | null} or {"cancel": true}
    POST /shards/move          {"shard": 3, "source": 1, "target": 5}
    POST /shards/rebalance     {"dry_run": false}
    POST /shards/drain         {"node": 4, "cancel": false}
    POST /shards/leader-zone   {"zone": "eu-1" | ""}
    POST /shards/recover       {"nodes": [1, 2], "force": true}

A change is acknowledged once the cluster group has committed it. The data moves afterwards, as `GET /shards` shows. No
node holds all shards, so that listing asks each member about the shards that it leads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping
from http import HTTPStatus
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from quorate.net.http1.messages import Response, json_response
from quorate.net.http1.strict_input import parse_body
from quorate.net.wire.admin import ChangeResponse, ShardNodeStatus, ShardStatus
from quorate.node.admin.server import Body, Handler, Route
from quorate.node.admin.services import ServiceOperations
from quorate.node.config.config import DEFAULT_REVISION_BUMP, MAX_REVISION_BUMP, NodeConfig
from quorate.node.sharding.decisions import unavailable_reason
from quorate.node.sharding.description import describe_placement
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.sharding.operations import START_TIMEOUT_S, ShardOperations
from quorate.services.cluster_admin import ClusterChangeError, ClusterErrorCode
from quorate.services.common.shard_map import MoveObstacle
from quorate.services.membership.placement import ReplicaMove
from quorate.services.membership.store import ClusterStore
from quorate.services.sharded import SHARDED_SERVICE

RECOVERY_RISK: Final = (
    "acknowledged writes that only the lost nodes had stored will be lost, cross-shard transactions may be left "
    "partially applied, and recent tasks may run again"
)


class _ReshardRequest(msgspec.Struct, forbid_unknown_fields=True):
    shards: int | None = None
    replicas: int | None = None
    cancel: bool = False

    def __post_init__(self) -> None:
        if self.cancel == (self.shards is not None) or (self.cancel and self.replicas is not None):
            raise ValueError("expected either `shards` with optional `replicas`, or `cancel`")


class _MoveRequest(msgspec.Struct, forbid_unknown_fields=True):
    shard: int
    source: int
    target: int


class _RebalanceRequest(msgspec.Struct, forbid_unknown_fields=True):
    dry_run: bool = False


class _DrainRequest(msgspec.Struct, forbid_unknown_fields=True):
    node: int
    cancel: bool = False


class _LeaderZoneRequest(msgspec.Struct, forbid_unknown_fields=True):
    zone: str


class _RecoverRequest(msgspec.Struct, forbid_unknown_fields=True):
    nodes: Annotated[list[int], msgspec.Meta(min_length=1)]
    force: bool = False
    """Without it, the response only describes the recovery and its danger."""
    bump_revision: Annotated[int, msgspec.Meta(ge=1, le=MAX_REVISION_BUMP)] = DEFAULT_REVISION_BUMP


class ShardRoutes:
    """Serves the admin API's `/shards` routes."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        members: ClusterStore,
        routers: Mapping[int, HostedRouter],
        shard_operations: ShardOperations,
        service_operations: ServiceOperations,
    ) -> None:
        self._config = config
        self._members = members
        self._routers = routers
        self._shard_operations = shard_operations
        self._service_operations = service_operations

    def routes(self) -> dict[Route, Handler]:
        return {
            ("GET", "/shards"): self._list,
            ("POST", "/shards/reshard"): self._reshard,
            ("POST", "/shards/move"): self._move,
            ("POST", "/shards/rebalance"): self._rebalance,
            ("POST", "/shards/drain"): self._drain,
            ("POST", "/shards/leader-zone"): self._set_leader_zone,
            ("POST", "/shards/recover"): lambda body: self._recover(parse_body(body, _RecoverRequest)),
        }

    def _is_starting(self) -> bool:
        """Return whether the cluster store is empty, or behind the slot map that this node saved before a restart."""
        store = self._members
        map_version = 0 if store.shard_map is None else store.shard_map.version
        return not store.version or any(map_version < router.shard_map().version for router in self._routers.values())

    async def _list(self, body: Body) -> Response:
        deadline_s = asyncio.get_running_loop().time() + START_TIMEOUT_S
        while self._is_starting() and asyncio.get_running_loop().time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        reports = await self._service_operations.collect_reports()
        store = self._members
        router = next((router for router in self._routers.values() if router.service_name == SHARDED_SERVICE), None)
        if router is None:
            problem = f"this node does not serve {SHARDED_SERVICE}, the only service that has shards"
            advice = "start the nodes with `quorate serve`, and check `quorate service list`"
            if self._config.is_data_node:
                advice = "a data node serves it only after the first reshard, so ask a core node"
            if zone := store.sharding.leader_zone:
                advice += f". The leaders of all services are kept in the zone {zone}"
            return json_response({"problem": f"{problem}: {advice}"}, HTTPStatus.CONFLICT)
        if self._is_starting():
            problem = "this node has just started, and the cluster group has not confirmed the placement yet"
            return json_response({"problem": problem}, HTTPStatus.SERVICE_UNAVAILABLE)
        listing = describe_placement(store, router.group_id)
        # A deposed leader may not know it yet, so the highest term wins.
        claims = [(node, led) for node, report in reports.items() if report is not None for led in report.led_shards]
        leaders = {led.group: (node, led.stats) for node, led in sorted(claims, key=lambda claim: claim[1].term)}
        health = self._shard_operations.health()
        to_repair = {move.shard for move in self._shard_operations.plan(None).moves}

        def complete_shard(shard: ShardStatus) -> ShardStatus:
            leader, stats = leaders.get(shard.group, (None, {}))
            # A leader with a newer release may report an obstacle that this node does not know.
            obstacle = next((each for each in MoveObstacle if each == stats.get("move_obstacle")), None)
            return replace(
                shard,
                leader=leader,
                stats=stats,
                needs_repair=shard.shard in to_repair,
                move_obstacle=obstacle.name.lower() if obstacle else None,
            )

        def complete_node(member: ShardNodeStatus) -> ShardNodeStatus:
            report = reports.get(member.node)
            if report is not None and (eventual := report.eventual) is not None:
                is_about_to_start = eventual.shard_count > 0 and not member.replica_count
                member = replace(member, is_handing_off=eventual.handoff_slots > 0 or is_about_to_start)
            if report is not None:
                member = replace(member, running_attempts=report.running_attempts)
            obstacle = unavailable_reason(store, health, member.node) if store.shard_map else None
            return replace(member, is_reachable=report is not None, obstacle=obstacle)

        shards, nodes = tuple(map(complete_shard, listing.shards)), tuple(map(complete_node, listing.nodes))
        has_eventual_objects = router.eventual_report() is not None
        return json_response(replace(listing, shards=shards, nodes=nodes, has_eventual_objects=has_eventual_objects))

    def _reshard(self, body: Body) -> Awaitable[Response]:
        request = parse_body(body, _ReshardRequest)
        if request.shards is None:
            return _respond(self._shard_operations.cancel_reshard())
        return _respond(self._shard_operations.reshard(request.shards, request.replicas))

    def _move(self, body: Body) -> Awaitable[Response]:
        request = parse_body(body, _MoveRequest)
        return _respond(self._shard_operations.move(request.shard, request.source, request.target))

    def _rebalance(self, body: Body) -> Awaitable[Response]:
        dry_run = parse_body(body, _RebalanceRequest).dry_run
        return _respond(self._shard_operations.rebalance(dry_run), dry_run=dry_run)

    def _drain(self, body: Body) -> Awaitable[Response]:
        request = parse_body(body, _DrainRequest)
        return _respond(self._shard_operations.drain(request.node, cancel=request.cancel))

    def _set_leader_zone(self, body: Body) -> Awaitable[Response]:
        return _respond(self._shard_operations.set_leader_zone(parse_body(body, _LeaderZoneRequest).zone))

    async def _recover(self, request: _RecoverRequest) -> Response:
        try:
            plan = await self._shard_operations.recover(request.nodes, request.bump_revision, dry_run=not request.force)
        except ClusterChangeError as error:
            return _respond_to_error(error)
        danger = None if plan.command is None else RECOVERY_RISK
        is_started = request.force and danger is not None
        lines = tuple(plan.lines)
        return json_response(
            ChangeResponse(done=is_started or danger is None, changed=is_started, lines=lines, danger=danger)
        )


def _respond_to_error(error: ClusterChangeError) -> Response:
    status = HTTPStatus.SERVICE_UNAVAILABLE if error.code is ClusterErrorCode.UNKNOWN else HTTPStatus.OK
    return json_response(ChangeResponse(problem=str(error)), status)


async def _respond(change: Awaitable[list[ReplicaMove] | None], *, dry_run: bool = False) -> Response:
    """Run a change, which may return the moves that it causes, and describe its outcome."""
    try:
        moves = await change
    except ClusterChangeError as error:
        return _respond_to_error(error)
    lines = ["the replicas are balanced"] if moves == [] else [*map(_describe_move, moves or ())]
    return json_response(ChangeResponse(done=not dry_run, changed=moves != [] and not dry_run, lines=tuple(lines)))


def _describe_move(move: ReplicaMove) -> str:
    if move.source is None:
        return f"shard {move.shard}: add a replica on node {move.target}"
    if move.target is None:
        return f"shard {move.shard}: remove the replica on node {move.source}"
    return f"shard {move.shard}: move the replica on node {move.source} to node {move.target}"
