"""The rows of the Consul catalog (nodes, service instances and checks), their keys, and functions that read them.

Names and IDs are case-insensitive, as in Consul: keys hold their `fold_case`, separated by NUL bytes, which the API
refuses in names. `catalog.py` changes these rows.

A blocking query needs the index of its *result*, and a result can lose rows. Each kind of result therefore has an
*index row* without data, whose revision is the index of the result's last change. A query depends on that one row. The
index rows of a service or node are deleted with it, so their number is bounded. `result_index` then falls back to the
index of the latest such deletion, which is never lower than the index of the deleted row.
"""

from __future__ import annotations

import unicodedata
import zlib
from collections.abc import Iterator, Set
from functools import cache
from typing import Final

import msgspec

from quorate.services.common.table import Table
from quorate.services.consul.store.state import RowSource

PASSING: Final = "passing"
WARNING: Final = "warning"
CRITICAL: Final = "critical"

MAINTENANCE: Final = "maintenance"
"""The type of the critical check that marks a node or an instance as under maintenance."""
SERF_CHECK_ID: Final = "serfHealth"
"""The check that tells whether an agent is alive."""
CONSUL_SERVICE: Final = "consul"
"""The name and ID of the service that every server provides."""


class Node(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A machine in the catalog."""

    name: str
    address: str = ""
    id: str = ""
    tagged_addresses: dict[str, str] | None = None
    meta: dict[str, str] | None = None
    is_agent: bool = False
    """True for a server or a client agent, and false for a node that was added through /v1/catalog/register."""
    create_index: int = 0
    modify_index: int = 0
    is_client: bool = False
    """True for a client agent."""


class Service(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """One instance of a service on one node."""

    node: str
    id: str
    name: str
    tags: tuple[str, ...] = ()
    address: str = ""
    """If this is empty, clients use the node's address."""
    port: int = 0
    meta: dict[str, str] | None = None
    tagged_addresses: dict[str, tuple[str, int]] | None = None
    passing_weight: int = 1
    warning_weight: int = 1
    enable_tag_override: bool = False
    is_managed: bool = False
    """True if it was registered through /v1/agent. The catalog endpoints cannot change such an instance."""
    create_index: int = 0
    modify_index: int = 0


class AliasAccess(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Limits an alias check to the health that the token which registered it may read.

    A client agent stores no tokens, and must follow its own instances without the servers. For an alias without an
    `alias_node`, the permissions are therefore recorded at registration.
    """

    token_id: str = ""
    """With an `alias_node`, the accessor ID of the token. It is empty for the anonymous token."""
    services: tuple[str, ...] | None = None
    """Without one, the service names that the target may have, or None for any."""
    reads_node: bool = True
    """Without one, whether the checks of the node count."""


class CheckDefinition(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Describes how an agent runs a check. If it has several targets, `type` selects one."""

    ttl_ns: int = 0
    http: str = ""
    tcp: str = ""
    interval_ns: int = 0
    timeout_ns: int = 0
    """Zero selects the default."""
    deregister_after_ns: int = 0
    """Consul's DeregisterCriticalServiceAfter. Zero means never."""
    method: str = ""
    header: dict[str, tuple[str, ...]] | None = None
    body: str = ""
    tls_skip_verify: bool = False
    tls_server_name: str = ""
    disable_redirects: bool = False
    success_before_passing: int = 0
    failures_before_warning: int = 0
    failures_before_critical: int = 0
    output_max_bytes: int = 0
    """Zero selects the default."""
    udp: str = ""
    grpc: str = ""
    h2ping: str = ""
    tcp_use_tls: bool = False
    grpc_use_tls: bool = False
    h2ping_use_tls: bool = False
    args: tuple[str, ...] = ()
    """The program and the arguments of a script check."""
    alias_node: str = ""
    alias_service: str = ""
    alias_access: AliasAccess = AliasAccess()

    @property
    def type(self) -> str:
        """Consul's name for this type of check, or an empty string if there is nothing to run."""
        selectors = {
            "script": self.args,  # This comes first, so that no other field can hide a script.
            "http": self.http,
            "tcp": self.tcp,
            "udp": self.udp,
            "grpc": self.grpc,
            "h2ping": self.h2ping,
            "alias": self.alias_node or self.alias_service,
            "ttl": self.ttl_ns,
        }
        return next((name for name, value in selectors.items() if value), "")

    @property
    def target(self) -> str:
        """The URL or the address to which probes are sent, or an empty string."""
        return self.http or self.tcp or self.udp or self.grpc or self.h2ping


class Check(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A health check of a service instance or, if `service_id` is empty, of a whole node."""

    node: str
    id: str
    name: str = ""
    status: str = CRITICAL
    output: str = ""
    notes: str = ""
    service_id: str = ""
    service_name: str = ""
    """The store copies this and `service_tags` from the instance."""
    service_tags: tuple[str, ...] = ()
    type: str = ""
    """For a managed check, "maintenance" or the type of its definition."""
    definition: CheckDefinition = CheckDefinition()
    is_managed: bool = False
    """True if it was registered through /v1/agent. Agents time and probe only such checks."""
    create_index: int = 0
    modify_index: int = 0
    status_index: int = 0
    """The index at which `status` last changed."""
    interval: str = ""
    """This and `timeout` are the only parts of a definition that an agent publishes."""
    timeout: str = ""


decode_node: Final = msgspec.msgpack.Decoder(Node).decode
decode_service: Final = msgspec.msgpack.Decoder(Service).decode
decode_check: Final = msgspec.msgpack.Decoder(Check).decode

# --- keys ----------------------------------------------------------------------------------------

CATALOG_PREFIX: Final = b"c"
NODE_PREFIX: Final = b"cn"
SERVICE_PREFIX: Final = b"cs"
CHECK_PREFIX: Final = b"cc"
# The data of a secondary index's row is the key of the row that it refers to.
NODES_BY_ID: Final = b"cI"
CLIENT_AGENTS: Final = b"cA"
SERVICES_BY_NAME: Final = b"cN"
MANAGED_SERVICES_BY_ID: Final = b"cS"
CHECKS_BY_SERVICE: Final = b"cV"
MANAGED_CHECKS_BY_ID: Final = b"cC"

HEALTH_INDEX_PREFIX: Final = b"ciH"
NODE_CHECKS_INDEX_PREFIX: Final = b"ciC"
NODES_INDEX_KEY: Final = b"cin"
SERVICES_INDEX_KEY: Final = b"cis"
CHECKS_INDEX_KEY: Final = b"cic"
AGENT_REMOVAL_ROWS: Final = 4_096
DELETION_INDEX_KEY: Final = b"cid"
"""Holds the index at which an index row was last deleted."""


def fold_case(name: str) -> str:
    """Return a name in lower case, with the same result in every version of Python.

    `str.lower` follows the interpreter's Unicode version, so replicas could disagree on whether two names are equal.
    """
    return name.lower() if name.isascii() else name.translate(_lowercase_table())


@cache
def _lowercase_table() -> dict[int, str]:
    """Return the case pairs of Unicode 3.2, a version that Python keeps frozen. Later versions only add pairs."""
    category = unicodedata.ucd_3_2_0.category
    # These ranges hold all its capital letters. Go also maps each character to exactly one.
    pairs = {code: chr(code).lower()[0] for code in [*range(0x2500), *range(0xFF21, 0xFF3B), *range(0x10400, 0x10426)]}
    return {code: lower for code, lower in pairs.items() if "Cn" not in (category(chr(code)), category(lower))}


def make_key(prefix: bytes, *names: str) -> bytes:
    """Return a key, which is also the prefix of all keys that continue with further names."""
    return prefix + (fold_case("\0".join(names)) + "\0").encode()


def node_key(node: str) -> bytes:
    return make_key(NODE_PREFIX, node)


def service_key(node: str, service_id: str) -> bytes:
    return make_key(SERVICE_PREFIX, node, service_id)


def check_key(node: str, check_id: str) -> bytes:
    return make_key(CHECK_PREFIX, node, check_id)


def node_links(node: Node) -> list[bytes]:
    """Return the keys under which the secondary indexes refer to a node."""
    links = [make_key(NODES_BY_ID, node.id, node.name)] if node.id else []
    return [*links, client_agent_key(node.name)] if node.is_client else links


def client_agent_key(node: str) -> bytes:
    """Return the key of a client agent's link. Its index is the agent's *version*, which each of its writes raises."""
    return make_key(CLIENT_AGENTS, node)


def agent_removal_key(node: str) -> bytes:
    """Return the index row for the last deletion of a client agent's node.

    Names share these rows, which are never deleted. With only one, a host that keeps leaving would let no other join.
    """
    return b"cia%d" % (zlib.crc32(node_key(node)) % AGENT_REMOVAL_ROWS)


def instance_key(name: str, node: str, service_id: str) -> bytes:
    """Return the key of an instance's link by name.

    Its index is that of the last change to the instance, its node, or a check of either.
    """
    return make_key(SERVICES_BY_NAME, name, node, service_id)


def service_links(service: Service) -> list[bytes]:
    """Return the keys under which the secondary indexes refer to an instance."""
    links = [instance_key(service.name, service.node, service.id)]
    if service.is_managed:
        links.append(make_key(MANAGED_SERVICES_BY_ID, service.id, service.node))
    return links


def check_links(check: Check) -> list[bytes]:
    """Return the keys under which the secondary indexes refer to a check."""
    links = [make_key(CHECKS_BY_SERVICE, check.node, check.service_id, check.id)]
    if check.is_managed:
        links.append(make_key(MANAGED_CHECKS_BY_ID, check.id, check.node))
    return links


def service_index_key(name: str) -> bytes:
    """Return the index row for the instances of a service and their nodes."""
    return make_key(b"ciS", name)


def health_index_key(name: str) -> bytes:
    """Return the index row for the instances of a service, their nodes and their checks."""
    return make_key(HEALTH_INDEX_PREFIX, name)


def node_index_key(node: str) -> bytes:
    """Return the index row for a node and its services."""
    return make_key(b"ciN", node)


def node_checks_index_key(node: str) -> bytes:
    """Return the index row for all checks on a node."""
    return make_key(NODE_CHECKS_INDEX_PREFIX, node)


# --- reads ---------------------------------------------------------------------------------------


def result_index(table: Table, index_key: bytes) -> int:
    """Return the index of the last change to the result that an index row stands for."""
    row = table.get(index_key) or table.get(DELETION_INDEX_KEY)
    return 1 if row is None else row[0]


def get_node(table: Table | RowSource, node: str) -> Node | None:
    row = table.get(node_key(node))
    return None if row is None else decode_node(row[1])


def get_service(table: Table | RowSource, node: str, service_id: str) -> Service | None:
    row = table.get(service_key(node, service_id))
    return None if row is None else decode_service(row[1])


def get_check(table: Table | RowSource, node: str, check_id: str) -> Check | None:
    row = table.get(check_key(node, check_id))
    return None if row is None else decode_check(row[1])


def is_alive(table: Table, node: str) -> bool:
    """Return whether a node's serfHealth check is passing."""
    health = get_check(table, node, SERF_CHECK_ID)
    return health is not None and health.status == PASSING


def nodes_with_id(source: RowSource, node_id: str) -> list[Node]:
    """Return the nodes with this ID, oldest first. A client agent chooses its ID, and may copy any other node's."""
    nodes = [decode_node(data_of(source, key)) for _, _, key in source.scan(make_key(NODES_BY_ID, node_id))]
    return sorted(nodes, key=lambda node: node.create_index)


def has_id(node: Node | None, node_id: str) -> bool:
    return node is not None and fold_case(node.id) == fold_case(node_id)


def scan_checks(source: RowSource, node: str, service_id: str) -> Iterator[Check]:
    """Yield an instance's own checks or, if `service_id` is empty, the node's. They may change meanwhile.

    Their number is not limited, so the caller must work in steps.
    """
    for _, _, key in source.scan(make_key(CHECKS_BY_SERVICE, node, service_id)):
        yield decode_check(data_of(source, key))


def scan_services(source: RowSource, name: str, *node: str) -> Iterator[Service]:
    """Yield the instances of a service, ordered by node and ID. If a node is given, yield only those on it.

    The source must not change meanwhile.
    """
    links = make_key(SERVICES_BY_NAME, name)
    prefix = make_key(links, *node) if node else links
    for link in source.sorted_keys.with_prefix(prefix):
        yield decode_service(data_of(source, SERVICE_PREFIX + link.removeprefix(links)))


def managed_services_with_id(table: Table, service_id: str) -> list[Service]:
    """Return the instances that were registered under this ID through any agent."""
    return [decode_service(data) for data in _follow(table, make_key(MANAGED_SERVICES_BY_ID, service_id))]


def managed_checks_with_id(table: Table, check_id: str) -> list[Check]:
    """Return the checks that were registered under this ID through any agent."""
    return [decode_check(data) for data in _follow(table, make_key(MANAGED_CHECKS_BY_ID, check_id))]


def worst_status(checks: list[Check]) -> str:
    """Return the combined status of checks. Without checks it is passing."""
    statuses = {check.status for check in checks}
    return CRITICAL if CRITICAL in statuses else WARNING if WARNING in statuses else PASSING


def has_tags(tags: tuple[str, ...], folded_tags: Set[str]) -> bool:
    """Return whether an instance's tags include all of `folded_tags`, which have passed through `fold_case`."""
    return not folded_tags or folded_tags <= set(map(fold_case, tags))


def keys_under(table: Table, prefix: bytes) -> list[bytes]:
    return table.sorted_keys.with_prefix(prefix)


def _follow(table: Table, prefix: bytes) -> list[bytes]:
    return [data_of(table, data_of(table, link)) for link in keys_under(table, prefix)]


def data_of(table: Table | RowSource, key: bytes) -> bytes:
    row = table.get(key)
    assert row is not None
    return row[1]
