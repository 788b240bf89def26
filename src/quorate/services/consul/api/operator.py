"""The endpoints under `/v1/status/` and `/v1/operator/`, which present the cluster's members as Consul servers.

Members belong to the whole cluster and not to this service. Changing them therefore needs an operator of the cluster,
besides the `operator` rule of the ACLs: a client could otherwise bootstrap the ACLs and then remove nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Iterator
from typing import Any, Final

from quorate.common.docs_links import docs_link
from quorate.common.security.principal import ANONYMOUS, Principal
from quorate.consensus.api.replica import Leadership, NodeId
from quorate.net.http1.messages import Response
from quorate.services.cluster_admin import ClusterAdmin, ClusterChangeError, Member
from quorate.services.consul.agent.liveness import CONSUL_VERSION, Liveness, agent_id
from quorate.services.consul.agent.protocol import AGENT_HEADER
from quorate.services.consul.api.discovery.members import leader_address
from quorate.services.consul.api.request import EMPTY, Request, Route
from quorate.services.consul.authorizer import ALLOW_ALL
from quorate.services.consul.backend import Backend, Component
from quorate.services.consul.errors import NO_LEADER, PERMISSION_DENIED, ConsulError, ServerError

LOG: Final = logging.getLogger("quorate.consul")

MAX_HEALTHY_LAG: Final = 250
"""A healthy server is at most this many entries behind. This is Consul's default for MaxTrailingLogs."""
_OPERATOR_HINT: Final = (
    "use an operator's certificate, or send an operator's token as the Consul token or in the header "
    f"`Authorization: Bearer TOKEN` ({docs_link('operations/access-control.md')})"
)


def require_operator(request: Request, action: str) -> Principal:
    """Return the operator of the cluster who sent the request. Raise `ConsulError` if there is none."""
    http, config = request.http, request.backend.config
    principal = ANONYMOUS if AGENT_HEADER in http.headers else http.principal  # That certificate is not the caller's.
    has_acls = request.authorizer is not ALLOW_ALL
    if config.cluster is not None and not config.cluster.is_authorized(principal, is_checked_by_service=has_acls):
        scheme, _, token = http.headers.get("authorization", "").partition(" ")
        operator = config.cluster.operator_by_token(token.strip() if scheme.lower() == "bearer" else request.token)
        if operator is None:
            raise ConsulError(403, f"{PERMISSION_DENIED}: only cluster operators may {action}; {_OPERATOR_HINT}")
        principal = operator
    return principal


@contextlib.contextmanager
def as_cluster_operator(request: Request, action: str = "change members and leaders") -> Iterator[None]:
    """Refuse the request unless it comes from an operator of the cluster, and audit the outcome of the block."""
    http, config = request.http, request.backend.config
    principal = require_operator(request, action)
    outcome = "unknown"
    try:
        yield
        outcome = "ok"
    except (ClusterChangeError, ConsulError) as error:
        outcome = str(error)
        raise error if isinstance(error, ConsulError) else ConsulError(500, outcome) from None
    finally:
        if config.audit is not None:
            details = {name: request.query[name] for name in ("id", "address") if name in request.query}
            config.audit.record("consul", principal, http.peer, f"{http.method} {http.path}", details, outcome)


def _cluster(backend: Backend) -> ClusterAdmin:
    if backend.config.cluster is None:
        raise ConsulError(500, "this node has no cluster membership")
    return backend.config.cluster


def _server_id(backend: Backend, member: Member) -> str:
    return agent_id(backend.config.cluster_id, member.node)


def get_leader(request: Request) -> Response:
    # Load balancers and Helm charts use a nonempty response as their readiness check.
    return request.respond("" if request.backend.config.unready_reason() else leader_address(request.backend))


def get_peers(request: Request) -> Response:
    membership = _cluster(request.backend).membership()
    return request.respond([member.address for member in membership.members if member.node in membership.voters])


async def _read_servers(request: Request) -> list[tuple[Member, str, dict[str, Any]]]:
    """Return each member with its agent's name and the JSON fields that all lists of servers have."""
    backend, cluster = request.backend, _cluster(request.backend)
    request.authorizer.require("operator", "", "read")
    if not request.is_stale:
        if not await cluster.sync_members():
            raise ServerError(500, NO_LEADER)
        await request.sync()
    names = {agent.node.id: agent.node.name for agent in backend.component(Liveness).agents()}
    membership, leader = cluster.membership(), backend.group.leadership.leader
    servers, lags, applied_index = [], cluster.lags(), backend.group.describe().applied_index
    for member in membership.members:
        id_, is_voter = _server_id(backend, member), member.node in membership.voters
        fields = {"ID": id_, "Address": member.address, "Leader": member.node == leader, "Voter": is_voter}
        fields["LastIndex"] = max(applied_index - lags.get(member.node, applied_index), 0)
        servers.append((member, names.get(id_, f"node-{member.node}"), fields))
    return servers


async def get_configuration(request: Request) -> Response:
    servers = [fields | {"Node": name, "ProtocolVersion": "3"} for _, name, fields in await _read_servers(request)]
    return request.respond({"Servers": servers, "Index": 0})  # Consul always reports 0.


async def _read_health(request: Request) -> dict[str, Any]:
    """Return the servers' health as this node sees it. Quorate does not track the time of contacts or changes."""
    members = await _read_servers(request)
    group, lags = request.backend.group, _cluster(request.backend).lags()
    servers = [
        fields
        | {
            "Name": name,
            "SerfStatus": "alive" if member.node in lags else "failed",
            "Version": CONSUL_VERSION,
            "LastContact": "0s",
            "LastTerm": group.leadership.term,
            "Healthy": member.node in lags and lags[member.node] <= MAX_HEALTHY_LAG,
            "StableSince": "0001-01-01T00:00:00Z",
        }
        for member, name, fields in members
    ]
    is_healthy = all(server["Healthy"] for server in servers) and not request.backend.config.unready_reason()
    voters = [bool(server["Healthy"]) for server in servers if server["Voter"]]
    tolerance = max(sum(voters) - (len(voters) // 2 + 1), 0)
    return {"Healthy": is_healthy, "FailureTolerance": tolerance, "Servers": servers}


async def get_health(request: Request) -> Response:
    health = await _read_health(request)
    return request.respond(health, 200 if health["Healthy"] else 429)


async def get_state(request: Request) -> Response:
    """Report the same facts as `get_health` in a newer form, whose status is always 200."""
    health = await _read_health(request)
    servers = {server["ID"]: server for server in health["Servers"]}
    voters = [id_ for id_, server in servers.items() if server["Voter"]]
    leader = next((id_ for id_, server in servers.items() if server["Leader"]), "")
    meta = {agent.node.id: agent.node.meta for agent in request.backend.component(Liveness).agents()}
    for id_, server in servers.items():
        del server["Leader"], server["Voter"]
        server.update(
            NodeStatus=server.pop("SerfStatus"),
            Status="leader" if id_ == leader else "voter" if id_ in voters else "non-voter",
            NodeType="voter",
            ReadReplica=False,
            Meta=meta.get(id_) or {},
        )
    health.update(Servers=servers, Leader=leader, Voters=voters, OptimisticFailureTolerance=health["FailureTolerance"])
    return request.respond(health)


async def _find_member(backend: Backend, field: str, value: str) -> Member:
    cluster = _cluster(backend)
    if not await cluster.sync_members():
        raise ServerError(500, NO_LEADER)
    for member in cluster.members():
        if value == (member.address if field == "address" else _server_id(backend, member)):
            return member
    raise ConsulError(500, f'{field} "{value}" was not found in the Raft configuration')


async def remove_peer(request: Request) -> Response:
    fields = [field for field in ("id", "address") if field in request.query]
    if not fields:
        problem = "Must specify either ?id with the server's ID or ?address with IP:port of peer to remove"
        raise ConsulError(400, problem)
    if len(fields) > 1:
        raise ConsulError(400, "Must specify only one of ?id or ?address")
    request.authorizer.require("operator", "", "write")
    with as_cluster_operator(request):
        await request.sync()
        member = await _find_member(request.backend, fields[0], request.query[fields[0]])
        await _cluster(request.backend).remove(member.node)
    return EMPTY


async def transfer_leader(request: Request) -> Response:
    backend = request.backend
    request.authorizer.require("operator", "", "write")
    with as_cluster_operator(request):
        await request.sync()
        if id_ := request.query.get("id"):
            target = (await _find_member(backend, "id", id_)).node
        else:
            target = _choose_successor(backend)
        await backend.component(LeaderTransfer).transfer_to(target)
    return request.respond({"Success": True})


def _choose_successor(backend: Backend) -> NodeId:
    cluster, leader = _cluster(backend), backend.group.leadership.leader
    lags = cluster.lags()
    candidates = [node for node in cluster.membership().voters if node != leader and node in lags]
    if not candidates:
        raise ConsulError(500, "cannot find peer")
    return min(candidates, key=lags.__getitem__)


class LeaderTransfer(Component):
    """Forwards a leadership transfer to the leader, because Consul accepts the request on any node."""

    message_prefix = b"l"

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend)
        self._changed = asyncio.Event()
        self._forwarded: asyncio.Task[None] | None = None

    async def transfer_to(self, target: NodeId) -> None:
        group = self.backend.group
        leader = group.leadership.leader
        if leader is None:
            raise ServerError(500, NO_LEADER)
        if leader == group.node_id:
            await _cluster(self.backend).transfer_leadership(target)
            return
        self.send_message(leader, b"%d" % target)
        try:
            async with asyncio.timeout(self.backend.settings.request_timeout_ms / 1_000):
                while group.leadership.leader != target:
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise ConsulError(500, f"leadership transfer timeout; see the log of node {leader}") from None

    def on_message(self, sender: NodeId, message: bytes) -> None:
        if self._forwarded is None or self._forwarded.done():
            self._forwarded = asyncio.get_running_loop().create_task(self._run_forwarded(sender, int(message)))

    async def _run_forwarded(self, sender: NodeId, target: NodeId) -> None:
        try:
            await _cluster(self.backend).transfer_leadership(target)
        except (ClusterChangeError, ConsulError) as error:
            LOG.warning("the leadership transfer that node %d requested has failed: %s", sender, error)

    def on_leadership_change(self, leadership: Leadership) -> None:
        self._changed.set()

    async def stop(self) -> None:
        if self._forwarded is not None:
            self._forwarded.cancel()


ROUTES: Final = (
    Route("GET", "/v1/status/leader", get_leader),
    Route("GET", "/v1/status/peers", get_peers),
    Route("GET", "/v1/operator/raft/configuration", get_configuration),
    Route("DELETE", "/v1/operator/raft/peer", remove_peer),
    Route("POST", "/v1/operator/raft/transfer-leader", transfer_leader),
    Route("GET", "/v1/operator/autopilot/health", get_health),
    Route("GET", "/v1/operator/autopilot/state", get_state),
)
