"""The endpoints that describe the agents: `/v1/agent/self` and `/v1/agent/members`.

Both answer from this node's state, also without a quorum. Quorate has no gossip, so a member's status is that of its
serfHealth check, and the gossip protocol's versions are constants that clients expect to find.
"""

from __future__ import annotations

from typing import Final

from quorate.net.http1.messages import Response
from quorate.services.consul.agent.liveness import Agent, Liveness
from quorate.services.consul.api.discovery.json_forms import Json
from quorate.services.consul.api.operator import leader_address
from quorate.services.consul.api.request import Request, Route
from quorate.services.consul.errors import NO_LEADER, ConsulError, ServerError
from quorate.services.consul.store import catalog_rows as rows

CONSUL_VERSION: Final = "1.7.3"
"""The version of Consul whose behavior this service follows. Clients choose their requests by it."""
_ALIVE: Final = 1
_FAILED: Final = 4


def describe_self(request: Request) -> Response:
    backend = request.backend
    name, datacenter = backend.node_name, backend.settings.datacenter
    request.authorizer.require("agent", name, "read")
    agents = backend.component(Liveness).agents()
    agent = next((each for each in agents if rows.fold_case(each.node.name) == rows.fold_case(name)), None)
    if agent is None:  # This node has not had a leader since it first started.
        raise ServerError(500, NO_LEADER)
    config = {"Datacenter": datacenter, "NodeName": name, "NodeID": agent.node.id, "Version": CONSUL_VERSION}
    is_leader = backend.group.leadership.leader == backend.group.node_id
    return request.respond(
        {
            "Config": config | {"PrimaryDatacenter": datacenter, "Revision": "quorate", "Server": True},
            "DebugConfig": config | {"ServerMode": True, "AdvertiseAddrLAN": agent.node.address},
            "Coord": {"Vec": [0] * 8, "Error": 1.5, "Adjustment": 0, "Height": 1e-05},
            "Member": _member_json(agent, datacenter),
            "Stats": {
                "build": {"version": CONSUL_VERSION, "revision": "quorate", "prerelease": ""},
                "consul": {
                    "server": "true",
                    "leader": str(is_leader).lower(),
                    "leader_addr": leader_address(backend),
                    "known_datacenters": "1",
                },
                "serf_lan": {"members": str(len(agents))},
            },
            "Meta": agent.node.meta or {},
        }
    )


def members(request: Request) -> Response:
    datacenter = request.backend.settings.datacenter
    if request.query.get("segment", "") not in ("", "_all"):
        raise ConsulError(400, "Network segments are not supported")
    suffix = f".{datacenter}" if "wan" in request.query else ""
    return request.respond(
        [
            _member_json(agent, datacenter, suffix)
            for agent in request.backend.component(Liveness).agents()
            if request.authorizer.allows("node", agent.node.name, "read")
        ]
    )


def _member_json(agent: Agent, datacenter: str, name_suffix: str = "") -> Json:
    return {
        "Name": agent.node.name + name_suffix,
        "Addr": agent.node.address,
        "Port": agent.service.port,
        "Tags": {
            "build": f"{CONSUL_VERSION}:quorate",
            "dc": datacenter,
            "id": agent.node.id,
            "port": str(agent.service.port),
            "raft_vsn": "3",
            "role": "consul",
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


ROUTES: Final = (Route("GET", "/v1/agent/self", describe_self), Route("GET", "/v1/agent/members", members))
