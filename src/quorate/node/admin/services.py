"""Handlers for the admin API's routes that list, enable and disable services.

    GET  /services
    POST /services/enable    {"service": "zookeeper", "protocol": "zab" | null}
    POST /services/disable   {"service": "zookeeper", "group": 100 | null}

Enabling a service creates a group in the group directory, and disabling it drops the group. The node that receives the
request asks the other members over the peer links, because their admin listeners may be open only to their own
machines. A leader that cannot serve its service uses the same queries to find a successor that can.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import Any, Final

import msgspec

from quorate.common.runtime.random_source import RandomSource
from quorate.common.security.ip_addresses import is_loopback
from quorate.consensus.api.replica import NodeId
from quorate.net.http1.messages import Response, json_response
from quorate.net.http1.strict_input import parse_body
from quorate.net.peer.requests import AwaitedRequests
from quorate.net.peer.transport import PeerTransport
from quorate.net.wire.admin import ChangeResponse, ServiceList, ServiceMemberStatus, ServiceStatus
from quorate.node.admin.server import Body, Handler, Route
from quorate.node.admin.waits import CHANGE_WAIT_TIMEOUT_S, wait_until_caught_up
from quorate.node.config.address import parse_address
from quorate.node.config.config import NodeConfig
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.node.groups.catalog import ServiceCatalog
from quorate.node.groups.manager import GroupManager
from quorate.node.membership.peer_admission import PeerAdmission
from quorate.node.replication.driver import Driver
from quorate.node.replication.group import ReplicatedGroup
from quorate.node.replication.messages import LedShard, ServiceQuery, ServiceReport
from quorate.node.runtime import NodeRuntime
from quorate.node.security.cluster_listeners import ClusterListeners
from quorate.node.sharding.hosted_router import HostedRouter
from quorate.services.common.shard_map import ShardId
from quorate.services.membership.commands import CreateGroup, DropGroup
from quorate.services.membership.directory import GroupRecord
from quorate.services.membership.frontend import ChangeRejectedError, ClusterFrontend, OutcomeUnknownError
from quorate.services.membership.store import ClusterStore
from quorate.services.registry import CLIENT_LISTENERS, SERVICES, listeners_of
from quorate.services.sharded import SHARDED_SERVICE

DRAIN_POLL_INTERVAL_S: Final = 0.5
DRAIN_REPORT_TIMEOUT_S: Final = 3.0
REPORT_TIMEOUT_S: Final = 1.0
"""How long a listing waits for the members. A check before enabling waits longer, because it imports the service."""
SETTLE_TIMEOUT_S: Final = 3.0
"""How long a change waits for a leader and for connections to all members."""


class _EnableRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /services/enable`."""

    service: str
    protocol: str | None = None


class _DisableRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of `POST /services/disable`."""

    service: str
    group: int | None = None
    """The group whose deletion the operator confirmed. The request is rejected if the service has another one."""


class _RejectedError(Exception):
    """The request is rejected, and nothing was changed."""


class ServiceOperations:
    """Lists, enables and disables services for the admin API, and answers the same queries from other members."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        runtime: NodeRuntime,
        members: ClusterStore,
        cluster_frontend: Callable[[], ClusterFrontend | None],
        admission: PeerAdmission,
        links: PeerTransport,
        driver: Driver,
        group_manager: GroupManager,
        routers: Mapping[int, HostedRouter],
        catalog: ServiceCatalog,
        credential_problem: Callable[[str], str | None],
        cluster_listeners: ClusterListeners,
        random: RandomSource,
    ) -> None:
        self._config = config
        self._runtime = runtime
        self._members = members
        self._cluster_frontend = cluster_frontend
        self._admission = admission
        self._links = links
        self._driver = driver
        self._group_manager = group_manager
        self._routers = routers
        self._catalog = catalog
        self._credential_problem = credential_problem
        self._is_drained: dict[NodeId, bool] = {}
        self._cluster_listeners = cluster_listeners
        self.queries: Final = AwaitedRequests[ServiceReport](random, self._is_connected)

    def routes(self) -> dict[Route, Handler]:
        return {
            ("GET", "/services"): self._list,
            ("POST", "/services/enable"): lambda body: _respond(self._enable, parse_body(body, _EnableRequest)),
            ("POST", "/services/disable"): lambda body: _respond(self._disable, parse_body(body, _DisableRequest)),
        }

    # --- requests ----------------------------------------------------------------------------

    async def _list(self, body: Body) -> Response:
        reports = await self.collect_reports()
        directory = self._members.directory
        if self._config.is_data_node and not self._members.version:
            problem = "this data node has just started, and the cluster group has not confirmed the services yet"
            return json_response({"problem": problem}, HTTPStatus.SERVICE_UNAVAILABLE)
        # Until this node has applied `FormCluster`, as after a restart without a quorum, it lists its own replicas.
        records: dict[str, GroupRecord] = {}
        for record in directory.groups.values() or self._group_manager.saved_records():
            records.setdefault(record.service, record)  # A sharded service is identified by its first group.
        names = dict.fromkeys([*SERVICES, *(name for name in records if records[name].group != CLUSTER_GROUP)])
        sharded = {directory.groups[group].service for group in directory.replica_sets()}
        data_nodes = self._members.data_nodes
        core_reports = {node: report for node, report in reports.items() if node not in data_nodes}
        services = (_describe(name, records.get(name), reports if name in sharded else core_reports) for name in names)
        return json_response(ServiceList(tuple(services)))

    async def _enable(self, request: _EnableRequest) -> str | None:
        name = request.service
        _check_name(name)
        await self._prepare_change()
        if not self._members.directory.groups_of(name):
            await self._wait_for_format(name)
            version = self._members.version
            problems = self._enable_problems(name, await self._query_members(name, CHANGE_WAIT_TIMEOUT_S))
            if self._members.version != version:
                problems = ["the membership changed while the members were checked; try again"]
            problem = "; ".join(problems) or await self._submit(
                CreateGroup(name, request.protocol or SERVICES[name].protocol)
            )
            if problem is None:
                return None
            # A concurrent request may have enabled the service, which also occupies its ports.
            if not self._members.directory.groups_of(name):
                raise _RejectedError(f"{name} cannot be enabled: {problem}")
        protocol = self._members.directory.groups_of(name)[0].protocol
        if request.protocol not in (None, protocol):
            raise _RejectedError(f"{name} is already enabled with the protocol {protocol}, which cannot be changed")
        return f"{name} is already enabled"

    async def _disable(self, request: _DisableRequest) -> str | None:
        name = request.service
        await self._prepare_change()
        directory = self._members.directory
        # The directory may list a service that this node does not know.
        records = [record for record in directory.groups_of(name) if record.group != CLUSTER_GROUP]
        if not records:
            _check_name(name)
            return f"{name} is already disabled"
        if request.group not in (None, records[0].group):
            raise _RejectedError(f"{name} was enabled again and is now group {records[0].group}, not {request.group}")
        # The store refuses only the last group, so a service with several groups would be partly deleted by then.
        if len(directory.groups) == len(records) + 1:
            raise _RejectedError(f"{name} is the cluster's last service: enable another one first")
        for record in records:
            if self._members.directory.is_dropped(record.group):
                continue  # Dropping the first shard drops all of them.
            problem = await self._submit(DropGroup(record.group))
            if problem is not None and not self._members.directory.is_dropped(record.group):
                raise _RejectedError(f"{name} cannot be disabled: {problem}")
        return None

    async def _prepare_change(self) -> None:
        """Wait until this node has the current directory. Raises `_RejectedError`."""
        loop = asyncio.get_running_loop()
        cluster_group = next(
            (group for group in self._group_manager.sorted_groups() if group.group_id == CLUSTER_GROUP), None
        )
        if cluster_group is None:
            raise _RejectedError("this node is not a member of a cluster yet")
        # Just after a start, the election may be unfinished, and some members may not have connected yet.
        deadline_s = loop.time() + SETTLE_TIMEOUT_S
        while not await wait_until_caught_up(cluster_group):
            if loop.time() >= deadline_s:
                raise _RejectedError("the cluster group has no leader with a quorum that this node reaches")
            await asyncio.sleep(0.05)
        while not all(map(self._is_connected, self._members.core_members)) and loop.time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        # A new cluster is formed shortly after its first election.
        deadline_s = loop.time() + CHANGE_WAIT_TIMEOUT_S
        while not self._members.version:
            if loop.time() >= deadline_s:
                raise _RejectedError("the cluster is still starting: try again in a moment")
            await asyncio.sleep(0.05)

    async def _wait_for_format(self, name: str) -> None:
        """Wait until the cluster has adopted the first format that includes a service. Raises `_RejectedError`."""
        loop, needed = asyncio.get_running_loop(), SERVICES[name].first_format
        deadline_s = loop.time() + CHANGE_WAIT_TIMEOUT_S
        while self._admission.local_identity().format < needed:
            obstacles = [text for member in self._members.members if (text := self._format_obstacle(member, needed))]
            if obstacles or loop.time() >= deadline_s:
                raise _RejectedError(
                    f"{name} cannot be enabled until the cluster has adopted format {needed}: "
                    + ("; ".join(obstacles) or "try again in a moment")
                )
            await asyncio.sleep(0.05)

    def _is_connected(self, member: NodeId) -> bool:
        link = self._links.links.get(member)
        return member == self._config.node or (link is not None and link.is_connected)

    def _format_obstacle(self, member: NodeId, needed: int) -> str | None:
        if not self._is_connected(member):
            return f"node {member} is not connected"
        if member != self._config.node and self._links.links[member].peer_formats[1] < needed:
            return f"node {member} runs a release that is too old, so upgrade it first"
        return None

    def _enable_problems(self, name: str, reports: dict[NodeId, ServiceReport | None]) -> list[str]:
        problems = []
        owners: dict[tuple[str, str], NodeId] = {}
        for node, report in reports.items():
            member = self._members.member(node)
            if report is None or member is None:
                problems.append(f"node {node} {'did not respond' if self._is_connected(node) else 'is not connected'}")
            elif name in report.problems:
                problems.append(f"node {node}: {report.problems[name]}")
            else:
                # Each node finds the port free, even if several nodes on one machine are about to use it.
                host = parse_address(member.address).host
                for listener in listeners_of([name]):
                    for address in self._cluster_listeners.addresses_of(node, listener):
                        owner = owners.setdefault(("" if is_loopback(host) else host, address), node)
                        if owner != node:
                            problems.append(
                                f"node {node}: listen.{listener} = {address} is also the address of node {owner}"
                            )
        return problems

    async def _submit(self, command: CreateGroup | DropGroup) -> str | None:
        """Replicate a command, and return the reason if it was rejected. Raises `OutcomeUnknownError`."""
        frontend = self._cluster_frontend()
        assert frontend is not None
        try:
            return (await frontend.submit(command)).problem
        except ChangeRejectedError as error:
            return str(error)

    async def find_missing_replicas(self) -> dict[str, list[NodeId]]:
        """Ask the members, and return those that hold no replica because they do not know a service, by service."""
        missing: dict[str, list[NodeId]] = {}
        for node, report in (await self.collect_reports()).items():
            if report is not None:
                for name in sorted(report.problems.keys() - report.groups.keys()):
                    if self._members.directory.groups_of(name):  # Otherwise the node is deleting its replica.
                        missing.setdefault(name, []).append(node)
        return missing

    # --- queries between members -------------------------------------------------------------

    async def collect_reports(self) -> dict[NodeId, ServiceReport | None]:
        """Ask all members what they run. A member that does not respond soon has the report None."""
        return await self._query_members("", REPORT_TIMEOUT_S)

    async def collect_replica_reports(self, directory_version: int) -> dict[NodeId, ServiceReport | None]:
        """Like `collect_reports`, but with `ServiceReport.replicas`, and including the members that are leaving."""
        return await self._query_members("", REPORT_TIMEOUT_S, directory_version)

    async def _query_members(
        self, check: str, timeout_s: float, directory_version: int = 0
    ) -> dict[NodeId, ServiceReport | None]:
        """Return the report of each member, or None for a member that cannot be asked or does not respond in time."""
        query = ServiceQuery(self.queries.next_id(), check, directory_version)
        store = self._members
        # A service that is being enabled starts on the core nodes.
        members = sorted(
            store.core_members if check else {*store.members, *(store.leaving if directory_version else ())}
        )
        return dict(
            zip(
                members, await asyncio.gather(*[self._ask(member, query, timeout_s) for member in members]), strict=True
            )
        )

    async def _ask(self, member: NodeId, query: ServiceQuery, timeout_s: float) -> ServiceReport | None:
        if member == self._config.node:
            return await self._build_report(query)
        return await self.queries.exchange(member, query.query_id, partial(self._send, member, query), timeout_s)

    async def drain_attempts(self, member: NodeId) -> int:
        """Pause the activities of a member that is about to leave, and return the number that are still running.

        Repeat the call until it returns 0, which it also does if the member does not respond.
        """
        if not self._members.directory.groups_of(SHARDED_SERVICE):
            return 0
        query = ServiceQuery(self.queries.next_id(), "", pause_side_effects=True)
        report = await self._ask(member, query, DRAIN_REPORT_TIMEOUT_S)
        return 0 if report is None else report.running_attempts

    def poll_drain(self, member: NodeId) -> bool:
        """Repeat `drain_attempts` in the background, and return whether it has just found no running attempt."""
        if not self._members.directory.groups_of(SHARDED_SERVICE):
            return True

        async def poll() -> None:
            if not await self.drain_attempts(member):
                self._is_drained[member] = True
            await asyncio.sleep(DRAIN_POLL_INTERVAL_S)
            del self._is_drained[member]

        if member not in self._is_drained:
            self._is_drained[member] = False
            self._runtime.spawn(poll(), "drain")
        return self._is_drained[member]

    async def on_message(self, peer: NodeId, message: ServiceQuery | ServiceReport) -> None:
        """Respond to a member's query, or deliver a member's report to the request that waits for it."""
        if isinstance(message, ServiceQuery):
            self._send(peer, await self._build_report(message))
        else:
            self.queries.on_response(peer, message.query_id, message)

    async def _build_report(self, query: ServiceQuery) -> ServiceReport:
        problem = None
        if query.check:
            problem = self._credential_problem(query.check) or await self._catalog.hosting_problem(query.check)
        if query.pause_side_effects:
            for hosted in self._routers.values():
                hosted.pause_side_effects()
        groups = self._group_manager.sorted_groups()
        routers = [router for router in self._routers.values() if router.shard_map().version]
        serving = [g.group_id for g in groups if g.opened.is_set() and g.leadership.leader is not None]
        return ServiceReport(
            query.query_id,
            dict(self._config.advertised_addresses(CLIENT_LISTENERS)),
            {group.service_name: group.group_id for group in groups}
            | {router.service_name: router.group_id for router in routers},
            [*dict.fromkeys([*serving, *(router.group_id for router in routers if router.is_open)])],
            self._catalog.problems() | ({query.check: problem} if problem else {}),
            tuple(
                LedShard(group.group_id, group.leadership.term, self._shard_stats(group, group.shard))
                for group in groups
                if group.shard is not None and group.is_ready_leader()
            ),
            next(filter(None, (router.eventual_report() for router in self._routers.values())), None),
            bool(self._routers),
            replicas=self._group_manager.describe_replicas(query.directory_version),
            running_attempts=sum(hosted.router.stats().get("running_attempts", 0) for hosted in self._routers.values()),
        )

    def _shard_stats(self, group: ReplicatedGroup, shard: ShardId) -> dict[str, int]:
        """Return a shard's counters. Its number of objects and its size include the eventually consistent ones."""
        stats = group.store.stats() | group.frontend.stats()
        for hosted in self._routers.values():
            count, size_bytes = hosted.router.local_usage(shard)
            if count and hosted.service_name == group.service_name:
                stats["objects"] += count
                stats["size_bytes"] += size_bytes
                stats["eventual_objects"] = count
        return stats

    def _send(self, peer: NodeId, message: ServiceQuery | ServiceReport) -> None:
        if (link := self._links.links.get(peer)) is not None:
            link.enqueue((CLUSTER_GROUP, message))
            self._driver.schedule()


def _check_name(name: str) -> None:
    if name not in SERVICES:
        raise _RejectedError(f"unknown service {name[:40]!r}: expected one of {', '.join(SERVICES)}")


async def _respond(change: Callable[[Any], Awaitable[str | None]], request: object) -> Response:
    """Run a change, which returns a note if there was nothing to do, and describe its outcome."""
    try:
        note = await change(request)
    except _RejectedError as error:
        return json_response(ChangeResponse(problem=str(error)))
    except OutcomeUnknownError:
        problem = "the cluster group lost its leader"
        return json_response(ChangeResponse(problem=problem), HTTPStatus.SERVICE_UNAVAILABLE)
    return json_response(ChangeResponse(done=True, changed=note is None, lines=(note,) if note else ()))


def _describe(name: str, record: GroupRecord | None, reports: dict[NodeId, ServiceReport | None]) -> ServiceStatus:
    """Return one service's entry in the response to `GET /services`."""

    def state(report: ServiceReport) -> str:
        if record is None:
            return "stopping" if name in report.groups else "stopped"
        if name in report.problems:
            return "failed"
        return "serving" if record.group in report.serving else "starting"

    members = tuple(
        ServiceMemberStatus(node, "unknown")
        if report is None
        else ServiceMemberStatus(node, state(report), report.addresses.get(name), report.problems.get(name))
        for node, report in reports.items()
    )
    if record is None:
        return ServiceStatus(name, enabled=False, group=None, protocol=None, members=members)
    return ServiceStatus(name, enabled=True, group=record.group, protocol=record.protocol, members=members)
