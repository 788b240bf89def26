"""The settings that say who may come in: `[tls]`, `secret_file`, `insecure`, `[admin]` and `[audit]`.

insecure = ["zookeeper"]       # may be reached in the clear from other machines; true: all listeners may

[tls]                          # for every listener
cert = "node-0.pem"
key = "node-0.key"
ca = "ca.pem"

[tls.etcd]                     # what differs for one of them
client_ca = "clients.pem"
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

from quorate.node.config.reader import SettingsReader, toml_value

LISTENERS: Final = ("peer", "admin", "zookeeper", "etcd", "objects")
"""As in [listen]."""
AUDITED: Final = ("reads", "writes")


@dataclass(frozen=True, slots=True)
class TlsConfig:
    """TLS at one listener: PEM files, absolute."""

    cert: Path
    """The node's certificate, and those between it and the root."""
    key: Path
    client_ca: Path | None = None
    """Clients of a service must show a certificate that one of these has signed; None: they need none."""
    ca: Path | None = None
    """Who signs the certificates of nodes and operators.  Without it nodes do not speak TLS with one another."""


@dataclass(frozen=True, slots=True)
class AdminConfig:
    """Who may use the admin listener, beside those with a certificate from `tls.ca`."""

    operator_token_file: Path | None = None
    """File with a token in each line, of those who may change the cluster."""
    observer_token_file: Path | None = None
    """The same of those who may only look."""
    allowed_hosts: tuple[str, ...] = ()
    """Further names under which people reach the listener."""

    @property
    def has_tokens(self) -> bool:
        return self.operator_token_file is not None or self.observer_token_file is not None


@dataclass(frozen=True, slots=True)
class AuditConfig:
    """The audit log.  Refused requests and administrative requests are always in it."""

    file: Path | None = None
    """None: `audit.log` beside the node's data."""
    requests: tuple[str, ...] = ()
    """What else is in it: "reads", "writes" of clients."""


def read_tls(reader: SettingsReader) -> tuple[TlsConfig | None, Mapping[str, TlsConfig]]:
    """(for every listener, for those that differ)"""
    section = reader.section("tls")
    if not section:
        return None, MappingProxyType({})
    common = {name: value for name, value in section.items() if name not in LISTENERS}
    own = {listener: section[listener] for listener in LISTENERS if listener in section}
    differing: dict[str, TlsConfig] = {}
    for listener, settings in own.items():
        if not isinstance(settings, dict):
            reader.wrong(f"tls.{listener}", settings, f"must be a section, [tls.{listener}]")
        elif (tls := _one_tls(reader, {**common, **settings}, f"tls.{listener}")) is not None:
            differing[listener] = tls
    return _one_tls(reader, common, "tls") if common else None, MappingProxyType(differing)


def _one_tls(reader: SettingsReader, settings: Mapping[str, Any], section: str) -> TlsConfig | None:
    names = [setting.name for setting in fields(TlsConfig)]
    paths = {name: reader.path(f"{section}.{name}", settings[name], "PEM file") for name in names if name in settings}
    for name, what in (("cert", "its certificate"), ("key", "its private key")):
        if name not in settings:
            reader.missing(f"{section}.{name}", f"a node that speaks TLS needs {what}, a PEM file")
    cert, key = paths.get("cert"), paths.get("key")
    return None if cert is None or key is None else TlsConfig(cert, key, paths.get("client_ca"), paths.get("ca"))


def read_insecure(reader: SettingsReader) -> tuple[str, ...]:
    """The listeners that may be reached in the clear from other machines."""
    value = reader.tree.get("insecure", False)
    if isinstance(value, str):
        value = value.split(",")
    if isinstance(value, bool):
        return LISTENERS if value else ()
    if not isinstance(value, list) or any(name not in LISTENERS for name in value):
        reader.wrong("insecure", value, f"must be true, false, or a list of {', '.join(LISTENERS)}")
        return ()
    return tuple(name for name in LISTENERS if name in value)


def read_admin(reader: SettingsReader) -> AdminConfig:
    section = reader.section("admin") or {}
    files = {
        name: reader.path(f"admin.{name}", section[name], "file with a token in each line")
        for name in ("operator_token_file", "observer_token_file")
        if name in section
    }
    hosts = section.get("allowed_hosts", [])
    if not isinstance(hosts, list) or not all(isinstance(host, str) for host in hosts):
        reader.wrong("admin.allowed_hosts", hosts, "must be a list of names, without ports")
        hosts = []
    return AdminConfig(files.get("operator_token_file"), files.get("observer_token_file"), tuple(hosts))


def read_audit(reader: SettingsReader) -> AuditConfig:
    section = reader.section("audit") or {}
    file = reader.path("audit.file", section["file"], "file") if "file" in section else None
    requests = section.get("requests", [])
    if not isinstance(requests, list) or any(name not in AUDITED for name in requests):
        reader.wrong("audit.requests", requests, f"must be a list of {', '.join(AUDITED)}")
        requests = []
    return AuditConfig(file, tuple(name for name in AUDITED if name in requests))


def is_loopback(host: str) -> bool:
    """Only this machine's programs can connect to it."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def exposure(listener: str, tls: TlsConfig | None, admin: AdminConfig) -> str | None:
    """Why a listener that other machines can reach is too open; None where it is not."""
    if tls is None:
        needs = "tls.cert, tls.key and tls.ca" if listener == "peer" else "tls.cert and tls.key"
        return (
            f"other machines can connect, and what is said there is in the clear. Set {needs} (`quorate certs` "
            f'makes the files), or insecure = ["{listener}"] if you trust every machine that can connect'
        )
    if listener == "admin" and tls.ca is None and not admin.has_tokens:
        return (
            "whoever connects could change the cluster. Set tls.ca, which signs operators' certificates, or "
            'admin.operator_token_file, a file of tokens; or insecure = ["admin"]'
        )
    return None


def render(
    tls: TlsConfig | None,
    differing: Mapping[str, TlsConfig],
    admin: AdminConfig,
    audit: AuditConfig,
) -> Iterator[str]:
    """The sections' lines, as they are read back."""
    yield from _render_section("tls", tls, None)
    for listener, own in differing.items():
        yield from _render_section(f"tls.{listener}", own, tls)
    yield from _render_section("admin", admin, AdminConfig())
    yield from _render_section("audit", audit, AuditConfig())


def _render_section(name: str, section: Any, known: Any) -> Iterator[str]:
    """What is `known` already is left out."""
    if section is None or section == known:
        return
    yield from ("", f"[{name}]")
    for setting in fields(section):
        value = getattr(section, setting.name)
        if value is not None and value != getattr(known, setting.name, None):
            yield f"{setting.name} = {toml_value(value)}"
