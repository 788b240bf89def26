"""The HTTP protocol between client agents (`quorate agent`) and servers.

    PUT    heartbeat/NODE   renews the agent's timer, and writes no log entry
    GET    node/NODE        returns a `NodeSummary`
    PUT    node/NODE        registers the node, and makes its serfHealth check pass
    DELETE node/NODE        removes the node
    PUT    update/NODE      writes or removes services and checks
    GET    permissions      returns the `Permissions` of the request's token
    POST   dns              answers a `DnsQuestion` with the permissions of the request's token

The requests that name a node need write access to it. Each write carries the node's `?version=`, returns the next
one, and fails with `VERSION_MISMATCH` if another write came first. A write that a hung server has delayed can therefore
not undo a later one, and an agent may repeat a write on another server.
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from quorate.services.consul.dns_settings import DnsSettings
from quorate.services.consul.store.acl_rows import Mode, Rule
from quorate.services.consul.store.catalog_rows import Check, Node, Service

PATH_PREFIX: Final = "/v1/internal/agent/"
HEARTBEAT_PATH: Final = f"{PATH_PREFIX}heartbeat/"
NODE_PATH: Final = f"{PATH_PREFIX}node/"
UPDATE_PATH: Final = f"{PATH_PREFIX}update/"
PERMISSIONS_PATH: Final = f"{PATH_PREFIX}permissions"
DNS_PATH: Final = f"{PATH_PREFIX}dns"
AGENT_HEADER: Final = "quorate-agent"
"""Names the agent that sent or forwarded a request. The server then gives its certificate no operator rights."""

MAX_DNS_QUESTION_BYTES: Final = 64 << 10
HEARTBEAT_INTERVAL_S: Final = 3.0
HEARTBEAT_TIMEOUT_S: Final = 2.0
"""How long an agent waits for one server to confirm a heartbeat."""
AGENT_TIMEOUT_MS: Final = 12_000
"""The silence after which an agent has failed. It leaves time to try four hung servers after the usual interval."""


class HeartbeatResponse(msgspec.Struct, frozen=True):
    """A server's response to a heartbeat. It proves that the server is in contact with the leader."""

    index: int
    """The index of the last change to the node, its services or its checks. It is 0 if the agent must register."""
    acl_mode: Mode
    servers: tuple[str, ...]
    """The host:port of each member's HTTP API."""
    cluster_id: str = ""


class RowSummary(msgspec.Struct, frozen=True, array_like=True):
    """Identifies the content of a service or check, which an agent's own token may not be allowed to read."""

    id: str
    digest: str
    tags: tuple[str, ...] | None = None
    """The tags of a service that has `EnableTagOverride`."""


class NodeSummary(msgspec.Struct, frozen=True):
    """The catalog's state of one node, which its agent compares with its own. An unknown node has only a version."""

    version: int = 0
    index: int = 0
    identity: str = ""
    is_alive: bool = False
    meta: dict[str, str] = {}
    services: tuple[RowSummary, ...] = ()
    checks: tuple[RowSummary, ...] = ()


class Permissions(msgspec.Struct, frozen=True):
    """The ACL rules of one token, with which an agent authorizes requests to its own endpoints."""

    mode: Mode
    accessor_id: str = ""
    rules: tuple[Rule, ...] = ()
    expires_in_ms: int | None = None


class DnsQuestion(msgspec.Struct, frozen=True):
    """A DNS query that an agent has received, with that agent's settings."""

    query: bytes
    is_tcp: bool
    settings: DnsSettings


def identity_of(node: Node) -> str:
    """Return the text that distinguishes agents with the same name. A cloned machine differs only in its address."""
    return f"{node.id} {node.address}"


def summarize_service(service: Service) -> RowSummary:
    content = msgspec.structs.replace(service, node="", is_managed=False, create_index=0, modify_index=0)
    return RowSummary(service.id, _digest(content), service.tags if service.enable_tag_override else None)


def summarize_check(check: Check) -> RowSummary:
    content = check.id, check.name, check.status, check.output, check.notes, check.service_id, check.type
    return RowSummary(check.id, _digest((content, check.interval, check.timeout)))


def _digest(content: object) -> str:
    return hashlib.blake2b(msgspec.msgpack.encode(content, order="deterministic"), digest_size=12).hexdigest()
