"""The endpoints that describe the agents: `self`, `members` and `version` under `/v1/agent/`.

They answer from this node's state, also without a quorum. Quorate has no gossip, so a member's status is that of its
serfHealth check, and the gossip protocol's versions are constants that clients expect to find.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from quorate.common.addresses import join_host_port
from quorate.common.runtime.scheduler import Priority
from quorate.common.runtime.steps import Steps
from quorate.net.http1.messages import Response
from quorate.services.consul.acl.access_control import TokenResolver
from quorate.services.consul.agent.client_liveness import ClientLiveness
from quorate.services.consul.agent.liveness import CONSUL_VERSION, Agent, Liveness, agent_id
from quorate.services.consul.api.discovery.json_forms import Json
from quorate.services.consul.api.discovery.listing import ROW_WORK, request_filter
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.authorizer import ResultFilter
from quorate.services.consul.backend import Backend
from quorate.services.consul.errors import NO_LEADER, ConsulError, ServerError
from quorate.services.consul.store import catalog_rows as rows

_REVISION: Final = "quorate"
_BUILD_DATE: Final = "1970-01-01T00:00:01Z"
"""Consul reports this date if its build has recorded none."""
_ALIVE: Final = 1
_FAILED: Final = 4


def describe_version(request: Request) -> Response:
    return request.respond({"SHA": _REVISION, "BuildDate": _BUILD_DATE, "HumanVersion": CONSUL_VERSION, "FIPS": ""})


def leader_address(backend: Backend) -> str:
    """Return the leader's peer address, or an empty string if it is unknown."""
    leader, cluster = backend.group.leadership.leader, backend.config.cluster
    members = () if cluster is None else cluster.members()
    return next((member.address for member in members if member.node == leader), "")


def describe_self(request: Request) -> Response:
    backend = request.backend
    name = backend.node_name
    request.authorizer.require("agent", name, "read")
    agents = backend.component(Liveness).agents()
    agent = next((each for each in agents if rows.fold_case(each.node.name) == rows.fold_case(name)), None)
    if agent is None:  # This node has not had a leader since it first started.
        raise ServerError(500, NO_LEADER)
    result = self_json(backend, agent)
    result["Stats"] |= {
        "raft": _raft_stats(backend),
        "serf_lan": {"members": str(len(agents) + len(backend.component(ClientLiveness)))},
    }
    result["Stats"]["consul"] |= {
        "leader": str(backend.group.leadership.leader == backend.group.node_id).lower(),
        "leader_addr": leader_address(backend),
        "known_datacenters": "1",
    }
    return request.respond(result)


def self_json(backend: Backend, agent: Agent) -> Json:
    """Return the parts of /v1/agent/self that every agent has. Nomad derives its `consul.*` attributes from them."""
    datacenter, has_acls = backend.settings.datacenter, bool(backend.component(TokenResolver).mode)
    node, is_server = agent.node, not agent.node.is_client
    dns = backend.config.extra_addresses.get("dns", ())
    dns_addresses = [join_host_port(host, port) for host, port in dns]
    config = {
        "Datacenter": datacenter,
        "PrimaryDatacenter": datacenter,
        "NodeName": backend.node_name,
        "NodeID": node.id,
        "Revision": _REVISION,
        "Version": CONSUL_VERSION,
        "BuildDate": _BUILD_DATE,
    }
    return {
        "Config": {**config, "Server": is_server},
        "DebugConfig": {
            **config,
            "ServerMode": is_server,
            "AdvertiseAddrLAN": node.address,
            "ACLsEnabled": has_acls,
            "ConnectEnabled": False,
            "GRPCPort": -1,
            "GRPCTLSPort": -1,
            "DNSPort": dns[0][1] if dns else -1,
            "DNSAddrs": [f"{scheme}://{address}" for scheme in ("tcp", "udp") for address in dns_addresses],
        },
        "Coord": {"Vec": [0] * 8, "Error": 1.5, "Adjustment": 0, "Height": 1e-05},
        "Member": _member_json(agent, datacenter),
        "Stats": {
            "build": {"version": CONSUL_VERSION, "revision": _REVISION, "prerelease": "", "version_metadata": ""},
            "consul": {"server": str(is_server).lower(), "acl": "enabled" if has_acls else "disabled"},
        },
        "Meta": node.meta or {},
        "xDS": {"SupportedProxies": {"envoy": []}, "Port": -1, "Ports": {"Plaintext": -1, "TLS": -1}},
    }


def _raft_stats(backend: Backend) -> dict[str, str]:
    """Describe this node's replica in Raft's terms, whichever protocol it runs."""
    status, node, config = backend.group.describe(), backend.group.node_id, backend.config
    is_leader, is_voter = status.leader == node, node in status.voters
    members = config.cluster.members() if config.cluster else ()
    servers = (
        f"{{Suffrage:{'Voter' if each.node in status.voters else 'Nonvoter'} "
        f"ID:{agent_id(config.cluster_id, each.node)} Address:{each.address}}}"
        for each in members
    )
    stats = {
        "state": "Leader" if is_leader else "Candidate" if status.leader is None and is_voter else "Follower",
        "term": status.term,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "fsm_pending": max(status.commit_index - status.applied_index, 0),
        "last_log_index": status.last_index,
        "last_snapshot_index": status.snapshot_index,
        "last_contact": 0 if is_leader else f"{backend.staleness_ms()}ms",
        "latest_configuration": f"[{' '.join(servers)}]",
        "num_peers": len(status.voters) - 1 if is_voter else 0,
        "protocol_version": 3,
    }
    return {name: str(value) for name, value in stats.items()}


async def members(request: Request) -> Response:
    datacenter = request.backend.settings.datacenter
    if request.query.get("segment", "") not in ("", "_all"):
        raise ConsulError(400, "Network segments are not supported")
    suffix = f".{datacenter}" if "wan" in request.query else ""
    agents = request.backend.component(Liveness).agents()
    if "wan" not in request.query:
        agents += request.backend.component(ClientLiveness).agents()
    items = (_member_json(agent, datacenter) for agent in agents)
    return await request.backend.config.scheduler.run(_select(request, items, suffix), Priority.BULK, request.client)


def _select(request: Request, items: Iterable[Json], name_suffix: str) -> Steps[Response]:
    """Respond with the members that the ACLs and the `filter` parameter let through."""
    acl, matches, selected = ResultFilter(request.authorizer), request_filter(request), []
    for item in items:
        if acl.can_read("node", item["Name"]):
            item["Name"] += name_suffix
            if matches is None or matches(item):
                selected.append(item)
        yield ROW_WORK
    response = request.respond(selected)
    return Response(response.status, response.content_type, response.body, request.filter_headers(acl.is_filtered))


def _member_json(agent: Agent, datacenter: str) -> Json:
    return {
        "Name": agent.node.name,
        "Addr": agent.node.address,
        "Port": agent.port,
        "Tags": {
            "build": f"{CONSUL_VERSION}:quorate",
            "dc": datacenter,
            "id": agent.node.id,
            **(
                {"role": "node"}
                if agent.node.is_client
                else {"role": "consul", "port": str(agent.port), "raft_vsn": "3"}
            ),
            "segment": "",
            "vsn": "2",
            "vsn_max": "3",
            "vsn_min": "2",
        },
        "Status": _ALIVE if agent.is_alive else _FAILED,
        "ProtocolMin": 1,
        "ProtocolMax": 5,
        "ProtocolCur": 2,
        "DelegateMin": 2,
        "DelegateMax": 5,
        "DelegateCur": 4,
    }


ROUTES: Final = (
    Route("GET", "/v1/agent/self", describe_self),
    Route("GET", "/v1/agent/members", members),
    Route("GET", "/v1/agent/version", describe_version),
)
