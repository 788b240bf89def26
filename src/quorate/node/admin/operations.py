"""Handlers for the admin API's operations: membership changes, leadership transfers, snapshots and backups.

    POST /members    {"change": "add" | "promote" | "remove" | "replace", "node": 3, "address": "host:port",
                      "new_node": 4, "dry_run": false, "force": false, "expected": 0}
    POST /transfer   {"service": "zookeeper" | "etcd" | "cluster" | null, "node": 2 | null, "dry_run": false}
    GET  /backup     stream a backup of all groups (see `storage.backup` and `node.backup`). With `?partial=true`, it
                     omits the shards that have no leader
    POST /snapshot   start a snapshot of every group
    POST /outbound/enable   let a restored cluster send the requests of its objects and Consul checks
    POST /reset-max-stall   reset the longest recorded event loop stall

A membership change first goes through `services.membership.safety_check`. The response describes its effect on the
quorum, and a change that endangers the quorum is rejected unless it is forced. So is one that would discard writes
(see `unreplicated_writes`). The response is sent once the cluster group has committed the change. The other groups
reconfigure afterwards, and `GET /members` shows their progress.

A request to remove a node that holds replicas of shards only starts to drain it, and the response counts them in
`replicas_to_drain`. The caller repeats the request until the node is removed, so the safety check is always current.
The removal then waits in the same way for the activities that the node is running (`attempts_to_drain`).
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, aclosing, closing
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec

from quorate._version import __version__
from quorate.net.http1.messages import BadRequestError, Response, StreamingResponse, json_response
from quorate.net.http1.strict_input import NoFields, parse_body
from quorate.net.peer.handshake import Handshake, LocalIdentity, cluster_protocol
from quorate.net.peer.handshake_messages import HandshakeError, NodeInfo
from quorate.net.peer.probe import probe
from quorate.net.wire.admin import ChangeResponse
from quorate.node.admin.server import Body, Handler, Route
from quorate.node.admin.services import ServiceOperations
from quorate.node.admin.unreplicated_writes import WriteLossCheck, WriteLossRisk, collect_eventual_reports
from quorate.node.admin.waits import CHANGE_WAIT_TIMEOUT_S, READ_INDEX_TIMEOUT_S, wait_until_caught_up
from quorate.node.backup.coordinator import BackupCoordinator, Cut
from quorate.node.backup.local_state import LocalStateExport
from quorate.node.backup.shard_recovery import shards_of
from quorate.node.config.address import parse_address, unreachable_reason
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import fixed_membership_reason
from quorate.node.groups.manager import GroupManager
from quorate.node.leaders.transfer import LeaderTransfer
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.membership.peer_status import PeerTracker
from quorate.node.monitoring.loop_lag import LoopLagMonitor
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import TransferRequest
from quorate.node.runtime import NodeRuntime
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.node.sharding.local_log import HostedLocalLog
from quorate.node.sharding.operations import ShardOperations
from quorate.node.storage.snapshotter import SnapshotError, Snapshotter
from quorate.services.api import OutboundResumer
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.membership.commands import NO_NODE, Add, Promote, Remove
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError
from quorate.services.membership.safety_check import ChangeAssessment, Transfer, assess_change
from quorate.services.membership.store import ClusterStore
from quorate.storage.backup import BackupEncoder, BackupHeader
from quorate.storage.disk.api import File
from quorate.storage.snapshots import SnapshotInfo

PROBE_TIMEOUT_S: Final = 2.0
READ_INDEX_RETRY_S: Final = 0.1
SNAPSHOT_TIMEOUT_S: Final = 600.0


class _MembershipChangeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /members`: a membership change and its options."""

    change: str
    node: int
    address: str = ""
    new_node: int = NO_NODE
    dry_run: bool = False
    force: bool = False
    expected: int = 0


class _TransferRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /transfer`: which service's leadership to transfer, and to which node."""

    service: str | None = None
    node: int | None = None
    dry_run: bool = False
    forward: bool = False
    """If another node is the leader, forward the request to it, and wait for the outcome."""
    leader: int | None = None
    """If set, the request fails unless this node is still the leader."""


class MembershipUnavailableError(Exception):
    """This node cannot make any membership change, because it is not a member or the membership is fixed."""

    def __init__(self, problem: str, status: HTTPStatus = HTTPStatus.OK) -> None:
        super().__init__(problem)
        self.status = status


class MembershipChangeResult(NamedTuple):
    """The result of a requested membership change, including its safety check."""

    verdict: ChangeAssessment
    version: int
    """The membership version after the request."""
    lines: list[str]
    rejection: str | None
    """Why the change was rejected or could not be confirmed, or None if it was accepted."""
    is_outcome_unknown: bool
    """Whether the change may have been committed even though `rejection` is set."""
    replicas_to_drain: int = 0
    """If positive, the removal must be repeated once this many replicas have moved off the node."""
    may_lose_writes: bool = False
    """Whether the verdict's danger includes the loss of writes to eventually consistent objects."""
    attempts_to_drain: int = 0
    """If positive, the removal must be repeated every few seconds until the node's running activities have ended."""


class AdminOperations:
    """Performs membership changes, leadership transfers and backups on one node for the admin API."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        runtime: NodeRuntime,
        members: ClusterStore,
        cluster_frontend: Callable[[], ClusterFrontend | None],
        admission: PeerAdmission,
        handshake: Handshake,
        peer_status: PeerTracker,
        leader_transfer: LeaderTransfer,
        group_manager: GroupManager,
        routers: Mapping[int, HostedRouter],
        local_logs: Mapping[int, HostedLocalLog],
        snapshotter: Snapshotter,
        backup_coordinator: BackupCoordinator,
        shard_operations: ShardOperations,
        service_operations: ServiceOperations,
        loop_lag: LoopLagMonitor,
    ) -> None:
        self._config = config
        self._runtime = runtime
        self._members = members
        self._cluster_frontend = cluster_frontend
        self._admission = admission
        self._handshake = handshake
        self._peer_status = peer_status
        self._leader_transfer = leader_transfer
        self._group_manager = group_manager
        self._routers = routers
        self._local_logs = local_logs
        self._snapshotter = snapshotter
        self._backup_coordinator = backup_coordinator
        self._shard_operations = shard_operations
        self._service_operations = service_operations
        self._loop_lag = loop_lag
        self._write_loss = WriteLossCheck(
            members=members, peer_status=peer_status, routers=routers, service_operations=service_operations
        )

    def routes(self) -> dict[Route, Handler]:
        return {
            ("POST", "/members"): self._handle_members,
            ("POST", "/transfer"): self._handle_transfer,
            ("GET", "/backup"): self.backup,
            ("POST", "/snapshot"): self._handle_snapshot,
            ("POST", "/outbound/enable"): self._handle_enable_outbound,
            ("POST", "/reset-max-stall"): self._handle_reset_max_stall,
        }

    def _handle_snapshot(self, body: Body) -> Response:
        parse_body(body, NoFields)
        return json_response({"started": self._snapshotter.request_all()})

    def _handle_reset_max_stall(self, body: Body) -> Response:
        parse_body(body, NoFields)
        previous_ms = self._loop_lag.max_stall_ms
        self._loop_lag.reset()
        return json_response({"event_loop_max_stall_ms": previous_ms})

    # --- membership --------------------------------------------------------------------------

    async def _handle_members(self, body: Body) -> Response:
        request = parse_body(body, _MembershipChangeRequest)
        try:
            result = await self.change_membership(_to_command(request), dry_run=request.dry_run, force=request.force)
        except MembershipUnavailableError as error:
            return _rejection_response(str(error), error.status)
        status = HTTPStatus.SERVICE_UNAVAILABLE if result.is_outcome_unknown else HTTPStatus.OK
        done = result.rejection is None and not request.dry_run
        return _change_response(
            result.verdict,
            done,
            result.version,
            result.lines,
            result.rejection,
            status,
            result.replicas_to_drain,
            result.attempts_to_drain,
        )

    async def change_membership(
        self,
        change: Add | Promote | Remove,
        *,
        dry_run: bool = False,
        force: bool = False,
        wait_timeout_s: float = CHANGE_WAIT_TIMEOUT_S,
    ) -> MembershipChangeResult:
        """Check the safety of a membership change and, unless it is rejected, submit it to the cluster group.

        Args:
            change: The membership command.
            dry_run: Only report what would happen.
            force: Make the change even if it endangers the quorum or may discard writes.
            wait_timeout_s: Seconds to wait for a temporary obstacle to clear. Ignored with `dry_run` or `force`.

        Raises:
            MembershipUnavailableError: This node is not a member, or the membership is fixed.
        """
        frontend = self._cluster_frontend()
        if frontend is None:
            raise MembershipUnavailableError(
                "this node is not a member of a cluster yet", HTTPStatus.SERVICE_UNAVAILABLE
            )
        if (fixed_reason := fixed_membership_reason(self._admission.local_identity().protocol)) is not None:
            raise MembershipUnavailableError(fixed_reason)
        await self.wait_for_bootstrap()
        if not self._members.version:
            # After a restart, the store stays empty until a leader has confirmed the log.
            raise MembershipUnavailableError(
                "the cluster group has no leader with a quorum that this node reaches: see `quorate status`"
            )
        risk = WriteLossRisk()
        if isinstance(change, Remove):
            risk = await self._write_loss.assess(change.node, is_replaced=False, dry_run=dry_run)
        elif isinstance(change, Add) and change.replaces != NO_NODE:
            risk = await self._write_loss.assess(change.replaces, is_replaced=True, dry_run=dry_run)
        verdict = await self._check_safety(change, 0.0 if dry_run or force else wait_timeout_s)
        if risk.is_deferred and not self._members.shards_to_drain(change.node):
            return await self.change_membership(change, force=force, wait_timeout_s=wait_timeout_s)  # The drain ended.
        verdict = _with_risk(verdict, risk)
        rejection = verdict.rejection_reason(force)
        # Pin the membership version that was checked, because a concurrent change could invalidate the check.
        change = msgspec.structs.replace(change, expected_version=change.expected_version or self._members.version)
        lines = list(verdict.lines)
        if rejection is None and isinstance(change, Add):
            rejection, notes = await self.probe_new_node(change)
            lines += notes
        if rejection is None and isinstance(change, Remove) and self._members.shards_to_drain(change.node):
            return await self._drain_before_removal(change.node, verdict, dry_run)
        version, is_outcome_unknown = self._members.version, False
        is_removal = rejection is None and isinstance(change, Remove) and not dry_run
        if is_removal and (count := await self._service_operations.drain_attempts(change.node)):
            rejection = f"node {change.node} is still running {count} activities: repeat the request to remove it"
            return MembershipChangeResult(verdict, version, lines, rejection, False, attempts_to_drain=count)
        if rejection is None and not dry_run:
            try:
                outcome = await frontend.submit(change)
                rejection, version = outcome.problem, outcome.version
            except (ChangeRejectedError, OutcomeUnknownError) as error:
                rejection, is_outcome_unknown = str(error), True
        return MembershipChangeResult(verdict, version, lines, rejection, is_outcome_unknown, 0, bool(risk.danger))

    async def _drain_before_removal(
        self, node: int, verdict: ChangeAssessment, dry_run: bool
    ) -> MembershipChangeResult:
        members = self._members
        count = len(members.shards_to_drain(node))
        try:
            if node not in members.sharding.draining:
                await self._shard_operations.drain(node, dry_run=dry_run)
        except ClusterChangeError as error:
            return MembershipChangeResult(verdict, members.version, [], str(error), False)
        if dry_run:
            return MembershipChangeResult(verdict, members.version, verdict.lines, None, False)
        rejection = f"node {node} is being drained and still holds {count} replicas: repeat the request to remove it"
        return MembershipChangeResult(verdict, members.version, verdict.lines, rejection, False, count)

    async def wait_for_bootstrap(self) -> None:
        """Wait, up to a timeout, until a newly bootstrapped cluster has committed its initial membership."""
        deadline_s = asyncio.get_running_loop().time() + CHANGE_WAIT_TIMEOUT_S
        while not self._members.version and asyncio.get_running_loop().time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def _check_safety(self, change: Add | Promote | Remove, wait_timeout_s: float) -> ChangeAssessment:
        """Run the safety check, and retry while an earlier change is in progress or the learner may still catch up."""
        deadline_s = asyncio.get_running_loop().time() + wait_timeout_s
        missing, peers = await self._service_operations.find_missing_replicas(), self._peer_status
        while True:
            verdict = assess_change(self._members, change, peers.working_nodes(), peers.lags(), missing)
            if verdict.rejection_reason(forced=False) is None or asyncio.get_running_loop().time() >= deadline_s:
                return verdict
            member = self._members.member(change.node)
            is_catching_up = isinstance(change, Promote) and member is not None and not member.voter
            if missing or not (is_catching_up or self._members.pending_groups()):
                return verdict
            await asyncio.sleep(0.1)

    async def probe_new_node(self, change: Add) -> tuple[str | None, list[str]]:
        """Probe the address of the node to be added.

        Return the reason to reject it, if any, and notes for the operator. There is a note only if the node is not
        reachable.
        """
        local = self._admission.local_identity()
        try:
            node_info = await probe(_parse_endpoint(change.address), self._handshake, PROBE_TIMEOUT_S)
        except HandshakeError as error:
            return f"the server at {change.address} cannot be added: {error}", []
        except (OSError, TimeoutError) as error:
            reason = str(error) or "no response"
            return None, [f"note: {change.address} is not reachable yet ({reason}): start node {change.node} there"]
        return _check_new_node(node_info, change, local), []

    # --- leadership --------------------------------------------------------------------------

    async def _handle_transfer(self, body: Body) -> Response:
        request = parse_body(body, _TransferRequest)
        groups = [
            group
            for group in self._group_manager.sorted_groups()
            if request.service in (None, group.service_name, group.name)
        ]
        if not groups and request.forward and request.node is not None:
            for hosted in self._routers.values():
                for shard, group_id in hosted.shard_map().groups.items():
                    if request.service == f"{hosted.service_name}/{shard}":
                        return await self._transfer_remote_shard(request, request.node, group_id, hosted.voters(shard))
        if not groups:
            available = ", ".join(group.name for group in self._group_manager.sorted_groups()) or "none yet"
            return _rejection_response(f"this node has no service {request.service!r}; available services: {available}")
        if request.leader is not None and any(group.leadership.leader != request.leader for group in groups):
            return _rejection_response(f"node {request.leader} is no longer the leader of {request.service}")
        if request.node is not None:
            groups = [group for group in groups if group.has_replica_on(request.node)]
            if request.node in self._members.data_nodes:
                groups = [group for group in groups if group.replica_set is not None]
                if not groups:
                    return _rejection_response(f"node {request.node} is a data node: it can lead only its own shards")
            if not groups:
                return _rejection_response(f"node {request.node} holds no replica of {request.service}")
            if request.forward and not all(group.is_ready_leader() for group in groups):
                return await self._forward_transfer(groups, request.node, request.dry_run)
        led_groups = [group for group in groups if group.is_ready_leader()]
        if not led_groups:
            leader = groups[0].leadership.leader
            admin = self._admission.admin_address(leader) if leader is not None else ""
            return json_response(
                ChangeResponse(problem="this node is not the leader", leader=leader, leader_admin=admin),
                HTTPStatus.CONFLICT,
            )
        target = request.node if request.node is not None else self._choose_successor(led_groups[0])
        if target is None:
            return _rejection_response("there is no other voter that could become leader")
        if target == self._config.node:
            return _rejection_response(f"node {target} is already the leader")
        verdict = assess_change(
            self._members, Transfer(target), self._peer_status.connected_nodes(), self._peer_status.lags()
        )
        problem: str | None = verdict.problem
        lines = list(verdict.lines)
        if problem is None and not request.dry_run:
            for group in led_groups:
                can_lead = group.has_replica_on(target) and (
                    group.replica_set or target not in self._members.data_nodes
                )
                successor = target if can_lead else self._choose_successor(group)
                problem = problem or await self._leader_transfer.transfer(
                    group, "request", "a transfer was requested", successor
                )
                if problem is None:
                    lines.append(f"{group.name}: node {successor} is now the leader")
        done = problem is None and not request.dry_run
        return _change_response(verdict, done, self._members.version, lines, problem, HTTPStatus.OK)

    def _choose_successor(self, group: ReplicatedGroup) -> int | None:
        lags = self._peer_status.lags()
        return min(lags.keys() & self._leader_transfer.successors(group), key=lags.__getitem__, default=None)

    async def _forward_transfer(self, groups: list[ReplicatedGroup], target: int, is_dry_run: bool) -> Response:
        """Ask each group's leader to hand over to `target`, and wait until it leads all of them."""
        loop = asyncio.get_running_loop()
        verdict = assess_change(
            self._members, Transfer(target), self._peer_status.connected_nodes(), self._peer_status.lags()
        )
        problem, deadline_s = verdict.problem, loop.time() + CHANGE_WAIT_TIMEOUT_S
        asked_terms: dict[int, int] = {}
        while problem is None and not is_dry_run:
            waiting = [group for group in groups if group.leadership.leader != target]
            if not waiting:
                break
            if loop.time() >= deadline_s:
                names = ", ".join(group.name for group in waiting)
                problem = f"node {target} has not become the leader of {names}; see the log of the current leader"
                break
            for group in waiting:
                leader, term = group.leadership.leader, group.leadership.term
                if leader is None or asked_terms.get(group.group_id) == term:
                    continue
                asked_terms[group.group_id] = term
                if leader == self._config.node:
                    reason = "a transfer was requested"
                    problem = problem or await self._leader_transfer.transfer(group, "request", reason, target)
                elif not self._leader_transfer.request(group.group_id, leader, TransferRequest(target)):
                    problem = f"node {leader} is not connected"
            await asyncio.sleep(0.02)
        done = problem is None and not is_dry_run
        return _change_response(verdict, done, self._members.version, [*verdict.lines], problem, HTTPStatus.OK)

    async def _transfer_remote_shard(
        self, request: _TransferRequest, target: int, group_id: int, voters: Collection[int]
    ) -> Response:
        """Forward the transfer of a shard that has no replica here. Only the members' reports tell its leader."""

        async def find_leader() -> int | None:
            reports = await self._service_operations.collect_reports()
            claims = [
                (led.term, node)
                for node, report in reports.items()
                if report is not None
                for led in report.led_shards
                if led.group == group_id
            ]
            return max(claims)[1] if claims else None

        if self._config.is_data_node:
            return _rejection_response(f"this data node holds no replica of {request.service}: use a core node")
        if target not in voters:
            return _rejection_response(f"node {target} holds no replica of {request.service}")
        if (leader := await find_leader()) is None:
            return _rejection_response(f"{request.service} has no leader")
        if request.leader not in (None, leader):
            return _rejection_response(f"node {request.leader} is no longer the leader of {request.service}")
        if request.dry_run:
            return json_response(ChangeResponse())
        if leader != target and not self._leader_transfer.request(group_id, leader, TransferRequest(target)):
            return _rejection_response(f"node {leader} is not connected")
        deadline_s = asyncio.get_running_loop().time() + CHANGE_WAIT_TIMEOUT_S
        while await find_leader() != target:
            if asyncio.get_running_loop().time() >= deadline_s:
                problem = f"node {target} has not become the leader of {request.service}; see the log of node {leader}"
                return _rejection_response(problem, HTTPStatus.SERVICE_UNAVAILABLE)
            await asyncio.sleep(0.1)
        return json_response(ChangeResponse(done=True, changed=True, version=self._members.version))

    # --- outbound requests -------------------------------------------------------------------

    async def _handle_enable_outbound(self, body: Body) -> Response:
        parse_body(body, NoFields)
        if self._config.is_data_node:
            return _rejection_response("a data node does not host all services: send this request to a core node")
        servers: list[object] = [group.frontend for group in self._group_manager.sorted_groups() if group.shard is None]
        servers += [hosted.router for hosted in self._routers.values()]
        senders = [server for server in servers if isinstance(server, OutboundResumer)]
        if not senders:
            return _rejection_response("this node serves neither objects nor Consul, so it has no outbound requests")
        for sender in senders:
            if not await sender.enable_outbound():
                return _rejection_response("no leader confirmed the change", HTTPStatus.SERVICE_UNAVAILABLE)
        return json_response(ChangeResponse(done=True, changed=True, lines=("outbound requests are enabled",)))

    # --- backup ------------------------------------------------------------------------------

    async def backup(self, body: Body) -> Response | StreamingResponse:
        """Handle `GET /backup`: stream a backup that contains every write acknowledged before the request."""
        partial_text = (body or {}).get("partial", "false")
        if partial_text not in ("true", "false"):
            raise BadRequestError("the parameter partial must be true or false")
        is_partial = partial_text == "true"
        if not self._group_manager.sorted_groups():
            return _rejection_response("this node is not a member of a cluster yet", HTTPStatus.SERVICE_UNAVAILABLE)
        try:
            # A data node has no replicas of the unsharded services, so their leaders take the snapshots.
            if not self._lacks_space() and not self._config.is_data_node:
                try:
                    return await self._prepare_backup(uses_local_disk=True, is_partial=is_partial)
                except SnapshotError:
                    if not self._lacks_space():
                        raise
            return await self._prepare_backup(uses_local_disk=False, is_partial=is_partial)
        except SnapshotError as error:
            return _rejection_response(str(error), HTTPStatus.SERVICE_UNAVAILABLE)

    def _unsharded_groups(self) -> list[ReplicatedGroup]:
        return [group for group in self._group_manager.sorted_groups() if group.replica_set is None]

    async def _unsharded_group_ids(self) -> list[int]:
        if not self._config.is_data_node:
            return [group.group_id for group in self._unsharded_groups()]
        await _catch_up(self._group_manager.sorted_groups()[-1])
        return [group for group in self._members.groups if self._members.replica_set(group) is None]

    def _lacks_space(self) -> bool:
        return self._snapshotter.lacks_space(self._unsharded_groups())

    async def _prepare_backup(self, *, uses_local_disk: bool, is_partial: bool) -> StreamingResponse:
        """Take the snapshots, and return a response that streams them. Raises `SnapshotError`."""
        with ExitStack() as resources:
            cut, snapshots = None, []
            if uses_local_disk and not self._needs_cut():
                snapshots = await self._snapshot_local_groups(None, resources)
                # If the first reshard has begun meanwhile, slots may have left before their snapshot was taken.
                await _catch_up(self._group_manager.sorted_groups()[-1])
            if not uses_local_disk or self._needs_cut():
                from_leaders = [] if uses_local_disk else await self._unsharded_group_ids()
                cut = await self._backup_coordinator.take_cut(from_leaders, is_partial=is_partial)
                resources.callback(cut.close)
                snapshots = await self._snapshot_local_groups(cut, resources)
            omitted = [] if cut is None else [shards_of(cut.members)[group] for group in cut.omitted_groups]
            frames = self._stream_backup(snapshots, cut, await self._prepare_export(omitted))
            return StreamingResponse("application/octet-stream", frames, on_close=resources.pop_all().close)

    async def _prepare_export(self, omitted_shards: Sequence[int] = ()) -> LocalStateExport | None:
        """Return None if the cluster has no eventually consistent objects. Raises `SnapshotError`.

        The cluster group must have caught up, because a stale membership could hide the members that have such objects.
        """
        connected = self._peer_status.connected_nodes()
        reports = await collect_eventual_reports(self._members, self._service_operations)
        is_loaded = all(log.is_loaded or log.is_empty() for log in self._local_logs.values())
        if not is_loaded or (reports and not self._routers):
            raise SnapshotError(
                "this node is still starting or cannot serve objects, so the backup would lack the eventually "
                "consistent objects; check `quorate status`"
            )
        if not reports:
            return None
        joined = [member.node for member in self._members.members.values() if member.incarnation]
        # A member that connects later may have no router either. One that is only slow to report is still asked.
        excluded = [
            member
            for member, report in reports.items()
            if member not in connected or (report is not None and not report.has_router)
        ]
        return LocalStateExport(next(iter(self._routers.values())), joined, excluded, omitted_shards)

    def _needs_cut(self) -> bool:
        """Return whether the cluster has shards, or other groups that do not run on all members."""
        return bool(self._members.directory.replica_sets())

    async def _snapshot_local_groups(self, cut: Cut | None, resources: ExitStack) -> list[tuple[SnapshotInfo, File]]:
        """Return current snapshots of the groups that are not part of `cut`. Raises `SnapshotError`.

        Each file is opened at once and closed with `resources`, because a later snapshot or the removal of its group
        may delete it before it has been sent.
        """
        groups = self._group_manager.sorted_groups()
        if cut is not None:
            wanted = cut.members.directory.groups.keys() - {*cut.leaders, *cut.omitted_groups}
            groups = [group for group in groups if group.group_id in wanted]
        for group in groups:
            await _catch_up(group)
        if cut is None:
            wanted = {*self._members.directory.groups}  # The directory is current now.
        # A group that is missing here would be restored as empty.
        if missing := wanted - {group.group_id for group in groups}:
            raise SnapshotError(f"this node does not run group {min(missing)} yet; try again")
        try:
            async with asyncio.timeout(SNAPSHOT_TIMEOUT_S):
                snapshots = []
                for group in groups:
                    info = await self._fresh_snapshot(group)
                    snapshots.append((info, resources.enter_context(closing(self._snapshotter.open(info)))))
                return snapshots
        except TimeoutError:
            raise SnapshotError(
                f"the snapshots were not complete after {SNAPSHOT_TIMEOUT_S:g} s; check this node's disk with "
                "`quorate doctor`, or back up through another node"
            ) from None

    async def _fresh_snapshot(self, group: ReplicatedGroup) -> SnapshotInfo:
        """Return a snapshot that includes everything the group has applied so far. Raises `SnapshotError`."""
        index, snapshotter = group.applied_index, self._snapshotter
        has_started = False
        while True:
            if group not in self._group_manager.sorted_groups():
                raise SnapshotError(f"{group.service_name} was disabled during the backup; try again")
            info = snapshotter.newest(group.group_id)
            if info is not None and info.index >= index:
                return info
            if has_started and snapshotter.last_error is not None:
                raise snapshotter.last_error
            snapshotter.request(group, index)
            has_started |= snapshotter.start(group)
            await asyncio.sleep(0.02)

    async def _stream_backup(
        self, snapshots: list[tuple[SnapshotInfo, File]], cut: Cut | None, export: LocalStateExport | None
    ) -> AsyncIterator[bytes]:
        local = self._admission.local_identity()
        encoder = BackupEncoder(local.format)
        members = (self._members if cut is None else cut.members).serialize()
        omitted = () if cut is None else tuple(sorted(cut.omitted_groups))
        header = BackupHeader(
            self._runtime.wall_ms(), __version__, local.cluster, local.cluster_id, local.protocol, members, omitted
        )
        yield encoder.begin(header)
        try:
            for info, file in snapshots:
                with closing(file):
                    for frame in encoder.snapshot(info, file):
                        yield frame
            if cut is not None:
                async for frame in cut.stream(encoder):
                    yield frame
                cut.close()
            if export is not None:
                async with aclosing(export.stream(encoder)) as frames:
                    async for frame in frames:
                        yield frame
        except SnapshotError as error:
            yield encoder.failure(str(error))
            raise  # Abort the response, so that a client that does not read the frames notices the failure too.
        yield encoder.finish()


def _with_risk(verdict: ChangeAssessment, risk: WriteLossRisk) -> ChangeAssessment:
    """Add the risk of losing writes to the assessment of a possible change."""
    if verdict.problem is not None:
        return verdict
    danger = ". Also, ".join(filter(None, (verdict.danger, risk.danger))) or None
    lines = verdict.lines if verdict.danger is None else verdict.lines[:-1]
    lines = [*lines, *filter(None, (risk.warning, danger and f"DANGER: {danger}"))]
    return msgspec.structs.replace(verdict, danger=danger, lines=lines)


async def _catch_up(group: ReplicatedGroup) -> None:
    try:
        async with asyncio.timeout(READ_INDEX_TIMEOUT_S):
            # Every election fails the pending read index requests, although the quorum is intact.
            while not await wait_until_caught_up(group):  # noqa: ASYNC110
                await asyncio.sleep(READ_INDEX_RETRY_S)
    except TimeoutError:
        raise SnapshotError(
            f"this node cannot confirm that it is up to date: no leader of {group.service_name} responded (if the "
            "quorum is permanently lost, use `quorate recover`)"
        ) from None


def _to_command(request: _MembershipChangeRequest) -> Add | Promote | Remove:
    if request.change in ("promote", "remove") and request.address:
        raise BadRequestError(f'{request.change} takes no "address"; only add and replace do')
    if request.change in ("add", "promote", "remove") and request.new_node != NO_NODE:
        raise BadRequestError(f'{request.change} takes no "new_node"; only replace does')
    if request.change in ("add", "replace") and not request.address:
        raise BadRequestError(f'{request.change} requires "address": "host:port", the peer address of the new node')
    match request.change:
        case "add":
            return Add(request.expected, request.node, request.address)
        case "replace" if request.new_node == NO_NODE:
            raise BadRequestError('replace requires "new_node"')
        case "replace":
            return Add(request.expected, request.new_node, request.address, replaces=request.node)
        case "promote":
            return Promote(request.expected, request.node)
        case "remove":
            return Remove(request.expected, request.node)
    raise BadRequestError(f'"change" is {request.change!r}; it must be add, promote, remove or replace')


def _parse_endpoint(address: str) -> tuple[str, int]:
    parsed = parse_address(address)
    if problem := unreachable_reason(parsed):
        raise BadRequestError(f"{address}: {problem}")
    return parsed.host, parsed.port


def _check_new_node(node_info: NodeInfo, change: Add, local: LocalIdentity) -> str | None:
    """Return why the probed node cannot join this cluster, or None if it can."""
    subject = f"the node at {change.address}"
    if node_info.cluster != local.cluster:
        return f"{subject} belongs to cluster {node_info.cluster!r}, not to {local.cluster!r}"
    if node_info.cluster_id and node_info.cluster_id != local.cluster_id:
        return (
            f"{subject} belongs to another cluster, with id {node_info.cluster_id[:8]} instead of "
            f"{local.cluster_id[:8]}"
        )
    if node_info.node != change.node:
        return f"{subject} is node {node_info.node}, not node {change.node}"
    if node_info.services != local.services and local.has_fixed_services:
        services = json.dumps(local.services)
        return f"{subject} serves {' and '.join(node_info.services)}: set services = {services} in its configuration"
    needed = cluster_protocol(local.protocol)
    if cluster_protocol(node_info.protocol) != needed and not local.has_fixed_services:
        return f'{subject} runs the protocol {node_info.protocol}: set protocol = "{needed}" in its configuration'
    if node_info.protocol != local.protocol and local.has_fixed_services:
        return (
            f'{subject} runs the protocol {node_info.protocol}: set protocol = "{local.protocol}" in its configuration'
        )
    if node_info.cluster_id:
        return f"{subject} has data from an earlier membership in this cluster: start it with an empty data directory"
    return None


def _change_response(
    verdict: ChangeAssessment,
    done: bool,
    version: int,
    lines: list[str],
    problem: str | None,
    status: HTTPStatus,
    replicas_to_drain: int = 0,
    attempts_to_drain: int = 0,
) -> Response:
    response = ChangeResponse(
        done=done,
        changed=done,
        version=version,
        lines=tuple(lines),
        problem=problem if problem != verdict.danger else None,
        danger=verdict.danger,
        before=verdict.before,
        after=verdict.after,
        replicas_to_drain=replicas_to_drain,
        attempts_to_drain=attempts_to_drain,
    )
    return json_response(response, status)


def _rejection_response(problem: str, status: HTTPStatus = HTTPStatus.OK) -> Response:
    return json_response(ChangeResponse(problem=problem), status)
