"""Builds the configuration files of `certs cluster`, `member add`, `member replace`, `snapshot restore` and `recover`.

Operators paste these files, so an omitted setting silently falls back to a default, and most defaults are permissive. A
new node's configuration is therefore a copy of an existing node's, with only the node-specific settings changed.
"""

from __future__ import annotations

import copy
import re
import shlex
import tomllib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Any, TypeAlias

from quorate.cli.common.errors import InvalidConfigError
from quorate.cli.common.terminal import echo
from quorate.common.security.ip_addresses import is_loopback
from quorate.common.user_files import read_text
from quorate.node.config.address import WILDCARD_HOSTS, Address, parse_address
from quorate.node.config.config import (
    ConfigError,
    ListenConfig,
    NodeConfig,
    SettingValue,
    listen_value,
    load_config,
    make_config,
)
from quorate.node.config.protocols import CLUSTER_SERVICE, format_protocols, parse_stored_protocols
from quorate.node.config.reader import toml_key, toml_value
from quorate.services.registry import SERVICES, listeners_of

Settings: TypeAlias = Mapping[str, Any]
"""A configuration in the shape of the parsed TOML file."""

CLASSES_PLACEHOLDER = "CLASSES.py"
"""A placeholder for the file that the operator passes to `quorate serve`."""
_UNPRIVILEGED_PORTS = range(1024, 65536)
_COMMENT_COLUMN = 30


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """The settings that the CLI fills in, rather than copies from a template, in a new node's configuration file."""

    cluster: str
    node: int
    data: str
    protocol: str
    services: Sequence[str]
    members: Mapping[int, Address]
    """Peer addresses, including the new node's own."""

    @property
    def peer(self) -> Address:
        return self.members[self.node]


def read_template(file: Path, node: int | None, *, override_node: bool = False) -> NodeConfig:
    """Load the configuration of a former node, written for `quorate node` or for `quorate serve` of any release.

    Args:
        file: The configuration file.
        node: The node's ID, for a file that leaves it to the command line.
        override_node: Use `node` even if the file has an ID.

    Raises:
        InvalidConfigError: The file cannot be read or is invalid.
    """
    overrides: dict[str, SettingValue] = {}
    settings: dict[str, Any] = {}
    with suppress(OSError, ValueError, TypeError):  # `load_config` reports these.
        settings = tomllib.loads(read_text(file))
        if node is not None and (override_node or "node" not in settings):
            overrides["node"] = node
        # `quorate serve` takes the services and the code from its command line.
        if "objects" in settings.get("services", ()) or "objects" in settings.get("listen", ()):
            overrides |= {} if "services" in settings else {"services": "objects"}
            overrides |= {} if "code" in settings.get("objects", ()) else {"objects.code": CLASSES_PLACEHOLDER}
    try:
        try:
            return load_config(file, overrides)
        except ConfigError:
            from quorate.conversion.settings import convert_settings

            converted = convert_settings(settings, lambda change: echo(f"warning: {file}: {change}", err=True))
            if converted == settings:
                raise
            return make_config(converted, overrides, source=str(file), directory=file.parent)
    except ConfigError as error:
        raise InvalidConfigError(str(error)) from error


def default_template(spec: NodeSpec) -> Settings:
    """Return a template to use when no existing configuration is known.

    A node on a loopback address serves only its own machine. Any other node serves the network, and requires TLS and
    client certificates.
    """
    template: dict[str, Any] = {"node": spec.node, "members": {str(spec.node): str(spec.peer)}, "listen": {}}
    if not is_loopback(spec.peer.host):
        wildcard, defaults = _wildcard_for(spec.peer), ListenConfig(spec.peer)
        # Extra listeners cannot use TLS, so they stay on the loopback address.
        for name in ("admin", *spec.services):
            template["listen"][name] = str(Address(wildcard, defaults[name].port))
        file_stem = f"node-{spec.node}"
        template["tls"] = {"cert": f"{file_stem}.pem", "key": f"{file_stem}.key", "ca": "ca.pem", "client_ca": "ca.pem"}
    return template


def render_node_config(spec: NodeSpec, template: Settings, in_use: Collection[Address] = ()) -> str:
    """Return the new node's configuration as TOML, indented by two spaces and without blank lines.

    Args:
        spec: The settings that identify the new node.
        template: The configuration of an existing node, from which all other settings are copied.
        in_use: Addresses on which running nodes listen. The new node gets other ports if it shares their machine.
    """
    old_node: int = template["node"]
    old_peer = parse_address(template["members"][str(old_node)])
    settings: dict[str, Any] = {
        "cluster": spec.cluster,
        "node": spec.node,
        "data": spec.data,
        # The setting must not name a service that has been disabled since the cluster was formed.
        "protocol": format_protocols(parse_stored_protocols(spec.protocol, (CLUSTER_SERVICE, *spec.services))),
        "services": list(spec.services),
        "join": True,
        "members": {str(node): str(address) for node, address in sorted(spec.members.items())},
        "listen": _listen_section(spec, template["listen"], old_peer, in_use),
    }
    settings |= {name: copy.deepcopy(value) for name, value in template.items() if name not in settings}
    if spec.node != old_node:
        settings.pop("name", None)
        _rename_files(settings, old_node, spec.node, shares_files=_is_same_machine(old_peer, spec.peer))
    if "objects" not in spec.services:
        settings.pop("objects", None)
    elif PurePath(settings.get("objects", {}).get("code", "")).name == CLASSES_PLACEHOLDER:
        del settings["objects"]["code"]
    comments = {
        "secret_file": "the same file as on the other nodes",
        "cert": f"create with: quorate certs node {spec.node} {spec.peer.host}",
    }
    if spec.node != old_node or spec.peer != old_peer:
        for service in settings.get("advertise", ()):
            settings["advertise"][service] = ""
            comments[f"advertise.{service}"] = "fill in the address at which clients reach the new node"
    if not _is_same_machine(old_peer, spec.peer):
        # With a copied host label, the new node could never hold a replica of a shard that the old one holds.
        for label in ("host", "zone"):
            if settings.get("placement", {}).get(label):
                settings["placement"][label] = ""
                comments[label] = f"fill in the {label} of the new machine"
    return "\n".join(f"  {line}" for line in _toml_lines(settings, comments))


def render_host_config(cluster: str, node: int, members: Mapping[int, Address]) -> str:
    """Return the `node.toml` of a host that runs the systemd unit, with TLS on every port and scheduled backups."""
    peer = members[node]
    # The peer listener needs the wildcard too, because Debian resolves a host's own name to 127.0.1.1.
    host, defaults = peer.host if is_loopback(peer.host) else _wildcard_for(peer), ListenConfig(peer)
    settings = {
        "cluster": cluster,
        "node": node,
        "data": "/var/lib/quorate",
        "services": ["etcd"],  # The other services would give every certificate full access to their data.
        "join": True,
        "members": {str(member): str(address) for member, address in sorted(members.items())},
        "listen": {name: str(Address(host, defaults[name].port)) for name in ("peer", "admin", "etcd", "zookeeper")},
        "tls": {"cert": "node.pem", "key": "node.key", "ca": "ca.pem", "client_ca": "ca.pem", "crl": "crl.pem"},
        "etcd": {"require_users": True},
        "backup": {"destination": "/var/lib/quorate-backups"},
    }
    comments = {
        "join": "never form a new cluster, except in `install.sh --bootstrap`",
        "zookeeper": "closed until the service is enabled",
        "require_users": "serve only operators until `quorate auth enable`",
        "destination": "prefer a shared directory or s3://BUCKET/PREFIX",
    }
    return "\n".join(_toml_lines(settings, comments)).replace("\n[", "\n\n[") + "\n"


def start_command(services: Collection[str], template: Settings) -> str:
    """Return the command that starts a node whose configuration is in FILE."""
    if "objects" not in services:
        return "quorate node --config FILE"
    code = template.get("objects", {}).get("code", CLASSES_PLACEHOLDER)
    return (
        f"quorate serve {CLASSES_PLACEHOLDER if PurePath(code).name == CLASSES_PLACEHOLDER else shlex.quote(code)} "
        "--config FILE"
    )


def listening_addresses(settings: Settings) -> list[Address]:
    """Return the addresses on which a node listens, with its peer host in place of a wildcard."""
    peer = parse_address(settings["members"][str(settings["node"])])
    addresses = [address for value in settings["listen"].values() for address in _parse_listen_value(value)]
    return [Address(peer.host, address.port) if address.host in WILDCARD_HOSTS else address for address in addresses]


def _wildcard_for(peer: Address) -> str:
    return "::" if ":" in peer.host else "0.0.0.0"


def _parse_listen_value(value: str | list[str]) -> list[Address]:
    return [parse_address(text) for text in ([value] if isinstance(value, str) else value)]


def _is_same_machine(first: Address, second: Address) -> bool:
    return first.host == second.host or (is_loopback(first.host) and is_loopback(second.host))


def _listen_section(
    spec: NodeSpec, template_listen: Settings, old_peer: Address, in_use: Collection[Address]
) -> Settings:
    """Return the `[listen]` section, in which each listener is reachable from the same hosts as in the template."""
    peer, defaults = spec.peer, ListenConfig(old_peer)
    used_ports = {address.port for address in in_use if _is_same_machine(address, peer)}
    # Nodes that share a machine shift all their ports by the same offset, as those of `quorate up` do.
    port_offset = peer.port - old_peer.port if used_ports else 0
    used_ports.add(peer.port)
    listen = {}
    # A disabled service keeps its address, so that it can be enabled later.
    local_listeners = listeners_of(name for name in SERVICES if not SERVICES[name].launcher)
    spare = [name for name in template_listen if name in local_listeners]
    for name in dict.fromkeys(("peer", "admin", *listeners_of(spec.services), *spare)):
        old = _parse_listen_value(template_listen[name]) if name in template_listen else [defaults[name]]
        if name == "peer" and len(old) == 1 and old[0].host not in WILDCARD_HOSTS:
            continue
        new_ports = {old[0].port: peer.port} if name == "peer" else {}
        for _, old_port in old:
            if old_port not in new_ports:
                port = old_port + port_offset if old_port + port_offset in _UNPRIVILEGED_PORTS else old_port
                while port in used_ports:
                    port = port + 1 if port + 1 in _UNPRIVILEGED_PORTS else _UNPRIVILEGED_PORTS.start
                used_ports.add(port)
                new_ports[old_port] = port
        new = (Address(_new_host(address.host, old_peer, peer), new_ports[address.port]) for address in old)
        listen[name] = listen_value(dict.fromkeys(new))
    return listen


def _new_host(host: str, old_peer: Address, peer: Address) -> str:
    """Return the host on which the node at `peer` listens if the node at `old_peer` listens on `host`."""
    is_portable = host in WILDCARD_HOSTS or (is_loopback(host) and host != old_peer.host)
    stays_local = is_loopback(host) and not is_loopback(peer.host)
    return host if is_portable or stays_local or peer.host == old_peer.host else peer.host


def _rename_files(settings: dict[str, Any], old_node: int, node: int, *, shares_files: bool) -> None:
    """Give the new node its own certificate, key and audit log. Files that all nodes share keep their paths."""

    def rename(path: str) -> str:
        return re.sub(rf"(?<![A-Za-z])(node[-_]?){old_node}(?![0-9])", rf"\g<1>{node}", path)

    tls = settings.get("tls", {})
    # Peers identify a node by this certificate, so two nodes on one machine can never use the same file.
    identity_files = {tls.get("peer", {}).get(name, tls.get(name)) for name in ("cert", "key")}
    for section in (tls, *(value for value in tls.values() if isinstance(value, dict))):
        for name in section.keys() & {"cert", "key"}:
            path = PurePath(section[name])
            if rename(path.name) != path.name:
                section[name] = str(path.with_name(rename(path.name)))
            elif rename(str(path)) != str(path):
                section[name] = rename(str(path))
            elif shares_files and section[name] in identity_files:
                section[name] = str(path.with_name(f"node-{node}{'.pem' if name == 'cert' else '.key'}"))
    if shares_files and "file" in (audit := settings.get("audit", {})):
        path = PurePath(audit["file"])
        audit["file"] = str(path.with_stem(f"{path.stem}-node-{node}"))


def _toml_lines(section: Settings, comments: Mapping[str, str], prefix: str = "") -> Iterator[str]:
    for name, value in section.items():
        if not isinstance(value, Mapping):
            line = f"{toml_key(name)} = {toml_value(value)}"
            comment = comments.get(prefix + name) or comments.get(name)
            yield f"{line:{_COMMENT_COLUMN - 1}} # {comment}" if comment else line
    for name, value in section.items():
        if isinstance(value, Mapping):
            yield f"[{prefix}{name}]"
            yield from _toml_lines(value, comments, f"{prefix}{name}.")
