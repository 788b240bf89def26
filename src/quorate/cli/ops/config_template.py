"""Builds the configuration files that `member add`, `member replace`, `snapshot restore` and `recover` print.

Operators paste these files, so an omitted setting silently falls back to a default, and most defaults are open.  A new
node's configuration is therefore a copy of an existing node's, with only the node-specific settings changed.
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

from quorate.cli.common.errors import WrongConfiguration
from quorate.node.config.address import WILDCARD_HOSTS, Address, parse_address
from quorate.node.config.config import ConfigError, ListenConfig, NodeConfig, SettingValue, load_config
from quorate.node.config.reader import toml_value
from quorate.node.config.security import is_loopback

Settings: TypeAlias = Mapping[str, Any]
"""A configuration in the shape of the parsed TOML file."""

CLASSES = "CLASSES.py"
"""Stands for the file that the operator passes to `quorate serve`."""
_PORTS = range(1024, 65536)
_COMMENT_COLUMN = 30


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """The settings of a new node that do not come from the template."""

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
    """Load the configuration of a former node, written for `quorate node` or for `quorate serve`.

    Args:
        file: The configuration file.
        node: The node's id, for a file that leaves it to the command line.
        override_node: Use `node` even if the file has an id.

    Raises:
        WrongConfiguration: The file cannot be read or is invalid.
    """
    overrides: dict[str, SettingValue] = {}
    with suppress(OSError, ValueError, TypeError):  # `load_config` reports these.
        settings = tomllib.loads(file.read_text(encoding="utf-8"))
        if node is not None and (override_node or "node" not in settings):
            overrides["node"] = node
        # `quorate serve` takes the services and the code from its command line.
        if "objects" in settings.get("services", ()) or "objects" in settings.get("listen", ()):
            overrides |= {} if "services" in settings else {"services": "objects"}
            overrides |= {} if "code" in settings.get("objects", ()) else {"objects.code": CLASSES}
    try:
        return load_config(file, overrides)
    except ConfigError as error:
        raise WrongConfiguration(str(error)) from error


def default_template(spec: NodeSpec) -> Settings:
    """Return a template for the case that no existing configuration is known.

    A node on a loopback address serves only its own machine.  Any other node serves the network, and requires TLS and
    client certificates.
    """
    template: dict[str, Any] = {"node": spec.node, "members": {str(spec.node): str(spec.peer)}, "listen": {}}
    if not is_loopback(spec.peer.host):
        wildcard, defaults = "::" if ":" in spec.peer.host else "0.0.0.0", ListenConfig(spec.peer)
        for name in ("admin", *spec.services):
            template["listen"][name] = str(Address(wildcard, getattr(defaults, name).port))
        own = f"node-{spec.node}"
        template["tls"] = {"cert": f"{own}.pem", "key": f"{own}.key", "ca": "ca.pem", "client_ca": "ca.pem"}
    return template


def render_node_config(spec: NodeSpec, template: Settings, in_use: Collection[Address] = ()) -> str:
    """Return the new node's configuration as TOML, indented by two spaces and without blank lines.

    Args:
        spec: The settings that identify the new node.
        template: The configuration of an existing node, from which all other settings are copied.
        in_use: Addresses on which running nodes listen.  The new node gets other ports if it shares their machine.
    """
    old_node: int = template["node"]
    old_peer = parse_address(template["members"][str(old_node)])
    settings: dict[str, Any] = {
        "cluster": spec.cluster,
        "node": spec.node,
        "data": spec.data,
        "protocol": spec.protocol,
        "services": list(spec.services),
        "join": True,
        "members": {str(node): str(address) for node, address in sorted(spec.members.items())},
        "listen": _listeners(spec, template["listen"], old_peer, in_use),
    }
    settings |= {name: copy.deepcopy(value) for name, value in template.items() if name not in settings}
    if spec.node != old_node:
        settings.pop("name", None)
        _rename_files(settings, old_node, spec.node, shares_files=_same_machine(old_peer, spec.peer))
    if "objects" not in spec.services:
        settings.pop("objects", None)
    elif PurePath(settings.get("objects", {}).get("code", "")).name == CLASSES:
        del settings["objects"]["code"]
    comments = {
        "secret_file": "the same file as on the other nodes",
        "cert": f"this node's own: quorate certs node {spec.node} {spec.peer.host}",
    }
    return "\n".join(f"  {line}" for line in _toml_lines(settings, comments))


def start_command(services: Collection[str], template: Settings) -> str:
    """Return the command that starts a node whose configuration is in FILE."""
    if "objects" not in services:
        return "quorate node --config FILE"
    code = template.get("objects", {}).get("code", CLASSES)
    return f"quorate serve {CLASSES if PurePath(code).name == CLASSES else shlex.quote(code)} --config FILE"


def listening_addresses(settings: Settings) -> list[Address]:
    """Return the addresses on which a node listens, with its peer host in place of a wildcard."""
    own = parse_address(settings["members"][str(settings["node"])])
    addresses = map(parse_address, settings["listen"].values())
    return [Address(own.host, address.port) if address.host in WILDCARD_HOSTS else address for address in addresses]


def _same_machine(one: Address, other: Address) -> bool:
    return one.host == other.host or (is_loopback(one.host) and is_loopback(other.host))


def _listeners(spec: NodeSpec, old: Mapping[str, str], old_peer: Address, in_use: Collection[Address]) -> Settings:
    """Return `[listen]`: each listener is reachable from the same places as the template's."""
    peer, defaults = spec.peer, ListenConfig(old_peer)
    taken = {address.port for address in in_use if _same_machine(address, peer)}
    # Nodes that share a machine keep the same distance between all their ports, as those of `quorate up` do.
    shift = peer.port - old_peer.port if taken else 0
    taken.add(peer.port)
    listen = {}
    for name in ("peer", "admin", *spec.services):
        address: Address = parse_address(old[name]) if name in old else getattr(defaults, name)
        is_portable = address.host in WILDCARD_HOSTS or (is_loopback(address.host) and address.host != old_peer.host)
        stays_local = is_loopback(address.host) and not is_loopback(peer.host)
        host = address.host if is_portable or stays_local or peer.host == old_peer.host else peer.host
        if name == "peer":
            if address.host in WILDCARD_HOSTS:
                listen[name] = str(Address(host, peer.port))
            continue
        port = address.port + shift if address.port + shift in _PORTS else address.port
        while port in taken:
            port = port + 1 if port + 1 in _PORTS else _PORTS.start
        taken.add(port)
        listen[name] = str(Address(host, port))
    return listen


def _rename_files(settings: dict[str, Any], old_node: int, node: int, *, shares_files: bool) -> None:
    """Give the new node its own certificate, key and audit log.  Files that all nodes share keep their paths."""

    def renamed(path: str) -> str:
        return re.sub(rf"(?<![A-Za-z])(node[-_]?){old_node}(?![0-9])", rf"\g<1>{node}", path)

    tls = settings.get("tls", {})
    # Peers identify a node by this certificate, so two nodes on one machine can never use the same file.
    identity = {tls.get("peer", {}).get(name, tls.get(name)) for name in ("cert", "key")}
    for section in (tls, *(value for value in tls.values() if isinstance(value, dict))):
        for name in section.keys() & {"cert", "key"}:
            path = PurePath(section[name])
            if renamed(path.name) != path.name:
                section[name] = str(path.with_name(renamed(path.name)))
            elif renamed(str(path)) != str(path):
                section[name] = renamed(str(path))
            elif shares_files and section[name] in identity:
                section[name] = str(path.with_name(f"node-{node}{'.pem' if name == 'cert' else '.key'}"))
    if shares_files and "file" in (audit := settings.get("audit", {})):
        path = PurePath(audit["file"])
        audit["file"] = str(path.with_stem(f"{path.stem}-node-{node}"))


def _toml_lines(section: Settings, comments: Mapping[str, str], prefix: str = "") -> Iterator[str]:
    for name, value in section.items():
        if not isinstance(value, Mapping):
            line = f"{name} = {toml_value(value)}"
            yield f"{line:{_COMMENT_COLUMN - 1}} # {comments[name]}" if name in comments else line
    for name, value in section.items():
        if isinstance(value, Mapping):
            yield f"[{prefix}{name}]"
            yield from _toml_lines(value, comments, f"{prefix}{name}.")
