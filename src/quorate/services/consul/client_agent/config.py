"""Loads a client agent's configuration from its files and command line.

Loading checks everything and changes nothing, so a reload with an invalid file keeps the previous configuration.
"""

from __future__ import annotations

import fcntl
import socket
import ssl
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from quorate.common.security.ip_addresses import parse_ip
from quorate.net.tls.contexts import default_context, load_certificate, server_context
from quorate.services.consul.client_agent import config_syntax
from quorate.services.consul.client_agent.config_syntax import Members
from quorate.services.consul.client_agent.local_state import Registration
from quorate.services.consul.client_agent.servers import parse_address
from quorate.services.consul.client_agent.settings import (
    ADVICE,
    AUTOMATIC_ADDRESS,
    FIXED_SETTINGS,
    GOSSIP_SETTING,
    INTERFACE_ADDRESS,
    AgentSettings,
    CheckSettings,
)
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog import check_reserved_ids
from quorate.services.consul.store.catalog_rows import Check

_SUFFIXES: Final = (".hcl", ".json")
_GOSSIP_PORT_SUFFIX: Final = ":8301"
_DOCUMENTATION_HOST: Final = "192.0.2.1"
"""No network has this address (RFC 5737), so it selects the default route."""
_SIOCGIFADDR: Final = 0x8915
_RESTART_SETTINGS: Final = (
    *("node_name", "node_id", "datacenter", "data_dir", "advertise_addr", "bind_addr"),
    *("client_addr", "addresses", "ports", "log_json"),
)


class AgentConfigError(Exception):
    """The configuration is invalid. The message names the file, if one file is at fault."""


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """The complete, valid configuration of a client agent."""

    settings: AgentSettings
    servers: Sequence[str]
    registrations: Sequence[Registration] = ()
    """The services, and then the checks, that the files define."""
    server_tls: ssl.SSLContext | None = None
    """The context for connections to the servers."""
    https_tls: ssl.SSLContext | None = None
    warnings: Sequence[str] = ()

    def check_reloadable(self, new: AgentConfig) -> None:
        """Raise `AgentConfigError` if `new` changes a setting that takes effect only at startup."""
        for name in _RESTART_SETTINGS:
            if getattr(new.settings, name) != getattr(self.settings, name):
                raise AgentConfigError(f"a change of {name} needs a restart")

    def find_address(self) -> str:
        """Return the node's address: the configured one, or that from which this host reaches the servers."""
        for address in (self.settings.advertise_addr, self.settings.bind_addr):
            if match := INTERFACE_ADDRESS.fullmatch(address):
                return _interface_address(match[1])
            if not AUTOMATIC_ADDRESS.fullmatch(address):
                return address.strip("[]")
        loopback = ""
        for address in filter(None, map(_source_address, self.servers)):
            if not parse_ip(address).is_loopback:
                return address
            loopback = loopback or address  # This server is on the same host, but the next one may not be.
        if loopback and "GetPrivateIP" not in self.settings.advertise_addr + self.settings.bind_addr:
            return loopback
        if address := _source_address(_DOCUMENTATION_HOST):
            return address
        raise OSError("this host has no route to the servers, so its address is unknown; pass --advertise")


def load_config(paths: Sequence[Path], join: Sequence[str], defaults: Members, options: Members) -> AgentConfig:
    """Read and check a configuration. Raises `AgentConfigError`.

    Args:
        paths: Files, and directories whose .hcl and .json files are read in alphabetical order.
        join: The servers. If there are none, those of `retry_join` are used.
        defaults: The settings that the files override. They must include `node_name`.
        options: The settings that override the files.
    """
    documents, by_file, warnings = [defaults], dict[str, AgentSettings](), list[str]()
    for file in dict.fromkeys(_find_files(paths)):
        with _blame(f"{file}: "):
            documents.append(config_syntax.parse(file.read_text("utf-8-sig"), is_json=file.suffix == ".json"))
            by_file[str(file)] = config_syntax.decode(documents[-1:], AgentSettings, partial(_ignore, file, warnings))
    with _blame(""):
        settings = config_syntax.decode([*documents, options], AgentSettings, lambda name, value: True)
        _check_combination(settings)
        gossip_peers = [peer.removesuffix(_GOSSIP_PORT_SUFFIX) for peer in (*settings.retry_join, *settings.start_join)]
        if join and gossip_peers:
            warnings.append("retry_join and start_join have no effect, because --join names the servers")
        if not (servers := join or gossip_peers):
            raise ValueError("no server is known; pass --join HOST[:PORT] with the address of a server's Consul API")
    with _blame("--join: " if join else "retry_join: "):
        for server in servers:
            parse_address(server)
    registrations = _collect_registrations(settings, by_file)
    return AgentConfig(settings, servers, registrations, _server_tls(settings), _https_tls(settings), warnings)


def _interface_address(name: str) -> str:
    """Return the IPv4 address of a network interface on Linux. See `struct ifreq` in netdevice(7)."""
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            return socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, name.encode().ljust(64, b"\0"))[20:24])
    except OSError as error:
        raise OSError(f"cannot get the IPv4 address of {name} ({error.strerror}); pass --advertise") from None


def _source_address(server: str) -> str:
    """Return the local address from which this host reaches a server, or "" if there is no route."""
    with suppress(OSError):
        family, *_, target = min(socket.getaddrinfo(*parse_address(server), type=socket.SOCK_DGRAM))  # IPv4 is first.
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(target)  # This selects a route, and sends nothing.
            return str(probe.getsockname()[0])
    return ""


@contextmanager
def _blame(prefix: str) -> Iterator[None]:
    try:
        yield
    except (ValueError, OSError, ConsulError) as error:
        raise AgentConfigError(f"{prefix}{getattr(error, 'strerror', None) or error}") from None


def _find_files(paths: Sequence[Path]) -> Iterator[Path]:
    for path in paths:
        with _blame(f"{path}: "):
            if path.is_dir():
                yield from sorted(file for file in path.iterdir() if file.suffix in _SUFFIXES and not file.is_dir())
            else:
                yield path


def _ignore(file: Path, warnings: list[str], name: str, value: Any) -> bool:
    if GOSSIP_SETTING.fullmatch(name):
        warnings.append(f"{file}: {name} has no effect, because Quorate does not use gossip")
        return True
    if name == "performance" and isinstance(value, tuple) and dict(value).keys() <= {"raft_multiplier"}:
        warnings.append(f"{file}: performance.raft_multiplier has no effect on a client agent")
        return True
    if value == FIXED_SETTINGS.get(name):
        return True
    if name.rpartition(".")[2] in ("namespace", "partition") and value in ("", "default"):
        return True
    if name in ADVICE:
        raise ValueError(f"the setting {name} is not supported: {ADVICE[name]}")
    return False


def _check_combination(settings: AgentSettings) -> None:
    if not settings.node_name:
        raise ValueError("node_name must not be empty")
    if len(set(listeners := settings.listeners().values())) < len(listeners):
        raise ValueError("HTTP, HTTPS and DNS each need their own port")
    if settings.primary_datacenter not in ("", settings.datacenter):
        raise ValueError("primary_datacenter must equal datacenter, because Quorate does not support federation")


def _collect_registrations(settings: AgentSettings, by_file: dict[str, AgentSettings]) -> list[Registration]:
    found: dict[bytes, Registration] = {}
    for file, content in by_file.items():
        with _blame(f"{file}: "):
            for registration in _registrations_of(content, settings.node_name, file):
                if (other := found.setdefault(registration.key, registration)) is not registration:
                    raise ValueError(f"the ID {other.row.id!r} is also used in {other.file}; give each its own id")
    for row, _, file in found.values():
        with _blame(f"{file}: "):
            if failure := check_reserved_ids("", (row,)) if isinstance(row, Check) else check_reserved_ids(row.id, ()):
                raise ValueError(failure.message)
            if isinstance(row, Check) and row.service_id and rows.service_key(row.node, row.service_id) not in found:
                raise ValueError(
                    f"the check {row.id!r} belongs to the service {row.service_id!r}, which no file defines"
                )
            if isinstance(row, Check) and row.type == "script" and not settings.enable_local_script_checks:
                raise ValueError(
                    f"the check {row.id!r} runs a script; set enable_local_script_checks = true to allow it"
                )
    return sorted(found.values(), key=lambda registration: isinstance(registration.row, Check))


def _registrations_of(content: AgentSettings, node: str, file: str) -> Iterator[Registration]:
    for body in content.services:
        blocks = [replace(each, check_id=each.id or each.check_id) for each in body.checks if each != CheckSettings()]
        service, checks = replace(body, checks=tuple(blocks)).to_rows(node)
        yield Registration(service, body.token, file)
        for check, block in zip(checks, blocks, strict=True):
            yield Registration(check, block.token or body.token, file)
    for block in content.checks:
        yield Registration(replace(block, name=block.name or block.id).to_row(node), block.token, file)


def _server_tls(settings: AgentSettings) -> ssl.SSLContext | None:
    files = settings.tls_files(settings.tls.internal_rpc)
    # Consul needs verify_outgoing too. Here a CA alone must not leave the tokens unencrypted.
    if not (files.verify_outgoing or files.verify_server_hostname or (files.ca_file and files.verify_outgoing is None)):
        return None
    with _blame(f"ca_file {files.ca_file}: "):
        context = default_context(ca=files.ca_file or None)
    context.check_hostname = files.verify_server_hostname is not False
    if files.cert_file:
        with _blame(f"cert_file {files.cert_file} or key_file {files.key_file}: "):
            load_certificate(context, Path(files.cert_file), Path(files.key_file or files.cert_file))
    return context


def _https_tls(settings: AgentSettings) -> ssl.SSLContext | None:
    if "https" not in settings.listeners():
        return None
    files = settings.tls_files(settings.tls.https)
    if not (files.cert_file and files.key_file) or (files.verify_incoming and not files.ca_file):
        raise AgentConfigError("ports.https needs cert_file and key_file, and verify_incoming also needs ca_file")
    with _blame(f"cert_file {files.cert_file}, key_file {files.key_file} or ca_file {files.ca_file}: "):
        ca = Path(files.ca_file) if files.verify_incoming and files.ca_file else None
        return server_context(Path(files.cert_file), Path(files.key_file), ca)
