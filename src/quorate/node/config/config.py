"""A node's settings: what they are, what is allowed, and how they are read from TOML.

The dataclasses below are the only list of settings.  Reading, checking and writing walk
their fields, so a setting is added in one place.  All that is wrong with a file is
reported together, because mending a file one error at a time is a chore:

    node.toml: 2 problems
      timing.heartbeat_interval_ms = 300: must be at most a third of timing.election_timeout_ms (300), ...
      limits.max_conections: no such setting; did you mean limits.max_connections?

A relative `data` folder is relative to the file that names it, not to where the node was
started, so that a node finds the same data from everywhere.
"""

from __future__ import annotations

import difflib
import json
import re
import tomllib
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, is_dataclass, replace
from pathlib import Path
from types import MappingProxyType, UnionType
from typing import Any, TypeAlias, TypeVar, get_args, get_origin, get_type_hints

from quorate.node.config.address import NO_ADDRESS, WILDCARD_HOSTS, Address, parse_address, why_unreachable
from quorate.node.config.log import read_log, render_log
from quorate.node.config.objects import ObjectsConfig, read_objects, render_objects
from quorate.node.config.protocols import EXAMPLE, PROTOCOL_NAMES, check_quorums, protocol_text, protocols_of
from quorate.node.config.reader import RENAMED_KEYS, SettingsReader, toml_value
from quorate.node.config.security import (
    LISTENERS,
    AdminConfig,
    AuditConfig,
    exposure,
    is_loopback,
    read_admin,
    read_audit,
    read_insecure,
    read_tls,
)
from quorate.node.config.security import TlsConfig as TlsConfig
from quorate.node.config.security import render as render_protection
from quorate.runtime.log_config import LogConfig

SettingValue: TypeAlias = str | int

DEFAULT_REVISION_BUMP = 1_000_000_000
"""How far a restore advances revisions. etcd's recovery guide uses this value: a week of 1,500 writes per second."""

SERVICE_GROUPS: Mapping[str, int] = MappingProxyType({"zookeeper": 1, "etcd": 2, "objects": 3})
"""Names that the setting `services` may have -> the group that replicates each.

The numbers stand in logs, snapshots and messages, so they never change; 0 is the cluster's own group.
"""

DEFAULT_SERVICES = ("zookeeper", "etcd")
"""Objects need code to serve."""

MAX_MEMBERS = 9
"""A write waits for a majority, so more members than this make a cluster slower and hardly safer."""


class ConfigError(Exception):
    """One or more settings are wrong.  Each problem names the setting, what came and what is allowed."""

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
DEFAULT_ZOOKEEPER = Address("127.0.0.1", 2181)
DEFAULT_ETCD = Address("127.0.0.1", 2379)
DEFAULT_OBJECTS = Address("127.0.0.1", 8000)


def _number(default: int, low: int, high: int) -> Any:
    """A whole number from `low` to `high`, both allowed."""
    return field(default=default, metadata={"low": low, "high": high})


@dataclass(frozen=True, slots=True)
class ListenConfig:
    """Where this node listens."""

    peer: Address
    """For the other nodes.  Default: the node's own address in [members]."""
    admin: Address = DEFAULT_ADMIN
    """For `quorate status`, health checks and metrics (HTTP)."""
    zookeeper: Address = DEFAULT_ZOOKEEPER
    """For ZooKeeper clients."""
    etcd: Address = DEFAULT_ETCD
    """For etcd clients."""
    objects: Address = DEFAULT_OBJECTS
    """For callers of objects (HTTP)."""


@dataclass(frozen=True, slots=True)
class TimingConfig:
    """Milliseconds.  The same on every node of a cluster."""

    election_timeout_ms: int = _number(300, 50, 60_000)
    """A follower stands for election after this long without its leader, and up to as long again by chance."""
    max_election_timeout_ms: int = _number(0, 0, 600_000)
    """Where round trips take long, the election timeout grows with them up to this; 0 for ten times the shortest."""
    heartbeat_interval_ms: int = _number(80, 5, 20_000)
    """At most a third of the election timeout, so that two lost heartbeats do not unseat a leader."""

    @property
    def longest_election_timeout_ms(self) -> int:
        return self.max_election_timeout_ms or 10 * self.election_timeout_ms


@dataclass(frozen=True, slots=True)
class LimitsConfig:
    """What a node bears before it slows somebody down or sends them away.  Sizes in bytes."""

    max_request_bytes: int = _number(1 << 20, 1 << 10, 64 << 20)
    """The largest request that a client may send."""
    max_connections: int = _number(10_000, 1, 1_000_000)
    """Client connections to one service of this node."""
    max_requests_in_flight: int = _number(1_000, 1, 1_000_000)
    """Unanswered requests of one connection before the node stops reading from it."""
    max_output_buffer_bytes: int = _number(4 << 20, 64 << 10, 1 << 30)
    """Further unsent replies that a client which has stopped reading may gather before the node closes it."""
    quota_bytes: int = _number(2 << 30, 1 << 20, 1 << 40)
    """Znodes take at most this, and so do objects; then they cannot grow.  Keys have `etcd.quota_bytes`."""
    max_in_flight_bytes: int = _number(16 << 20, 64 << 10, 128 << 20)
    """Log entries sent to one peer and not yet acknowledged by it."""
    max_message_bytes: int = _number(1 << 20, 4 << 10, 64 << 20)
    """Log entries in one message to a peer, unless a single entry is larger."""
    max_uncommitted_bytes: int = _number(64 << 20, 64 << 10, 4 << 30)
    """A leader takes no more writes while this much waits to be committed."""
    max_log_cache_bytes: int = _number(32 << 20, 64 << 10, 4 << 30)
    """Committed log entries kept in memory for lagging peers; one further behind gets a snapshot."""
    leader_wait_timeout_ms: int = _number(3_000, 0, 60_000)
    """How long (ms) a write waits for a leader to be elected before it is refused."""


@dataclass(frozen=True, slots=True)
class StorageConfig:
    """The log on disk.  Sizes in bytes."""

    segment_bytes: int = _number(16 << 20, 1 << 16, 1 << 30)
    """Size of one preallocated file of the log."""
    snapshot_threshold_bytes: int = _number(64 << 20, 1 << 17, 64 << 30)
    """A snapshot is taken when the log has grown by this much since the last one."""


@dataclass(frozen=True, slots=True)
class EtcdConfig:
    """The etcd service.  The same on every node of a cluster.  Sizes in bytes; the defaults are etcd's, but for one."""

    quota_bytes: int = _number(2 << 30, 1 << 20, 1 << 40)
    """Keys and values, with their history, take at most this; then writes are refused until some are deleted."""
    max_request_bytes: int = _number(3 << 19, 1 << 10, 64 << 20)
    """The largest request that a client may send."""
    max_txn_ops: int = _number(128, 1, 1_000_000)
    """Operations in one branch of a transaction."""
    watch_progress_interval_ms: int = _number(600_000, 100, 86_400_000)
    """A watch that asked for it is told of progress after this long (ms) without events."""
    auth_token: str = "simple"
    """What users are given when they log in: "simple", or "jwt,..." as etcd's `--auth-token`."""
    auth_token_ttl_s: int = _number(300, 1, 86_400 * 365)
    """A simple token is good for so long after its last use."""
    bcrypt_cost: int = _number(10, 4, 31)
    """Of hashing a password: each more takes twice as long."""
    auto_compaction_retention_s: int = _number(3_600, 0, 86_400 * 3_650)
    """Older versions of keys are forgotten after this long (s).  0, as in etcd: only when a client compacts them."""


@dataclass(frozen=True, slots=True)
class ZooKeeperConfig:
    """Settings of the ZooKeeper service.  Use the same values on every node.  The defaults are ZooKeeper's."""

    min_session_timeout_ms: int = _number(4_000, 100, 86_400_000)
    """A client that requests a shorter session timeout gets this one (ZooKeeper's `minSessionTimeout`)."""
    max_session_timeout_ms: int = _number(40_000, 100, 86_400_000)
    """A client that requests a longer session timeout gets this one (ZooKeeper's `maxSessionTimeout`)."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """All that one node is told.  Build it with `load_config` or `make_config`, which check it."""

    cluster: str
    """The same on each node of a cluster; nodes refuse peers of another cluster."""
    node: int
    """This node's id: a key of `members`."""
    data: Path
    """The node's data folder, absolute."""
    members: Mapping[int, Address]
    """All nodes of the cluster, with the address where their peers reach them."""
    listen: ListenConfig
    protocol: str | None = None
    """Which one each group runs on (`protocols.protocol_text`); None for that of the data folder, or the defaults."""
    join: bool | None = None
    """True: this node is added to a cluster that exists (`quorate member add`); `members` says where some of it is.

    False: the members form a new cluster.  None: the same, but the only member of a new cluster listens first for
    others who know it (`roster.ALONE_MS`), in case that this cluster has grown since and the folder was lost.
    """
    timing: TimingConfig = TimingConfig()
    limits: LimitsConfig = LimitsConfig()
    storage: StorageConfig = StorageConfig()
    services: tuple[str, ...] = DEFAULT_SERVICES
    """What the cluster serves, in the order of `SERVICE_GROUPS`; decided for good when it is formed."""
    etcd: EtcdConfig = EtcdConfig()
    tls: TlsConfig | None = None
    """Of every listener without one of its own; None: they speak in the clear."""
    tls_of: Mapping[str, TlsConfig] = field(default_factory=lambda: MappingProxyType({}))
    """Listener -> its own."""
    secret_file: Path | None = None
    """File with what all nodes of the cluster know, and nobody else: who does not is no peer."""
    insecure: tuple[str, ...] = ()
    """Listeners that may be reached in the clear from other machines."""
    admin: AdminConfig = field(default_factory=AdminConfig)
    audit: AuditConfig = field(default_factory=AuditConfig)
    log: LogConfig = field(default_factory=LogConfig)
    objects: ObjectsConfig = field(default_factory=ObjectsConfig)
    name: str = ""
    """What clients of etcd see this node called; empty for `node-N`."""
    requested_limits: LimitsConfig | None = field(default=None, kw_only=True, compare=False)
    """The configured limits, if `limits` had to be lowered to fit this machine.  Not a setting."""
    zookeeper: ZooKeeperConfig = ZooKeeperConfig()

    def called(self) -> str:
        return self.name or f"node-{self.node}"

    def reachable(self) -> tuple[tuple[str, str], ...]:
        """(service, host:port where its clients reach this node): not the wildcard on which it may listen."""
        own = self.members[self.node]
        return tuple(
            (service, str(Address(own.host, address.port) if address.host in WILDCARD_HOSTS else address))
            for service, address in self.clients().items()
        )

    def clients(self) -> dict[str, Address]:
        """Service -> where its clients connect, of those that are served."""
        return {service: getattr(self.listen, service) for service in self.services}

    def tls_at(self, listener: str) -> TlsConfig | None:
        """None where it speaks in the clear.  Nodes speak TLS with one another only if they know who signs for them."""
        tls = self.tls_of.get(listener, self.tls)
        return None if listener == "peer" and (tls is None or tls.ca is None) else tls


def refuse_exposed(config: NodeConfig, source: str) -> None:
    """To listen to the world is a decision.  Raises ConfigError where nobody has made it."""
    problems = []
    for name, address in {"peer": config.listen.peer, "admin": config.listen.admin, **config.clients()}.items():
        if not is_loopback(address.host) and name not in config.insecure:
            problem = exposure(name, config.tls_at(name), config.admin)
            problems += [f'listen.{name} = "{address}": {problem}'] if problem else []
    if problems:
        raise ConfigError(source, problems)


def protections(config: NodeConfig) -> dict[str, list[str]]:
    """Return what restricts access to each listener, so that `quorate status` can compare the nodes.

    The values are "loopback" (only this machine can connect), "tls" (plaintext is refused), and the credentials that
    are required: "certificate", "secret", "token", or for the admin listener "login" (a certificate or a token).
    """
    found = {}
    for name, address in {"peer": config.listen.peer, "admin": config.listen.admin, **config.clients()}.items():
        if address == NO_ADDRESS:
            continue
        tls = config.tls_at(name)
        needs_tls = tls is not None and name not in config.insecure
        applies = {"loopback": is_loopback(address.host), "tls": needs_tls}
        if name == "admin":
            applies["login"] = config.admin.has_tokens or (tls is not None and tls.ca is not None)
        elif name == "peer":
            applies |= {"certificate": needs_tls, "secret": config.secret_file is not None}
        else:
            applies["certificate"] = needs_tls and tls is not None and tls.client_ca is not None
            applies["token"] = name == "objects" and config.objects.token_file is not None
        found[name] = [protection for protection, is_set in applies.items() if is_set]
    return found


def settings_of(config: NodeConfig) -> dict[str, Any]:
    """Return the configuration in the shape of the parsed TOML file, with absolute paths."""
    return tomllib.loads(render_config(replace(config, limits=config.requested_limits or config.limits)))


def load_config(path: Path, overrides: Mapping[str, SettingValue] | None = None) -> NodeConfig:
    """Read a TOML file.  `overrides` maps dotted names (`"listen.zookeeper"`) to values that win over the file's.

    Raises ConfigError, with all problems at once.
    """
    try:
        settings = tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise ConfigError(str(path), ["there is no such file"]) from None
    except OSError as error:
        raise ConfigError(str(path), [f"cannot be read: {error.strerror}"]) from error
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(str(path), [f"is not TOML: {error}"]) from error
    return make_config(settings, overrides, source=str(path), folder=path.parent)


def make_config(
    settings: Mapping[str, Any],
    overrides: Mapping[str, SettingValue] | None = None,
    *,
    source: str = "configuration",
    folder: Path | None = None,
) -> NodeConfig:
    """Check settings shaped like the TOML file.  `folder` is what relative paths in it are relative to.

    Raises ConfigError, with all problems at once.
    """
    tree = _copied(settings)
    for dotted, value in (overrides or {}).items():
        *sections, name = dotted.split(".")
        target: Any = tree
        for section in sections:
            target = target.setdefault(section, {}) if isinstance(target, dict) else None
        if isinstance(target, dict):
            target[name] = _parse_override(dotted, value) if isinstance(value, str) else value
    reader = _Reader(tree, folder or Path())
    config = reader.config()
    if config is None or reader.problems:
        raise ConfigError(source, reader.problems)
    return config


def _parse_override(dotted: str, text: str) -> object:
    """Convert command-line text to the declared type of a setting.

    Text that does not convert is returned unchanged, so that the reader reports it with the allowed values.
    """
    declared: Any = NodeConfig
    for name in dotted.split("."):
        declared = get_type_hints(declared).get(name) if is_dataclass(declared) else None
    types = get_args(declared) if isinstance(declared, UnionType) else (declared,)
    if text in ("true", "false") and (bool in types or dotted == "insecure"):
        return text == "true"
    if int in types and re.fullmatch(r"-?[0-9]{1,30}(_[0-9]{3}){0,9}", text):
        return int(text)
    if get_origin(declared) is tuple:
        if not text.startswith("["):
            return text.split(",") if text else []
        with suppress(tomllib.TOMLDecodeError):
            return tomllib.loads(f"value = {text}")["value"]
    return text


def _copied(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {name: _copied(value) if isinstance(value, Mapping) else value for name, value in settings.items()}


def render_config(config: NodeConfig) -> str:
    """The TOML text that reads back as `config`.  Settings at their default are left out."""
    lines = [
        f"cluster = {toml_value(config.cluster)}",
        f"node = {config.node}",
        *([f"name = {toml_value(config.name)}"] if config.name else []),
        f"data = {toml_value(config.data)}",
        *([f"protocol = {toml_value(config.protocol)}"] if config.protocol is not None else []),
        f"services = {json.dumps(config.services)}",
        *([f"join = {str(config.join).lower()}"] if config.join is not None else []),
        *([f"secret_file = {toml_value(config.secret_file)}"] if config.secret_file is not None else []),
        *([f"insecure = {toml_value(config.insecure)}"] if config.insecure else []),
        "",
        "[members]",
        *(f'{node} = "{address}"' for node, address in sorted(config.members.items())),
        "",
        "[listen]",
        *(
            f'{setting.name} = "{getattr(config.listen, setting.name)}"'
            for setting in fields(ListenConfig)
            if _is_heeded(setting.name, config.services) or getattr(config.listen, setting.name) != setting.default
        ),
    ]
    for name in _NUMBER_SECTIONS:
        section = getattr(config, name)
        changed = [s.name for s in fields(section) if getattr(section, s.name) != s.default]
        if changed:
            lines += ["", f"[{name}]", *(f"{setting} = {toml_value(getattr(section, setting))}" for setting in changed)]
    lines += render_objects(config.objects)
    lines += render_log(config.log)
    lines += render_protection(config.tls, config.tls_of, config.admin, config.audit)
    return "\n".join(lines) + "\n"


_NUMBER_SECTIONS = MappingProxyType(
    {
        "timing": TimingConfig,
        "limits": LimitsConfig,
        "storage": StorageConfig,
        "etcd": EtcdConfig,
        "zookeeper": ZooKeeperConfig,
    }
)
_LISTENERS = tuple(setting.name for setting in fields(ListenConfig))
_KNOWN = (
    *("cluster", "node", "name", "data", "protocol", "services", "join", "secret_file", "insecure"),
    *("members", "listen", "tls", "admin", "audit", "log", "objects"),
    *(f"listen.{name}" for name in _LISTENERS),
    *_NUMBER_SECTIONS,
    *(f"{section}.{s.name}" for section, shape in _NUMBER_SECTIONS.items() for s in fields(shape)),
    *(f"tls.{s.name}" for s in fields(TlsConfig)),
    *(f"tls.{listener}" for listener in LISTENERS),
    *(f"tls.{listener}.{s.name}" for listener in LISTENERS for s in fields(TlsConfig)),
    *(f"admin.{s.name}" for s in fields(AdminConfig)),
    *(f"audit.{s.name}" for s in fields(AuditConfig)),
    *(f"log.{s.name}" for s in fields(LogConfig)),
    *(f"objects.{s.name}" for s in fields(ObjectsConfig)),
)

_Section = TypeVar("_Section")


class _Reader(SettingsReader):
    """One pass over all settings."""

    def config(self) -> NodeConfig | None:
        self._refuse_unknown(self.tree)
        cluster = self._cluster()
        members = self._members()
        node = self._node(members)
        name = self._name()
        data = self._data()
        join = self._join()
        services = self._services()
        objects = read_objects(self, "objects" in (services or ()))
        protocol = self._protocol(services or tuple(SERVICE_GROUPS), 0 if join else len(members))
        listen = self._listen(members.get(node) if node is not None else None, services or ())
        timing = self._numbers("timing", TimingConfig)
        limits = self._numbers("limits", LimitsConfig)
        storage = self._numbers("storage", StorageConfig)
        etcd = self._numbers("etcd", EtcdConfig)
        zookeeper = self._numbers("zookeeper", ZooKeeperConfig)
        tls, tls_of = read_tls(self)
        secret_file = self.path("secret_file", self.tree["secret_file"], "file") if "secret_file" in self.tree else None
        insecure, admin, audit, log = read_insecure(self), read_admin(self), read_audit(self), read_log(self)
        if timing is not None:
            self._check_timing(timing)
        if limits is not None:
            self._check_limits(limits, etcd)
        if storage is not None:
            self._check_storage(storage)
        if zookeeper is not None:
            self._check_zookeeper(zookeeper)
        if (
            cluster is None
            or node is None
            or data is None
            or listen is None
            or timing is None
            or limits is None
            or storage is None
            or services is None
            or etcd is None
            or zookeeper is None
        ):
            return None
        return NodeConfig(
            cluster,
            node,
            data,
            MappingProxyType(members),
            listen,
            protocol,
            join,
            timing,
            limits,
            storage,
            services,
            etcd,
            tls,
            tls_of,
            secret_file,
            insecure,
            admin,
            audit,
            log,
            objects,
            name,
            zookeeper,
        )

    def _refuse_unknown(self, section: Mapping[str, Any], prefix: str = "") -> None:
        for name, value in section.items():
            if f"{prefix}{name}" not in _KNOWN:
                self._unknown(f"{prefix}{name}")
            elif isinstance(value, dict) and name != "members":
                self._refuse_unknown(value, f"{prefix}{name}.")

    def _unknown(self, name: str) -> None:
        if name in RENAMED_KEYS:
            self.problems.append(f"{name}: this setting was renamed to {RENAMED_KEYS[name]}")
            return
        # A setting is often right and in the wrong section, so the bare names are compared too.
        last = name.rpartition(".")[2]
        by_last = {known.rpartition(".")[2]: known for known in _KNOWN}
        close = difflib.get_close_matches(name, _KNOWN, 1, 0.8)
        close = close or [by_last[found] for found in difflib.get_close_matches(last, by_last, 1, 0.75)]
        section = name.rpartition(".")[0]
        siblings = [known for known in _KNOWN if known.rpartition(".")[0] == section] or [
            known for known in _KNOWN if "." not in known
        ]
        hint = f"did you mean {close[0]}?" if close else f"known are {', '.join(siblings)}"
        self.problems.append(f"{name}: no such setting; {hint}")

    def _cluster(self) -> str | None:
        allowed = "1 to 64 letters, digits, '.', '_' or '-', the same on every node of the cluster"
        cluster = self.tree.get("cluster")
        if cluster is None:
            self.missing("cluster", f"give the cluster a name of {allowed}")
        elif not isinstance(cluster, str) or re.fullmatch(r"[A-Za-z0-9._-]{1,64}", cluster) is None:
            self.wrong("cluster", cluster, f"must be {allowed}")
        else:
            return cluster
        return None

    def _name(self) -> str:
        name = self.tree.get("name", "")
        if isinstance(name, str) and re.fullmatch(r"[A-Za-z0-9._-]{0,64}", name):
            return name
        self.wrong("name", name, "must be 1 to 64 letters, digits, '.', '_' or '-'; without it the node is `node-N`")
        return ""

    def _join(self) -> bool | None:
        join = self.tree.get("join")
        if join is None or isinstance(join, bool):
            return join
        self.wrong(
            "join", join, "must be true (this node is added to a cluster that exists) or false (it forms a new one)"
        )
        return None

    def _members(self) -> dict[int, Address]:
        section = self.section("members")
        if section is None:
            return {}
        if not 1 <= len(section) <= MAX_MEMBERS:
            allowed = f'list from 1 to {MAX_MEMBERS} nodes as `0 = "host:peer-port"`'
            self.problems.append(f"members has {len(section)} nodes: {allowed}")
        members: dict[int, Address] = {}
        for key, value in section.items():
            if re.fullmatch(r"0|[1-9][0-9]{0,8}", key) is None:
                self.wrong(f"members.{key}", value, "a node's id must be a whole number from 0 to 999999999")
                continue
            address = self._address(f"members.{key}", value)
            if address is None:
                continue
            if problem := why_unreachable(address):
                self.wrong(f"members.{key}", value, problem)
            for other, known in members.items():
                if known == address:
                    self.wrong(f"members.{key}", value, f"is the address of members.{other} already")
            members[int(key)] = address
        return members

    def _node(self, members: Mapping[int, Address]) -> int | None:
        node = self.tree.get("node")
        ids = ", ".join(str(member) for member in sorted(members))
        if node is None:
            self.missing("node", f"say which of the members this node is ({ids or 'none are listed'})")
        elif not isinstance(node, int) or isinstance(node, bool) or node < 0:
            self.wrong("node", node, f"must be a whole number, one of the members ({ids or 'none are listed'})")
        elif members and node not in members:
            self.wrong("node", node, f"is not in [members], which lists {ids}")
        else:
            return node
        return None

    def _data(self) -> Path | None:
        data = self.tree.get("data")
        if data is None:
            self.missing("data", "name the folder for this node's log and snapshots")
            return None
        return self.path("data", data, "folder")

    def _services(self) -> tuple[str, ...] | None:
        value = self.tree.get("services", [*DEFAULT_SERVICES])
        if isinstance(value, str):
            value = value.split(",")
        try:
            return parse_services(value)
        except ValueError as error:
            self.wrong("services", value, str(error))
            return None

    def _protocol(self, services: Collection[str], voters: int) -> str | None:
        """`voters`: how many form the cluster; 0 where that is not known."""
        value = self.tree.get("protocol")
        if value is None:
            return None
        if not isinstance(value, str):
            self.wrong("protocol", value, f"must be one of {', '.join(PROTOCOL_NAMES)}, or a list as {EXAMPLE!r}")
            return None
        try:
            protocols = protocols_of(value, services)
            if voters:
                check_quorums(protocols, voters)
            return protocol_text(protocols)
        except ValueError as error:
            self.wrong("protocol", value, str(error))
            return None

    def _address(self, name: str, value: object) -> Address | None:
        if not isinstance(value, str):
            self.wrong(name, value, 'must be "host:port"')
            return None
        try:
            return parse_address(value)
        except ValueError as error:
            self.problems.append(f"{name} = {error}")
            return None

    def _listen(self, own_member: Address | None, services: Collection[str]) -> ListenConfig | None:
        section = self.section("listen")
        if section is None:
            return None
        # Without a valid [members] entry the peer address has no default; the problem is then
        # reported there, and a stand-in lets the other listeners be checked.
        addresses = {"peer": own_member or Address("127.0.0.1", 3181)}
        addresses |= {s.name: s.default for s in fields(ListenConfig) if isinstance(s.default, Address)}
        for name in _LISTENERS:
            if name in section:
                address = self._address(f"listen.{name}", section[name])
                if address is None:
                    return None
                addresses[name] = address
        if services and "objects" in section and "objects" not in services:
            # Else a cluster would be formed for good that serves everything else.
            advice = 'run `quorate serve FILE`, or write services = ["objects"]'
            self.wrong("listen.objects", str(addresses["objects"]), f"is for objects, which are not served: {advice}")
        taken: dict[str, Address] = {}
        for name, address in addresses.items():
            if not _is_heeded(name, services):
                continue
            for other, known in taken.items():
                if _collide(address, known):
                    self.wrong(f"listen.{name}", str(address), f"is taken by listen.{other} ({known})")
            taken[name] = address
        return ListenConfig(**addresses)

    def _numbers(self, name: str, shape: Callable[..., _Section]) -> _Section | None:
        section = self.section(name)
        if section is None:
            return None
        values: dict[str, SettingValue] = {}
        sound = True
        for setting in fields(shape):  # type: ignore[arg-type]
            value = section.get(setting.name, setting.default)
            if isinstance(setting.default, str):
                if isinstance(value, str):
                    values[setting.name] = self._with_absolute_keys(value)
                else:
                    self.wrong(f"{name}.{setting.name}", value, "must be a text")
                    sound = False
                continue
            low, high = setting.metadata["low"], setting.metadata["high"]
            if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
                self.wrong(f"{name}.{setting.name}", value, f"must be a whole number from {low} to {high}")
                sound = False
            else:
                values[setting.name] = value
        return shape(**values) if sound else None

    def _with_absolute_keys(self, token: str) -> str:
        """Of `etcd.auth_token`: files of keys are relative to that of the settings, as all others."""
        parts = [part.partition("=") for part in token.split(",")]
        return ",".join(
            f"{name}={(self._folder / value).absolute()}" if name in ("priv-key", "pub-key") else name + equals + value
            for name, equals, value in parts
        )

    def _check_timing(self, timing: TimingConfig) -> None:
        if timing.heartbeat_interval_ms * 3 > timing.election_timeout_ms:
            self.wrong(
                "timing.heartbeat_interval_ms",
                timing.heartbeat_interval_ms,
                f"must be at most a third of timing.election_timeout_ms ({timing.election_timeout_ms}), "
                "so that two lost heartbeats do not unseat a leader",
            )
        if timing.longest_election_timeout_ms < timing.election_timeout_ms:
            self.wrong(
                "timing.max_election_timeout_ms",
                timing.max_election_timeout_ms,
                f"must be at least timing.election_timeout_ms ({timing.election_timeout_ms}), or 0",
            )

    def _check_limits(self, limits: LimitsConfig, etcd: EtcdConfig | None) -> None:
        for name in ("max_uncommitted_bytes", "max_output_buffer_bytes"):
            if getattr(limits, name) < limits.max_request_bytes:
                self.wrong(
                    f"limits.{name}",
                    getattr(limits, name),
                    f"must be at least limits.max_request_bytes ({limits.max_request_bytes}), "
                    "or the largest request could never pass",
                )
        if etcd is not None and limits.max_uncommitted_bytes < etcd.max_request_bytes:
            self.wrong(
                "limits.max_uncommitted_bytes",
                limits.max_uncommitted_bytes,
                f"must be at least etcd.max_request_bytes ({etcd.max_request_bytes}), "
                "or the largest request could never pass",
            )

    def _check_zookeeper(self, zookeeper: ZooKeeperConfig) -> None:
        if zookeeper.max_session_timeout_ms < zookeeper.min_session_timeout_ms:
            self.wrong(
                "zookeeper.max_session_timeout_ms",
                zookeeper.max_session_timeout_ms,
                f"must be at least zookeeper.min_session_timeout_ms ({zookeeper.min_session_timeout_ms})",
            )

    def _check_storage(self, storage: StorageConfig) -> None:
        if storage.snapshot_threshold_bytes < 2 * storage.segment_bytes:
            self.wrong(
                "storage.snapshot_threshold_bytes",
                storage.snapshot_threshold_bytes,
                f"must be at least twice storage.segment_bytes ({storage.segment_bytes}), "
                "because a snapshot frees whole segments only",
            )


def parse_services(names: object) -> tuple[str, ...]:
    """The services of these names, in the order of `SERVICE_GROUPS`.  Raises ValueError that says what is allowed."""
    known = ", ".join(SERVICE_GROUPS)
    if not isinstance(names, list) or not names:
        raise ValueError(f"must be a list of at least one of: {known}")
    for name in names:
        if not isinstance(name, str) or name not in SERVICE_GROUPS:
            raise ValueError(f"{json.dumps(name, default=str)} is no service: there are {known}")
    return tuple(name for name in SERVICE_GROUPS if name in names)


def _is_heeded(listener: str, services: Collection[str]) -> bool:
    """Where a service that is off would listen does not matter."""
    return listener not in SERVICE_GROUPS or listener in services


def _collide(one: Address, other: Address) -> bool:
    """Whether two listeners of one machine would fight for a port."""
    same_host = one.host == other.host or one.host in WILDCARD_HOSTS or other.host in WILDCARD_HOSTS
    return one.port == other.port and same_host
