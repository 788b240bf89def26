"""Loads a client agent's configuration from its files and command line.

Loading checks everything and changes nothing, so a reload with an invalid file keeps the previous configuration.
"""

from __future__ import annotations

import json
import socket
import ssl
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, combinations
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from quorate.common.docs_links import docs_link
from quorate.common.platforms import IS_POSIX
from quorate.common.security.ip_addresses import addresses_conflict, parse_ip
from quorate.common.security.tls_context import default_context
from quorate.common.user_files import absolute_path, expand_home, read_text
from quorate.net.tls.contexts import load_certificate, server_context
from quorate.services.consul.client_agent import config_syntax
from quorate.services.consul.client_agent.config_syntax import Decoded, Location, Members, UnknownSetting
from quorate.services.consul.client_agent.local_state import Registration
from quorate.services.consul.client_agent.servers import parse_address
from quorate.services.consul.client_agent.settings import (
    ADVICE,
    AUTOMATIC_ADDRESS,
    FIXED_SETTINGS,
    GOSSIP_SETTING,
    INTERFACE_ADDRESS,
    SERVER_SETTINGS,
    AgentSettings,
    CheckSettings,
)
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.store import catalog_rows as rows
from quorate.services.consul.store.catalog import check_reserved_ids
from quorate.services.consul.store.catalog_rows import Check

if IS_POSIX:
    import fcntl

_SUFFIXES: Final = (".hcl", ".json")
_GOSSIP_PORT_SUFFIX: Final = ":8301"
_DOCUMENTATION_HOST: Final = "192.0.2.1"
"""No network has this address (RFC 5737), so it selects the default route."""
_SIOCGIFADDR: Final = 0x8915 if sys.platform == "linux" else 0xC0206921
"""The second value is that of macOS, whose `struct ifreq` has the address at the same offset."""
_RESTART_SETTINGS: Final = (
    "node_name",
    "node_id",
    "datacenter",
    "data_dir",
    "advertise_addr",
    "bind_addr",
    "client_addr",
    "addresses",
    "ports",
    "allowed_hosts",
    "log_json",
)


class AgentConfigError(Exception):
    """The configuration is invalid. The message has a line for each problem, which names the file if one is at fault.

    `warnings` and `notes` describe the accepted settings, as in `AgentConfig`.
    """

    def __init__(self, *problems: str, warnings: Sequence[str] = (), notes: Sequence[str] = ()) -> None:
        heading = [f"the configuration has {len(problems)} problems:"] if len(problems) > 1 else []
        super().__init__("\n  ".join([*heading, *problems]).encode(errors="backslashreplace").decode())
        self.warnings, self.notes = warnings, notes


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
    """A line for each setting that has no effect."""
    notes: Sequence[str] = ()
    """A line for each setting whose value asks for what the agent does anyway."""

    def check_reloadable(self, new: AgentConfig) -> None:
        """Raise `AgentConfigError` if `new` changes a setting that takes effect only at startup."""
        changed = [name for name in _RESTART_SETTINGS if getattr(new.settings, name) != getattr(self.settings, name)]
        if changed:
            raise AgentConfigError(*(f"a change of {name} needs a restart" for name in changed))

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
    """Read and check a configuration. Raises `AgentConfigError` with all of its problems.

    Args:
        paths: Files, and directories whose .hcl and .json files are read in alphabetical order.
        join: The servers. If there are none, those of `retry_join` are used.
        defaults: The settings that the files override. They must include `node_name`.
        options: The settings that override the files.
    """
    findings = _Findings()
    documents = _read_files(paths, findings)
    merged = Decoded([defaults, *documents.values(), options], AgentSettings)
    settings = merged.struct
    by_file = {file: Decoded([document], AgentSettings) for file, document in documents.items()}
    fixed = {**FIXED_SETTINGS, "advertise_addr_wan": settings.advertise_addr or settings.bind_addr}
    for file, content in by_file.items():
        findings.problems += [f"{file}: {invalid}" for invalid in content.invalid]
        for setting in content.unknown:
            _check_unknown(setting, file, fixed, findings)
    # The remaining invalid values come from the command line, or exceed a limit only when the files are merged.
    reported = {(each.location[:1], each.reason) for content in by_file.values() for each in content.invalid}
    findings.problems += [str(each) for each in merged.invalid if (each.location[:1], each.reason) not in reported]
    findings.unusable_texts += [str(step) for each in merged.invalid for step in each.location]
    with findings.catch(f"data_dir {settings.data_dir}"):
        settings = replace(settings, data_dir=expand_home(settings.data_dir))
    _check_combination(settings, findings)
    servers = _find_servers(settings, join, findings)
    registrations = _collect_registrations(settings, by_file, findings)
    server_tls, https_tls = _server_tls(settings, findings), _https_tls(settings, findings)
    warnings, notes = [*dict.fromkeys(findings.warnings)], [*dict.fromkeys(findings.notes)]
    if findings.problems:
        raise AgentConfigError(*dict.fromkeys(findings.problems), warnings=warnings, notes=notes)
    return AgentConfig(settings, servers, registrations, server_tls, https_tls, warnings, notes)


def _interface_address(name: str) -> str:
    """Return the IPv4 address of a network interface. See `struct ifreq` in netdevice(7)."""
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


class _Findings:
    """Collects the messages about a configuration, so that the operator can correct everything at once."""

    def __init__(self) -> None:
        self.problems: list[str] = []
        self.warnings: list[str] = []
        self.notes: list[str] = []
        self.unusable_texts: list[str] = []
        """The contents of files with syntax errors, and the names of invalid settings and services."""

    @contextmanager
    def catch(self, source: object) -> Iterator[None]:
        """Record an error in the block as a problem of `source`, and continue after the block."""
        try:
            yield
        except (ValueError, OSError, ConsulError) as error:
            self.problems.append(f"{source}: {getattr(error, 'strerror', None) or error}")

    def add_dependent(self, problem: str, *names: str) -> None:
        """Record a problem, unless it may exist only because an earlier problem has hidden one of `names`."""
        if not any(name in text for name in names for text in self.unusable_texts):
            self.problems.append(problem)


def _read_files(paths: Sequence[Path], findings: _Findings) -> dict[str, Members]:
    files: list[Path] = []
    for path in paths:
        with findings.catch(path):
            if path.is_dir():
                files += sorted(file for file in path.iterdir() if file.suffix in _SUFFIXES and not file.is_dir())
            else:
                files.append(path)
    documents = {}
    for file in dict.fromkeys(files):
        text = ""
        with findings.catch(file):
            text = read_text(file)
            documents[str(file)] = config_syntax.parse(text, is_json=file.suffix == ".json")
        if str(file) not in documents:
            findings.unusable_texts.append(text)
    return documents


def _check_unknown(setting: UnknownSetting, file: str, fixed: Mapping[str, Any], findings: _Findings) -> None:
    """Record a warning, a note or a problem for a setting that the agent does not implement."""
    name, value = setting.name.lower(), setting.value
    blocks = value if isinstance(value, list) else [value]
    has_members = any(blocks) and all(isinstance(block, tuple) for block in blocks)
    is_default_tenant = name.rpartition(".")[2] in ("namespace", "partition") and value in ("", "default")
    if GOSSIP_SETTING.fullmatch(name):
        findings.warnings.append(f"{file}: {name} has no effect, because Quorate does not use gossip")
    elif name in SERVER_SETTINGS:
        findings.warnings.append(f"{file}: {name} has no effect on a client agent")
    elif is_default_tenant or (name in fixed and _is_same_value(value, fixed[name])):
        findings.notes.append(f"{file}: {name} = {json.dumps(value)} asks for what the agent does anyway")
    elif has_members and any(known.startswith(f"{name}.") for known in (*fixed, *SERVER_SETTINGS)):
        for key, member in (pair for block in blocks for pair in block if pair[1] is not None):
            _check_unknown(UnknownSetting(f"{name}.{key}", member, ""), file, fixed, findings)
    elif advice := ADVICE.get(name) or ADVICE.get(name.partition(".")[0]):
        findings.problems.append(f"{file}: the setting {name} is not supported: {advice}")
    elif fixed.get(name, "") not in ("", ()):
        findings.problems.append(f"{file}: the setting {name} is not supported, unless it is {json.dumps(fixed[name])}")
    else:
        is_typo = setting.similar_field and name not in fixed
        advice = (
            f"did you mean {setting.similar_field}?" if is_typo else f"see {docs_link('reference/consul-agent.md')}"
        )
        findings.problems.append(f"{file}: the setting {setting.name} is unknown or not supported; {advice}")


def _is_same_value(value: Any, expected: object) -> bool:
    """Compare with the conversions that apply to other settings, such as from "false" to false."""
    try:
        return msgspec.convert(value, type(expected), strict=False) == expected
    except msgspec.ValidationError, UnicodeError:
        return False


def _check_combination(settings: AgentSettings, findings: _Findings) -> None:
    if not settings.node_name:
        findings.add_dependent("node_name must not be empty", "node_name")
    if any(addresses_conflict(*pair) for pair in combinations(chain(*settings.listeners().values()), 2)):
        findings.add_dependent(
            "HTTP, HTTPS and DNS each need their own port, and the addresses of each must not overlap",
            "ports",
            "addresses",
        )
    if settings.primary_datacenter not in ("", settings.datacenter):
        problem = "primary_datacenter must equal datacenter, because Quorate does not support federation"
        findings.add_dependent(problem, "datacenter")


def _find_servers(settings: AgentSettings, join: Sequence[str], findings: _Findings) -> Sequence[str]:
    gossip_peers = [peer.removesuffix(_GOSSIP_PORT_SUFFIX) for peer in (*settings.retry_join, *settings.start_join)]
    if join and gossip_peers:
        findings.warnings.append("retry_join and start_join have no effect, because --join names the servers")
    if not (servers := join or gossip_peers):
        problem = "no server is known; pass --join HOST[:PORT] with the address of a server's Consul API"
        findings.add_dependent(problem, "retry_join", "start_join")
    for server in servers:
        with findings.catch("--join" if join else "retry_join"):
            parse_address(server)
    return servers


def _collect_registrations(
    settings: AgentSettings, by_file: Mapping[str, Decoded[AgentSettings]], findings: _Findings
) -> list[Registration]:
    registrations = [
        registration
        for file, content in by_file.items()
        for registration in _registrations_of(content, settings.node_name, file, findings)
    ]
    first = {registration.key: registration for registration in reversed(registrations)}
    for registration in registrations:
        row, _, file = registration
        if (other := first[registration.key]) is not registration:
            problem = f"the ID {other.row.id!r} is also used in {other.file}; give each its own id"
            findings.problems.append(f"{file}: {problem}")
        if failure := check_reserved_ids("", (row,)) if isinstance(row, Check) else check_reserved_ids(row.id, ()):
            findings.problems.append(f"{file}: {failure.message}")
        if isinstance(row, Check) and row.service_id and rows.service_key(row.node, row.service_id) not in first:
            problem = f"the check {row.id!r} belongs to the service {row.service_id!r}, which no file defines"
            findings.add_dependent(f"{file}: {problem}", row.service_id)
        if isinstance(row, Check) and row.type == "script" and not settings.enable_local_script_checks:
            problem = f"the check {row.id!r} runs a script; set enable_local_script_checks = true to allow it"
            findings.add_dependent(f"{file}: {problem}", "enable_local_script_checks")
    return sorted(registrations, key=lambda registration: isinstance(registration.row, Check))


def _registrations_of(
    content: Decoded[AgentSettings], node: str, file: str, findings: _Findings
) -> Iterator[Registration]:
    """Yield a file's services and checks. A field that was left out as invalid is not also reported as missing."""
    invalid = {each.location for each in content.invalid}
    incomplete = {location[:end] for location in invalid for end in range(len(location) + 1)}
    for index, body in enumerate(content.struct.services):
        location: Location = ("services", index)
        blocks = []
        for number, block in enumerate(body.checks):
            if block != CheckSettings() and (*location, "checks", number) not in incomplete:
                with findings.catch(f"{file}: services[{index}].checks[{number}]"):
                    block.to_check(node, "", "", "")
                    blocks.append(replace(block, check_id=block.id or block.check_id))
        if not body.name:
            findings.unusable_texts.append(body.id)
        if invalid.isdisjoint([location, (*location, "name"), (*location, "id")]):
            with findings.catch(f"{file}: services[{index}]"):
                service, checks = replace(body, checks=tuple(blocks)).to_rows(node)
                yield Registration(service, body.token, file)
                for check, block in zip(checks, blocks, strict=True):
                    yield Registration(check, block.token or body.token, file)
    for index, block in enumerate(content.struct.checks):
        if ("checks", index) not in incomplete:
            with findings.catch(f"{file}: checks[{index}]"):
                yield Registration(replace(block, name=block.name or block.id).to_row(node), block.token, file)


def _server_tls(settings: AgentSettings, findings: _Findings) -> ssl.SSLContext | None:
    files = settings.tls_files(settings.tls.internal_rpc)
    # Consul needs verify_outgoing too. Here a CA alone must not leave the tokens unencrypted.
    if not (files.verify_outgoing or files.verify_server_hostname or (files.ca_file and files.verify_outgoing is None)):
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # If the CA is invalid, this still checks the certificate.
    with findings.catch(f"ca_file {files.ca_file}"):
        context = default_context(ca=absolute_path(files.ca_file) if files.ca_file else None)
    context.check_hostname = files.verify_server_hostname is not False
    if files.cert_file:
        with findings.catch(f"cert_file {files.cert_file} or key_file {files.key_file}"):
            load_certificate(context, absolute_path(files.cert_file), absolute_path(files.key_file or files.cert_file))
    return context


def _https_tls(settings: AgentSettings, findings: _Findings) -> ssl.SSLContext | None:
    if "https" not in settings.listeners():
        return None
    files = settings.tls_files(settings.tls.https)
    if not (files.cert_file and files.key_file) or (files.verify_incoming and not files.ca_file):
        problem = "ports.https needs cert_file and key_file, and verify_incoming also needs ca_file"
        findings.add_dependent(problem, "cert_file", "key_file", "ca_file")
        return None
    context = None
    with findings.catch(f"cert_file {files.cert_file}, key_file {files.key_file} or ca_file {files.ca_file}"):
        ca = absolute_path(files.ca_file) if files.verify_incoming and files.ca_file else None
        context = server_context(absolute_path(files.cert_file), absolute_path(files.key_file), ca)
    return context
