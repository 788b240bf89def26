"""Defines a node's configuration, and reads, validates and writes it as TOML.

The dataclasses are the schema: their field names are the TOML keys, and their field docstrings are the configuration
reference. Reading, validation and writing iterate over the fields, so a setting is added to a section in one place. All
problems in a file are reported together, so that they can be fixed in one pass:

    node.toml: 2 problems
      timing.heartbeat_interval_ms = 300: must be at most a third of timing.election_timeout_ms (300), ...
      limits.max_conections: no such setting; did you mean limits.max_connections?

Relative paths are resolved against the directory of the configuration file, so a node finds the same data regardless of
its working directory. A leading `~` is the home directory.
"""

from __future__ import annotations

import difflib
import itertools
import json
import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, is_dataclass, replace
from pathlib import Path
from types import MappingProxyType, UnionType
from typing import Any, TypeAlias, get_args, get_origin, get_type_hints

from quorate.common.addresses import has_password, hide_passwords, split_addresses
from quorate.common.runtime.log_config import LogConfig
from quorate.common.runtime.memory import MIN_MEMORY_BYTES, MIN_MEMORY_PER_REQUEST_BYTE
from quorate.common.security.ip_addresses import addresses_conflict, is_loopback
from quorate.common.security.outbound_policy import NETWORK_RULE, parse_destination
from quorate.common.security.required_credentials import listener_of
from quorate.common.text import split_list
from quorate.common.user_files import read_text
from quorate.node.config.address import (
    NO_ADDRESS,
    WILDCARD_HOSTS,
    Address,
    format_addresses,
    parse_address,
    parse_advertised,
    unreachable_reason,
)
from quorate.node.config.protocols import EXAMPLE_SPEC, PROTOCOL_NAMES, check_quorums, format_protocols, parse_protocols
from quorate.node.config.reader import SettingsReader, keys_of, render_section, toml_value
from quorate.node.config.security import (
    LISTENERS,
    OPTIONAL_CREDENTIAL_NAMES,
    TLS_LISTENERS,
    AdminConfig,
    AuditConfig,
    OutboundConfig,
    read_insecure,
    read_tls,
)
from quorate.node.config.security import TlsConfig as TlsConfig
from quorate.services.config import ServiceConfig
from quorate.services.registry import CLIENT_LISTENERS, DEFAULT_SERVICES, SERVICES, listeners_of
from quorate.services.settings import REDACTED, ClientLimits, int_setting, memory_setting, name_setting, path_setting
from quorate.storage.s3 import URL_PATTERN, is_url

SettingValue: TypeAlias = str | int

MAX_REVISION_BUMP = 10**15
"""Keeps revisions below 2**53, the largest integer that JavaScript clients read exactly."""
DEFAULT_REVISION_BUMP = 1_000_000_000
"""In a shard recovery, this amount stands for a jump to the clock (see `node.revision_bump`). It is only added if the
clock is unusable. etcd's recovery guide uses this value: a week of 1,500 writes per second.
"""

MAX_CORE_NODES = 9
"""Every write waits for a majority, so more voters would be slower and hardly safer."""
MAX_MEMBERS = 100
"""The limit for core nodes and data nodes together. Every pair of nodes is connected."""


class ConfigError(Exception):
    """The configuration is invalid. Each entry of `problems` names a setting, its value and the allowed values."""

    def __init__(self, source: str, problems: Iterable[str]) -> None:
        self.source = source
        self.problems = tuple(problems)
        count = len(self.problems)
        if count == 1:
            message = f"{source}: {self.problems[0]}"
        else:
            message = "\n  ".join([f"{source}: {count} problems", *self.problems])
        super().__init__(message)


DEFAULT_ADMIN = Address("127.0.0.1", 4181)
_CLUSTER_NAME_RULE = "1 to 64 letters, digits, '.', '_' or '-', the same on every node of the cluster"


@dataclass(frozen=True, slots=True)
class ListenConfig:
    """The `[listen]` section: the `host:port` addresses that this node listens on.

    An address that other machines can reach requires TLS, unless its listener is named in `insecure`.
    Each key also takes a list of addresses.
    """

    peer: Address = field(metadata={"default": "see description"})
    """The address for replication traffic from other nodes. Defaults to this node's address in `[members]`."""
    admin: Address = DEFAULT_ADMIN
    """The address of the admin HTTP API, which serves `quorate status`, health checks, metrics and the web console."""
    clients: Mapping[str, Address] = field(default_factory=dict, metadata={"is_key": False})
    """The address of each service's listeners, by name. One that is omitted gets its default port on 127.0.0.1."""
    secondary: Mapping[str, tuple[Address, ...]] = field(default_factory=dict, metadata={"is_key": False})
    """The further addresses of the listeners that have several. The other fields hold the primary address, which the
    node reports to peers and clients. It is a loopback address only if all are.
    """

    def __post_init__(self) -> None:
        defaults = {name: Address("127.0.0.1", spec.port) for name, spec in CLIENT_LISTENERS.items()}
        object.__setattr__(self, "clients", MappingProxyType({**defaults, **self.clients}))

    def __getitem__(self, listener: str) -> Address:
        """Return the primary address of a listener in `LISTENERS`."""
        return self.peer if listener == "peer" else self.admin if listener == "admin" else self.clients[listener]

    def addresses(self, listener: str) -> tuple[Address, ...]:
        """Return all addresses of a listener, starting with the primary one."""
        return self[listener], *self.secondary.get(listener, ())

    def is_loopback_only(self, listener: str) -> bool:
        """Return whether no other machine can connect to a listener."""
        return all(is_loopback(address.host) for address in self.addresses(listener))

    def to_text(self) -> dict[str, str]:
        """Return the comma-separated addresses of every listener."""
        return {name: format_addresses(self.addresses(name)) for name in LISTENERS}


@dataclass(frozen=True, slots=True)
class TimingConfig:
    """The `[timing]` section: election and heartbeat timing. Use the same values on every node."""

    election_timeout_ms: int = int_setting(300, 50, 60_000)
    """Milliseconds that a follower waits without hearing from its leader before it starts an election. The actual wait
    is randomized between this value and twice this value. A lower value gives faster failover but risks needless
    elections.
    """
    max_election_timeout_ms: int = int_setting(0, 0, 600_000)
    """The upper bound, in milliseconds, for the election timeout, which grows automatically when round trips are slow.
    0 means ten times `election_timeout_ms`.
    """
    heartbeat_interval_ms: int = int_setting(80, 5, 20_000)
    """Milliseconds between a leader's heartbeats. It must be at most a third of `election_timeout_ms`, so that two lost
    heartbeats do not cause an election.
    """

    @property
    def longest_election_timeout_ms(self) -> int:
        return self.max_election_timeout_ms or 10 * self.election_timeout_ms


@dataclass(frozen=True, slots=True)
class LimitsConfig(ClientLimits):
    """The `[limits]` section: resource limits at which a node applies backpressure or rejects requests."""

    quota_bytes: int | None = memory_setting(1 << 20)
    """The storage quota, in bytes, which applies to each service separately. Once a service reaches it, new data is
    rejected, but locks and small updates may use another eighth. etcd compacts its history early to stay below it.
    Defaults to a sixteenth of the memory limit of the cgroup or machine, up to 2 GiB. If the nodes differ, the
    smallest quota applies.
    """
    memory_bytes: int | None = memory_setting(MIN_MEMORY_BYTES)
    """The memory that the node may hold for its clients, in bytes: buffered requests and responses, watches, and
    queued reads and writes. Each of these gets a fixed share. It does not cover the stored data, the log or snapshots.
    It must be at least 32 times `max_request_bytes`. Defaults to a quarter of the memory limit of the cgroup or
    machine, up to 2 GiB.
    """
    leader_wait_timeout_ms: int = int_setting(3_000, 0, 60_000)
    """Milliseconds that a write waits for a leader to be elected before it is rejected."""

    @property
    def largest_request_bytes(self) -> int:
        """The size of the largest request that any service accepts."""
        return max(self.request_limit_bytes(spec.default_request_bytes) for spec in SERVICES.values())


@dataclass(frozen=True, slots=True)
class ReplicationConfig:
    """The `[replication]` section: the sizes of the buffers and messages that carry the log between nodes."""

    max_in_flight_bytes: int = int_setting(16 << 20, 64 << 10, 128 << 20)
    """The maximum number of bytes of log entries that a leader has sent to one peer without an acknowledgment. At the
    limit, replication to that peer pauses. A node's shards share this limit.
    """
    max_message_bytes: int = int_setting(1 << 20, 4 << 10, 64 << 20)
    """The maximum number of bytes of log entries in one message to a peer. A larger entry is sent in a message of its
    own.
    """
    max_uncommitted_bytes: int = int_setting(64 << 20, 64 << 10, 4 << 30)
    """The maximum number of bytes of uncommitted log entries on a leader. At the limit, the leader accepts no more
    writes until some are committed. It must be at least `limits.max_request_bytes`. A node's shards share this limit.
    """
    max_log_cache_bytes: int = int_setting(32 << 20, 64 << 10, 4 << 30)
    """The maximum number of bytes of applied log entries that are kept in memory for lagging peers. It is divided by
    the number of shards, and is at most a sixteenth of a service's storage quota. A node also keeps the entries that a
    peer lacks, until its next snapshot. A peer that falls further behind receives a snapshot instead.
    """


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """The `[storage]` section: the size of WAL segments and the frequency of snapshots."""

    segment_bytes: int = int_setting(16 << 20, 1 << 16, 1 << 30)
    """The size of each preallocated WAL segment file, in bytes. Disk space is reclaimed in whole segments."""
    snapshot_threshold_bytes: int = int_setting(64 << 20, 1 << 17, 64 << 30)
    """A service takes a snapshot when its log has grown by this many bytes or by the size of its last snapshot,
    whichever is more, but at the latest at a quarter of its storage quota. A higher value means fewer snapshots, but
    more disk usage and slower restarts. It must be at least twice `segment_bytes`.
    """


@dataclass(frozen=True, slots=True)
class PlacementConfig:
    """The `[placement]` section: where this node runs, which decides where the replicas of shards are placed."""

    host: str = name_setting(253)
    """A name for this node's machine. The replicas of a shard are on different hosts. If unset, the node counts as a
    host of its own.
    """
    zone: str = name_setting(253)
    """A name for this node's rack, data center or availability zone. With three or more zones, every shard survives the
    loss of one. With two, every shard has replicas in both, but loses its quorum with the zone that holds more of them.
    If unset, the host counts as a zone of its own.
    """
    rebuild_delay_s: int = int_setting(300, 0, 30 * 86_400)
    """Seconds for which a node must be unreachable before its replicas of shards are rebuilt on other nodes. 0 means
    never. Use the same value on every node.
    """


@dataclass(frozen=True, slots=True)
class BackupConfig:
    """The `[backup]` section: scheduled backups. Use the same values on every node."""

    destination: str = ""
    """An existing directory, or `s3://BUCKET/PREFIX`, which needs the `s3` extra. If unset, nothing is scheduled."""
    interval_s: int = int_setting(3_600, 1, 366 * 86_400)
    """Seconds between backups."""
    keep: int = int_setting(24, 1, 100_000)
    """The number of backups to keep. Older ones are deleted after each successful backup."""
    timeout_s: int = int_setting(1_800, 1, 86_400)
    """Seconds after which an unfinished backup fails."""
    s3_endpoint: str = ""
    """The URL of an S3-compatible server. Defaults to `AWS_ENDPOINT_URL`, or to Amazon S3."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The complete configuration of one node. Create it with `load_config` or `make_config`, which validate it.

    Example:
        ```python
        config = make_config(
            {"cluster": "demo", "node": 0, "data": "data", "members": {"0": "127.0.0.1:3181"}}
        )
        ```
    """

    cluster: str = field(
        metadata={
            "pattern": "[A-Za-z0-9._-]{1,64}",
            "expected": _CLUSTER_NAME_RULE,
            "required": f"give the cluster a name of {_CLUSTER_NAME_RULE}",
        }
    )
    """The cluster's name: 1 to 64 letters, digits, `.`, `_` or `-`. It must be the same on every node, because nodes
    reject peers with another cluster name.
    """
    node: int
    """This node's ID. It must be one of the keys of `members`. `QUORATE_NODE` may also be the name of a StatefulSet's
    pod: `quorate-2` means 2.
    """
    data: Path = field(
        metadata={"path": "directory", "required": "specify the directory for this node's WAL and snapshots"}
    )
    """The data directory, which holds this node's WAL and snapshots. A relative path is resolved against the
    configuration file's directory.
    """
    members: Mapping[int, Address]
    """The `[members]` section, which maps the ID of each node to the `host:port` at which its peers reach it. It is
    used to join a cluster, or to bootstrap one of at most 9 nodes. To change the members later, use `quorate member`.
    """
    listen: ListenConfig
    protocol: str | None = None
    """The consensus protocol: `raft`, `paxos` or `zab` for all groups, or a list such as `etcd=paxos,zookeeper=zab`.
    `paxos:4+2` selects Paxos with quorums of 4 for elections and 2 for writes, and rules out membership changes.

    If unset, an existing data directory keeps its protocol, and a new cluster uses ZAB for ZooKeeper and Raft for
    everything else. The protocol cannot be changed after the cluster is bootstrapped.
    """
    join: bool | None = None
    """Whether a node with an empty data directory joins an existing cluster or bootstraps a new one.

    If true, the node joins a cluster to which it was added with `quorate member add`, and `members` must list some of
    that cluster's nodes. If false, the nodes in `members` bootstrap a new cluster. Leaving it unset is like false,
    except that a sole member first waits briefly for peers that know it, in case the cluster has since grown and this
    node has lost its data.
    """
    timing: TimingConfig = TimingConfig()
    limits: LimitsConfig = LimitsConfig()
    storage: StorageConfig = StorageConfig()
    services: tuple[str, ...] = DEFAULT_SERVICES
    """The services with which a new cluster is formed: any of `zookeeper`, `etcd`, `objects` and `consul`. The list
    must be the same on the founding nodes. To change the services later, use `quorate service`.
    """
    service_configs: Mapping[str, ServiceConfig] = field(
        default_factory=lambda: MappingProxyType({name: spec.config_type() for name, spec in SERVICES.items()}),
        metadata={"is_key": False},
    )
    """The section of each registered service, whether or not the service is enabled."""
    tls: TlsConfig | None = None
    """The `[tls]` section, which applies to every listener that has no section of its own. If unset, those listeners
    use plaintext.
    """
    tls_overrides: Mapping[str, TlsConfig] = field(
        default_factory=lambda: MappingProxyType({}), metadata={"is_key": False}
    )
    """The `[tls.LISTENER]` sections, by listener name. Each inherits the keys that it omits from `[tls]`."""
    secret_file: Path | None = path_setting("file")
    """The path of a file with a secret, at least 32 characters long, that all nodes share. If set, peers must prove
    that they know the secret before they are admitted. The file must not be world-readable.
    """
    insecure: tuple[str, ...] = ()
    """The listeners that may accept plaintext connections from other machines: any of `peer`, `admin`, `zookeeper`,
    `etcd`, `objects`, `consul` and `dns`, or `true` for all. Otherwise a listener on a non-loopback address requires
    TLS, which `dns` does not support.
    """
    optional_credentials: tuple[str, ...] = field(default=(), metadata={"choices": OPTIONAL_CREDENTIAL_NAMES})
    """The credentials that clients may omit, such as `objects.token`. The name of a listener, such as `etcd`, stands
    for all of its credentials that this node has no setting for. A cluster keeps requiring a credential until every
    member lists it here. A TLS listener that other machines can reach must require a credential, or be listed.
    """
    disable_protobuf_trim: bool = field(default=False, metadata={"expected": "true or false"})
    """Whether to stop the protobuf library from calling glibc's `malloc_trim`, which can stall a node with a large etcd
    store. The node then patches that library in its own memory at startup, and logs a warning if it cannot. Set this if
    `quorate doctor` recommends it.
    """
    admin: AdminConfig = field(default_factory=AdminConfig)
    audit: AuditConfig = field(default_factory=AuditConfig)
    outbound: OutboundConfig = field(default_factory=OutboundConfig)
    log: LogConfig = field(default_factory=LogConfig)
    name: str = name_setting(64)
    """The member name that etcd clients see for this node. Defaults to `node-N`, where N is the node's ID."""
    placement: PlacementConfig = PlacementConfig()
    replication: ReplicationConfig = ReplicationConfig()
    backup: BackupConfig = field(default_factory=BackupConfig)
    role: str = field(default="core", metadata={"pattern": "core|data", "expected": '"core" or "data"'})
    """Either `core` or `data`. Up to 9 core nodes vote on the membership and host all services. A data node hosts only
    shards of objects, and adds itself to the cluster of the other `members`. A member cannot change its role.
    """
    advertise: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}), metadata={"is_key": False})
    """The `[advertise]` section: the addresses that clients learn for this node, like etcd's `--advertise-client-urls`.
    Set them if clients reach the node through a proxy, NAT or a port mapping.
    """

    @property
    def is_data_node(self) -> bool:
        return self.role == "data"

    def display_name(self) -> str:
        return self.name or f"node-{self.node}"

    def advertised_addresses(self, services: Iterable[str]) -> tuple[tuple[str, str], ...]:
        """Return each service with the `host:port` or URL at which clients reach it.

        The default is its primary address, in which a wildcard host is replaced by the host of the peer address.
        """

        def default(address: Address) -> str:
            host = self.members[self.node].host if address.host in WILDCARD_HOSTS else address.host
            return str(Address(host, address.port))

        return tuple((service, self.advertise.get(service) or default(self.listen[service])) for service in services)

    def hosts(self) -> set[str]:
        """Return the hosts in `[members]`, `[listen]` and `[advertise]`."""
        addresses = [*self.members.values(), *(each for name in LISTENERS for each in self.listen.addresses(name))]
        addresses += [parse_advertised(text)[1] for text in self.advertise.values()]
        return {address.host for address in addresses}

    def client_listeners(self) -> dict[str, Address]:
        """Return the primary address of each listener of the enabled services."""
        return {name: self.listen[name] for name in listeners_of(self.services)}

    def listeners(self) -> dict[str, Address]:
        """Return the primary addresses of the peer listener, the admin listener and each enabled service."""
        return {"peer": self.listen.peer, "admin": self.listen.admin, **self.client_listeners()}

    def tls_for(self, listener: str) -> TlsConfig | None:
        """Return a listener's TLS settings, or None if it uses plaintext.

        The peer listener uses TLS only if `ca` is set.
        """
        if listener in CLIENT_LISTENERS and listener not in TLS_LISTENERS:
            return None
        tls = self.tls_overrides.get(listener, self.tls)
        return None if listener == "peer" and (tls is None or tls.ca is None) else tls

    def has_admin_credentials(self) -> bool:
        """Return whether a token file or a CA is configured for the callers of the admin listener."""
        tls = self.tls_for("admin")
        return self.admin.has_tokens or (tls is not None and tls.ca is not None)

    def is_optional(self, credential: str) -> bool:
        """Return whether `optional_credentials` lists a credential or its listener."""
        return credential in self.optional_credentials or listener_of(credential) in self.optional_credentials


def config_to_dict(config: NodeConfig) -> dict[str, Any]:
    """Return the configuration in the shape of the parsed TOML file, with absolute paths."""
    return tomllib.loads(render_config(config))


def redacted_settings(config: NodeConfig) -> dict[str, Any]:
    """Return the result of `config_to_dict` with a placeholder for each secret value."""
    settings = config_to_dict(config)
    for name, section in config.service_configs.items():
        for key in keys_of(section):
            if key.metadata.get("is_secret") and getattr(section, key.name):
                settings[name][key.name] = REDACTED
    return settings


def load_config(path: Path, overrides: Mapping[str, SettingValue] | None = None) -> NodeConfig:
    """Read and validate a TOML configuration file.

    Args:
        path: The file. Relative paths in it are resolved against its directory.
        overrides: Values that take precedence over the file, by dotted key such as `"listen.zookeeper"`.

    Raises:
        ConfigError: The file is unreadable or invalid. The error lists all problems.

    Example:
        ```python
        config = load_config(Path("node.toml"), {"timing.election_timeout_ms": 1000})
        ```
    """
    try:
        settings = tomllib.loads(read_text(path))
    except FileNotFoundError:
        raise ConfigError(str(path), ["file not found"]) from None
    except OSError as error:
        raise ConfigError(str(path), [f"cannot be read: {error.strerror}"]) from error
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(str(path), [f"is not valid TOML: {error}"]) from error
    return make_config(settings, overrides, source=str(path), directory=path.parent)


def make_config(
    settings: Mapping[str, Any],
    overrides: Mapping[str, SettingValue] | None = None,
    *,
    source: str = "configuration",
    directory: Path | None = None,
) -> NodeConfig:
    """Validate settings that have the structure of the TOML file, and return the configuration.

    Args:
        settings: The settings, with a nested dictionary for each section.
        overrides: Values that take precedence over `settings`, by dotted key.
        source: Names the origin of the settings in error messages.
        directory: The base for relative paths. Defaults to the working directory.

    Raises:
        ConfigError: The settings are invalid. The error lists all problems.
    """
    tree, problems = _copy_tree(settings), []
    for dotted_key, value in (overrides or {}).items():
        *sections, name = dotted_key.split(".")
        target: Any = tree
        for section in sections:
            target = target.setdefault(section, {}) if isinstance(target, dict) else None
        if isinstance(target, dict):
            target[name] = _parse_override(dotted_key, value) if isinstance(value, str) else value
        else:
            problems.append(f"{dotted_key}: no such setting; {'.'.join(sections)} is not a section")
    reader = _NodeConfigReader(tree, directory or Path())
    reader.problems += problems
    config = reader.read()
    if config is None:
        texts = [*_strings_in(tree)]
        raise ConfigError(source, [hide_passwords(problem, texts) for problem in reader.problems])
    return config


def _strings_in(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list):
        for item in [*value, *value.values()] if isinstance(value, Mapping) else value:
            yield from _strings_in(item)


def _parse_override(dotted_key: str, text: str) -> object:
    """Convert the text of an option or an environment variable to the declared type of a setting.

    Text that does not convert is returned unchanged, so that the reader reports it with the allowed values.
    """
    if dotted_key == "node" and (pod := re.fullmatch(r"[a-z0-9][a-z0-9.-]*-([0-9]{1,9})", text)):
        return int(pod[1])
    if dotted_key == "members":
        entries = [entry.partition("=") for entry in split_list(text)]
        members = {node.strip(): address.strip() for node, equals, address in entries if equals}
        return members if 0 < len(members) == len(entries) and not has_password(text) else text
    section, *names = dotted_key.split(".")
    if section == "listen":
        with suppress(tomllib.TOMLDecodeError):  # An IPv6 address starts with a bracket too, but is not valid TOML.
            if text.startswith("["):
                return tomllib.loads(f"value = {text}")["value"]
        return split_addresses(text) if "," in text else text.strip()
    declared: Any = SERVICES[section].config_type if section in SERVICES else get_type_hints(NodeConfig).get(section)
    for name in names:
        declared = get_type_hints(declared).get(name) if is_dataclass(declared) else None
    types = get_args(declared) if isinstance(declared, UnionType) else (declared,)
    if text in ("true", "false") and (bool in types or dotted_key == "insecure"):
        return text == "true"
    if int in types and re.fullmatch(r"-?[0-9]{1,30}(_[0-9]{3}){0,9}", text):
        return int(text)
    if get_origin(declared) is tuple and not text.startswith("["):
        return split_list(text)
    if get_origin(types[0]) in (tuple, Mapping):
        with suppress(tomllib.TOMLDecodeError):
            return tomllib.loads(f"value = {text}")["value"]
    return text


def _copy_tree(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _copy_tree(value) if isinstance(value, Mapping) else value for name, value in settings.items()}


def listen_value(addresses: Iterable[Address]) -> str | list[str]:
    """Return the value of a key in `[listen]`, which is a list only if the listener has several addresses."""
    texts = [str(address) for address in addresses]
    return texts[0] if len(texts) == 1 else texts


def render_config(config: NodeConfig, listeners: Collection[str] = ()) -> str:
    """Return TOML text that parses back to `config`. Most settings that have their default value are omitted.

    The addresses of `listeners` are written in any case, as are those of the configured services.
    """
    lines = [
        f"cluster = {toml_value(config.cluster)}",
        f"node = {config.node}",
        *([f"name = {toml_value(config.name)}"] if config.name else []),
        *([f"role = {toml_value(config.role)}"] if config.is_data_node else []),
        f"data = {toml_value(config.data)}",
        *([f"protocol = {toml_value(config.protocol)}"] if config.protocol is not None else []),
        f"services = {json.dumps(config.services)}",
        *([f"join = {str(config.join).lower()}"] if config.join is not None else []),
        *([f"secret_file = {toml_value(config.secret_file)}"] if config.secret_file is not None else []),
        *([f"insecure = {toml_value(config.insecure)}"] if config.insecure else []),
        *([f"optional_credentials = {toml_value(config.optional_credentials)}"] if config.optional_credentials else []),
        *(["disable_protobuf_trim = true"] if config.disable_protobuf_trim else []),
        "",
        "[members]",
        *(f'{node} = "{address}"' for node, address in sorted(config.members.items())),
        "",
        "[listen]",
        *(
            f"{name} = {toml_value(listen_value(config.listen.addresses(name)))}"
            for name in LISTENERS
            if name in (*listeners, *config.listeners())
            or config.listen.addresses(name) != ListenConfig(NO_ADDRESS).addresses(name)
        ),
    ]
    if config.advertise:
        lines += ["", "[advertise]", *(f"{name} = {toml_value(text)}" for name, text in config.advertise.items())]
    sections = {name: getattr(config, name) for name in _NODE_SECTIONS} | dict(config.service_configs)
    for name, section in sections.items():
        lines += render_section(name, section, type(section)())
    lines += render_section("tls", config.tls, None)
    for listener, tls in config.tls_overrides.items():
        lines += render_section(f"tls.{listener}", tls, config.tls)
    return "\n".join(lines) + "\n"


_NODE_SECTIONS: Mapping[str, type] = MappingProxyType(
    {
        "timing": TimingConfig,
        "limits": LimitsConfig,
        "replication": ReplicationConfig,
        "storage": StorageConfig,
        "placement": PlacementConfig,
        "backup": BackupConfig,
        "admin": AdminConfig,
        "audit": AuditConfig,
        "outbound": OutboundConfig,
        "log": LogConfig,
    }
)
_SECTION_TYPES: Mapping[str, type] = MappingProxyType(
    {
        **_NODE_SECTIONS,
        **{name: spec.config_type for name, spec in SERVICES.items()},
        **dict.fromkeys(("tls", *(f"tls.{listener}" for listener in TLS_LISTENERS)), TlsConfig),
    }
)
_KNOWN_KEYS = (
    *(key.name for key in keys_of(NodeConfig) if key.name not in _SECTION_TYPES),
    *(f"listen.{name}" for name in LISTENERS),
    "advertise",
    *(f"advertise.{name}" for name in SERVICES),
    *(f"{section}.{key.name}" for section, section_type in _SECTION_TYPES.items() for key in keys_of(section_type)),
    *_SECTION_TYPES,
)
SETTING_KEYS = tuple(key for key in _KNOWN_KEYS if key not in ("listen", "advertise", *_SECTION_TYPES))
"""The dotted key of every setting. `members` counts as one setting."""


class _NodeConfigReader(SettingsReader):
    """Validates parsed TOML in one pass and builds a `NodeConfig`, collecting every problem."""

    def read(self) -> NodeConfig | None:
        """Return the configuration, or None if there are problems."""
        self._check_unknown_keys(self.tree)
        # The top-level keys without metadata have their own methods, because most depend on each other.
        values = self.read_values("", self.tree, [key for key in keys_of(NodeConfig) if key.metadata])
        members = values["members"] = MappingProxyType(self._read_members())
        node = values["node"] = self._read_node(members)
        join = values["join"] = self._read_join()
        services = values["services"] = self._read_services() or ()
        values["protocol"] = self._read_protocol(services or tuple(SERVICES), 0 if join else len(members))
        values["listen"] = self._read_listen(members.get(node) if node is not None else None, services)
        values["advertise"] = self._read_advertise()
        values |= {name: self.read_fields(name, section_type) for name, section_type in _NODE_SECTIONS.items()}
        values["backup"] = self._resolve_backup(values["backup"] or BackupConfig())
        values["service_configs"] = self._read_service_configs(services)
        values["tls"], values["tls_overrides"] = read_tls(self)
        values["insecure"] = read_insecure(self)
        if values["timing"] is not None:
            self._check_timing(values["timing"])
        if values["limits"] is not None:
            self._check_limits(values["limits"], values["replication"] or ReplicationConfig())
        if values["storage"] is not None:
            self._check_storage(values["storage"])
        if values["outbound"] is not None:
            self._check_outbound(values["outbound"])
        for name, section in values["service_configs"].items():
            self._check_required_certificates(name, section, values["tls_overrides"].get(name, values["tls"]))
        return None if self.problems else NodeConfig(**values)

    def _check_required_certificates(self, service: str, section: ServiceConfig, tls: TlsConfig | None) -> None:
        """Report a service that requires client certificates although its listener never asks for one."""
        if "x509" in section.required_schemes() and (tls is None or tls.client_ca is None):
            self.report_missing("tls.client_ca", f"{service}.require_authentication lists x509, which needs it")

    def _check_unknown_keys(self, section: Mapping[str, Any], prefix: str = "") -> None:
        for name, value in section.items():
            if f"{prefix}{name}" not in _KNOWN_KEYS:
                self._report_unknown_key(f"{prefix}{name}")
            elif "." in name:  # In TOML, the dots of a quoted key do not separate sections.
                self.problems.append(f'{prefix}"{name}": no such setting; remove the quotes')
            elif isinstance(value, dict) and f"{prefix}{name}" not in SETTING_KEYS:
                self._check_unknown_keys(value, f"{prefix}{name}.")

    def _report_unknown_key(self, name: str) -> None:
        # A valid key is often placed in the wrong section, so also compare the names without their sections.
        bare_name = name.rpartition(".")[2]
        by_bare_name = {key.rpartition(".")[2]: key for key in _KNOWN_KEYS if not key.startswith("advertise.")}
        namesakes = [key for key in _KNOWN_KEYS if key.endswith(f".{bare_name}")]
        suggestions = namesakes if len(namesakes) == 1 else difflib.get_close_matches(name, _KNOWN_KEYS, 1, 0.8)
        suggestions = suggestions or [
            by_bare_name[match] for match in difflib.get_close_matches(bare_name, by_bare_name, 1, 0.75)
        ]
        section = name.rpartition(".")[0]
        siblings = [key for key in _KNOWN_KEYS if key.rpartition(".")[0] == section] or [
            key for key in _KNOWN_KEYS if "." not in key
        ]
        hint = f"did you mean {suggestions[0]}?" if suggestions else f"valid settings are {', '.join(siblings)}"
        self.problems.append(f"{name}: no such setting; {hint}")

    def _is_data_node(self) -> bool:
        return self.tree.get("role") == "data"

    def _read_join(self) -> bool | None:
        join = self.tree.get("join")
        if self._is_data_node():
            if join is not None and join is not True:
                self.report_invalid("join", join, "must be true or unset, because a data node cannot form a cluster")
            return True
        if join is None or isinstance(join, bool):
            return join
        self.report_invalid("join", join, "must be true (join an existing cluster) or false (bootstrap a new one)")
        return None

    def _resolve_backup(self, config: BackupConfig) -> BackupConfig:
        """Check the destination of backups, and make it absolute if it is a directory."""
        destination = config.destination
        for key, url in (("destination", destination), ("s3_endpoint", config.s3_endpoint)):
            # Observers can read the settings in the node's status.
            if has_password(url) and not URL_PATTERN.fullmatch(url):
                advice = "must not contain credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY instead"
                self.report_invalid(f"backup.{key}", REDACTED, advice)
                return config
        if config.s3_endpoint and not re.match(r"https?://[^/]", config.s3_endpoint):
            self.report_invalid("backup.s3_endpoint", config.s3_endpoint, "must start with https:// or http://")
        if not destination:
            if config != BackupConfig():
                self.report_missing("backup.destination", "give a directory or s3://BUCKET/PREFIX")
        elif not is_url(destination):
            return replace(config, destination=str(self.read_path("backup.destination", destination, "directory")))
        elif not URL_PATTERN.fullmatch(destination):
            self.report_invalid("backup.destination", destination, "must be a directory or s3://BUCKET/PREFIX")
        elif "//" in destination.removeprefix("s3://").rstrip("/"):
            # s3fs cannot list a key that starts with a slash, and SeaweedFS lists no prefix that repeats one.
            self.report_invalid("backup.destination", destination, "must not have two slashes in a row after s3://")
        return config

    def _read_members(self) -> dict[int, Address]:
        if isinstance(text := self.tree.get("members"), str):
            allowed = "must be a section, [members], or in a variable or option ID=HOST:PORT,... with distinct IDs"
            self.report_invalid("members", text, allowed)
            return {}
        section = self.read_section("members")
        if section is None:
            return {}
        least = 2 if self._is_data_node() else 1
        most = MAX_MEMBERS if self._is_data_node() or self.tree.get("join") else MAX_CORE_NODES
        if not least <= len(section) <= most:
            allowed = f'list from {least} to {most} nodes as `0 = "host:peer-port"`'
            self.problems.append(f"members has {len(section)} nodes: {allowed}")
        members: dict[int, Address] = {}
        for key, value in section.items():
            if re.fullmatch(r"0|[1-9][0-9]{0,8}", key) is None:
                self.report_invalid(f"members.{key}", value, "a node ID must be an integer from 0 to 999999999")
                continue
            address = self._read_address(f"members.{key}", value)
            if address is None:
                continue
            if problem := unreachable_reason(address):
                self.report_invalid(f"members.{key}", value, problem)
            for other, other_address in members.items():
                if other_address == address:
                    self.report_invalid(f"members.{key}", value, f"is already the address of members.{other}")
            members[int(key)] = address
        return members

    def _read_node(self, members: Mapping[int, Address]) -> int | None:
        node = self.tree.get("node")
        ids = ", ".join(str(member) for member in sorted(members))
        if node is None:
            self.report_missing("node", f"set it to this node's ID in [members] ({ids or 'none are listed'})")
        elif not isinstance(node, int) or isinstance(node, bool) or node < 0:
            self.report_invalid(
                "node", node, f"must be an integer, one of the IDs in [members] ({ids or 'none are listed'})"
            )
        elif members and node not in members:
            self.report_invalid("node", node, f"is not in [members], which lists {ids}")
        else:
            return node
        return None

    def _read_services(self) -> tuple[str, ...] | None:
        value = self.tree.get("services", [*DEFAULT_SERVICES])
        if isinstance(value, str):
            value = split_list(value)
        try:
            services = parse_services(value)
        except ValueError as error:
            self.report_invalid("services", value, str(error))
            return None
        # A data node may share the settings with which the core nodes formed the cluster.
        return tuple(name for name, spec in SERVICES.items() if spec.is_sharded) if self._is_data_node() else services

    def _read_protocol(self, services: Collection[str], voter_count: int) -> str | None:
        """Read `protocol` in its canonical form. `voter_count` is the number of initial voters, or 0 if unknown."""
        value = self.tree.get("protocol")
        if value is None:
            return None
        if not isinstance(value, str):
            self.report_invalid(
                "protocol", value, f"must be one of {', '.join(PROTOCOL_NAMES)}, or a list such as {EXAMPLE_SPEC!r}"
            )
            return None
        try:
            if self._is_data_node():
                others = tuple(f"{name}=" for name in SERVICES if name not in services)
                value = ",".join(part for part in split_list(value) if not part.startswith(others))
                if not value:
                    return None
            protocols = parse_protocols(value, services)
            if voter_count:
                check_quorums(protocols, voter_count)
            return format_protocols(protocols)
        except ValueError as error:
            self.report_invalid("protocol", value, str(error))
            return None

    def _read_address(self, name: str, value: object) -> Address | None:
        if not isinstance(value, str):
            self.report_invalid(name, value, 'must be "host:port"')
            return None
        try:
            return parse_address(value)
        except ValueError as error:
            self.problems.append(f"{name} = {error}")
            return None

    def _read_listen(self, member_address: Address | None, services: Collection[str]) -> ListenConfig | None:
        section = self.read_section("listen")
        if section is None:
            return None
        # Without a valid [members] entry, the peer address has no default. That problem is reported elsewhere, so use a
        # placeholder and still check the other listeners.
        defaults = ListenConfig(member_address or Address("127.0.0.1", 3181))
        addresses = {}
        for name in LISTENERS:
            addresses[name] = self._read_addresses(name, section[name]) if name in section else (defaults[name],)
            if not addresses[name]:
                return None
        in_use = {name: addresses[name] for name in ("peer", "admin", *listeners_of(services))}
        for conflict in listener_conflicts(in_use):
            self.report_invalid(*conflict)
        primary = {name: each[0] for name, each in addresses.items()}
        secondary = {name: each[1:] for name, each in addresses.items() if each[1:]}
        return ListenConfig(primary.pop("peer"), primary.pop("admin"), primary, secondary)

    def _read_addresses(self, listener: str, value: object) -> tuple[Address, ...]:
        """Return the valid addresses of a listener, with the loopback addresses last."""
        items = value if isinstance(value, list) and value else [value]
        addresses = [address for item in items if (address := self._read_address(f"listen.{listener}", item))]
        return tuple(sorted(addresses, key=lambda address: is_loopback(address.host)))

    def _read_advertise(self) -> Mapping[str, str]:
        section, advertised = self.read_section("advertise") or {}, {}
        for name, spec in SERVICES.items():
            if (value := section.get(name, "")) == "":
                continue
            with suppress(ValueError):
                prefix, address = parse_advertised(str(value))
                if (spec.advertises_urls or not prefix) and not unreachable_reason(address):
                    advertised[name] = f"{prefix}{address}"
                    continue
            url = ", or its http:// or https:// URL without a path" if spec.advertises_urls else ""
            self.report_invalid(f"advertise.{name}", value, f'must be one "host:port" that clients can connect to{url}')
        return MappingProxyType(advertised)

    def _read_service_configs(self, enabled: Collection[str]) -> Mapping[str, ServiceConfig]:
        configs, listen = {}, self.tree.get("listen")
        for name, spec in SERVICES.items():
            config = self.read_fields(name, spec.config_type)
            if config is None:
                continue
            try:
                configs[name] = config.resolve_paths(self.directory)
            except OSError as error:
                self.problems.append(f"{name}: {error.filename}: {error.strerror}")
            for problem in config.problems():
                self.report_invalid(*problem)
            missing = config.missing_settings()
            if name in enabled:
                for key, hint in missing.items():
                    self.report_missing(f"{name}.{key}", hint)
            elif enabled and missing and isinstance(listen, dict) and name in listen:
                # The file was written for the service's launcher, which supplies the missing settings.
                advice = f"run `{spec.launcher}`, or " * bool(spec.launcher) + f'set services = ["{name}"]'
                self.report_invalid(
                    f"listen.{name}", listen[name], f"is set, but the {name} service is not enabled: {advice}"
                )
        return MappingProxyType(configs)

    def _check_timing(self, timing: TimingConfig) -> None:
        if timing.heartbeat_interval_ms * 3 > timing.election_timeout_ms:
            self.report_invalid(
                "timing.heartbeat_interval_ms",
                timing.heartbeat_interval_ms,
                f"must be at most a third of timing.election_timeout_ms ({timing.election_timeout_ms}), so that two "
                "lost heartbeats do not cause an election",
            )
        if timing.longest_election_timeout_ms < timing.election_timeout_ms:
            self.report_invalid(
                "timing.max_election_timeout_ms",
                timing.max_election_timeout_ms,
                f"must be at least timing.election_timeout_ms ({timing.election_timeout_ms}), or 0",
            )

    def _check_limits(self, limits: LimitsConfig, replication: ReplicationConfig) -> None:
        largest_bytes = limits.largest_request_bytes
        if limits.memory_bytes is not None and limits.memory_bytes < MIN_MEMORY_PER_REQUEST_BYTE * largest_bytes:
            self.report_invalid(
                "limits.memory_bytes",
                limits.memory_bytes,
                f"must be at least {MIN_MEMORY_PER_REQUEST_BYTE} times limits.max_request_bytes "
                f"({largest_bytes}), so that a listener's share holds the largest request",
            )
        for key, value, least in (
            ("replication.max_uncommitted_bytes", replication.max_uncommitted_bytes, largest_bytes),
            ("limits.max_output_buffer_bytes", limits.max_output_buffer_bytes, limits.request_limit_bytes()),
        ):
            if value < least:
                requirement = f"must be at least limits.max_request_bytes ({least}), so that the largest request fits"
                self.report_invalid(key, value, requirement)

    def _check_outbound(self, outbound: OutboundConfig) -> None:
        for key, entries in (("exempt", outbound.exempt), ("deny", outbound.deny)):
            for entry in entries:
                try:
                    parse_destination(entry)
                except ValueError:
                    examples = '"lb.example.com", "10.0.0.0/8:2379" or "[::1]:4181"'
                    requirement = f"must be HOST or HOST:PORT, such as {examples}; {NETWORK_RULE}"
                    self.report_invalid(f"outbound.{key}", entry, requirement)

    def _check_storage(self, storage: StorageConfig) -> None:
        if storage.snapshot_threshold_bytes < 2 * storage.segment_bytes:
            self.report_invalid(
                "storage.snapshot_threshold_bytes",
                storage.snapshot_threshold_bytes,
                f"must be at least twice storage.segment_bytes ({storage.segment_bytes}), "
                "because a snapshot frees whole segments only",
            )


def parse_services(names: object) -> tuple[str, ...]:
    """Validate a list of service names and return them in the order of `SERVICES`. Raises ValueError."""
    available = ", ".join(SERVICES)
    if not isinstance(names, list) or not names:
        raise ValueError(f"must be a list of at least one of: {available}")
    for name in names:
        if not isinstance(name, str) or name not in SERVICES:
            raise ValueError(f"unknown service {json.dumps(name, default=str)}: expected one of {available}")
    return tuple(name for name in SERVICES if name in names)


def listener_conflicts(addresses: Mapping[str, Iterable[Address]]) -> Iterator[tuple[str, str, str]]:
    """Yield the key, value and problem of each listener that would bind the same port as an earlier one."""
    named = [(name, address) for name, each in addresses.items() for address in each]
    for (other, other_address), (name, address) in itertools.combinations(named, 2):
        if addresses_conflict(address, other_address):
            yield f"listen.{name}", str(address), f"conflicts with listen.{other} ({other_address})"
