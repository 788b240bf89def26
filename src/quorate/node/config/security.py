"""The security settings of a node: `[tls]`, `insecure`, `[admin]`, `[audit]` and `[outbound]`.

```toml
insecure = ["zookeeper"]  # accepts plaintext from other machines; true means all listeners

[tls]                     # applies to every listener
cert = "node-0.pem"
key = "node-0.key"
ca = "ca.pem"

[tls.etcd]                # overrides for one listener
client_ca = "clients.pem"
```
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Final

from quorate.common.security import required_credentials as credentials
from quorate.common.text import split_list
from quorate.node.config.reader import SettingsReader
from quorate.services.registry import CLIENT_LISTENERS, SERVICES
from quorate.services.settings import host_names_setting, path_setting

LISTENERS: Final = ("peer", "admin", *CLIENT_LISTENERS)
"""The listener names, which are the keys of `[listen]`."""
TLS_LISTENERS: Final = ("peer", "admin", *SERVICES)
"""The listeners that can use TLS."""
AUDIT_REQUEST_TYPES: Final = ("reads", "writes")


def _setting(key: str, value: str) -> str:
    section, _, name = key.partition(".")
    return f"{key} (`{name} = {value}` in [{section}])"


CREDENTIAL_SETTINGS: Final[Mapping[str, str]] = MappingProxyType(
    {
        credentials.ADMIN_LOGIN: "tls.ca, or " + _setting("admin.operator_token_file", '"FILE"'),
        **{credentials.certificate_on(service): _setting("tls.client_ca", '"FILE"') for service in SERVICES},
        credentials.CONSUL_ACL: _setting("consul.acl_enabled", "true"),
        credentials.CONSUL_TOKEN: _setting("consul.acl_enabled", "true") + ' with the default policy "deny"',
        credentials.ETCD_USER: _setting("etcd.require_users", "true"),
        credentials.OBJECTS_TOKEN: _setting("objects.token_file", '"FILE"'),
        credentials.ZOOKEEPER_LOGIN: _setting("zookeeper.require_authentication", '["sasl"]'),
    }
)
"""Every credential that a cluster can require, with the setting that makes a node require it."""
ENFORCEABLE_WITHOUT_SETTING: Final = frozenset(
    (credentials.ADMIN_LOGIN, credentials.CONSUL_ACL, credentials.CONSUL_TOKEN, credentials.ETCD_USER)
)
"""The credentials that every node can check, because they are replicated or the node creates its own."""
OPTIONAL_CREDENTIAL_NAMES: Final = ("admin", *CLIENT_LISTENERS, *sorted(CREDENTIAL_SETTINGS))


@dataclass(frozen=True, slots=True)
class TlsConfig:
    """A `[tls]` or `[tls.LISTENER]` section: the paths of a listener's PEM files.

    `[tls]` is optional, and applies to every listener. A section such as `[tls.etcd]` overrides its keys for one
    listener. The files are reloaded automatically when they change.
    """

    cert: Path = field(metadata={"path": "PEM file", "required": "TLS requires the node's certificate as a PEM file"})
    """The path of the node's certificate, followed by any intermediate certificates."""
    key: Path = field(metadata={"path": "PEM file", "required": "TLS requires the node's private key as a PEM file"})
    """The path of the certificate's private key. The file must be unencrypted and not world-readable."""
    client_ca: Path | None = path_setting("PEM file")
    """The path of the CA certificates for service clients. If set, clients must present a certificate signed by one of
    these CAs, unless it is in `optional_credentials`.
    """
    ca: Path | None = path_setting("PEM file")
    """The path of the CA certificates that sign the certificates of nodes, operators and observers. Connections between
    nodes use TLS only if this is set.
    """
    crl: Path | None = path_setting("PEM file")
    """The path of the certificate revocation list, in PEM or DER format, signed by a CA in `ca` or `client_ca`. Clients
    and nodes with a listed certificate are disconnected and rejected.
    """


@dataclass(frozen=True, slots=True)
class AdminConfig:
    """The `[admin]` section: access to the admin API, in addition to certificates signed by `tls.ca`.

    Without a token file and without `tls.ca`, every client that can connect is an operator, until the cluster protects
    any data. The node then requires the token that it writes to `operator.token` in its data directory.
    """

    operator_token_file: Path | None = path_setting("file with one token per line")
    """The path of a file of bearer tokens for operators, who may change the cluster and read all data. Each line has
    `TOKEN` or `NAME TOKEN`, and a token needs at least 16 characters. Changes take effect within seconds.
    """
    observer_token_file: Path | None = path_setting("file with one token per line")
    """The path of a file of bearer tokens for observers, who may read the status, metrics and key names, but no values.
    It has the same format as `operator_token_file`.
    """
    allowed_hosts: tuple[str, ...] = host_names_setting()
    """Additional host names, without ports, by which the admin API is reached. To prevent DNS rebinding, operator and
    console requests are rejected unless their `Host` header is an IP address, `localhost`, a host in the node's
    configuration or certificate, or one of these names.
    """

    @property
    def has_tokens(self) -> bool:
        return self.operator_token_file is not None or self.observer_token_file is not None


@dataclass(frozen=True, slots=True)
class AuditConfig:
    """The `[audit]` section: where the audit log is written and which client requests it records.

    Administrative actions are always recorded, and so are denied requests, within a limit for each client.
    """

    file: Path | None = path_setting("file")
    """The path of the audit log. Defaults to `audit.log` in the data directory. The file is rotated at 16 MiB, and four
    older files are kept.
    """
    requests: tuple[str, ...] = field(default=(), metadata={"choices": AUDIT_REQUEST_TYPES})
    """The client requests to record as well: `reads`, `writes` or both. Values are never recorded."""

    def __post_init__(self) -> None:
        # Nodes compare their settings, and the order of this list has no meaning.
        object.__setattr__(self, "requests", tuple(sorted({*self.requests})))


@dataclass(frozen=True, slots=True)
class OutboundConfig:
    """The `[outbound]` section: where Consul's health checks and the HTTP requests of objects may connect.

    The cluster's own listeners and cloud metadata addresses are refused by default. An entry is `HOST` or `HOST:PORT`,
    where HOST is a name, an address or a CIDR network, in brackets for IPv6. Use the same values on every node.
    """

    exempt: tuple[str, ...] = ()
    """The destinations that are allowed although they are refused by default or listed in `deny`. A client that can
    register a check or choose a URL can send any request to them.
    """
    deny: tuple[str, ...] = ()
    """Further destinations to refuse, such as a load balancer in front of the cluster."""


def read_tls(reader: SettingsReader) -> tuple[TlsConfig | None, Mapping[str, TlsConfig]]:
    """Return the TLS settings shared by all listeners, and the per-listener overrides."""
    section = reader.read_section("tls")
    if not section:
        return None, MappingProxyType({})
    common = {name: value for name, value in section.items() if name not in LISTENERS}
    listener_settings = {listener: section[listener] for listener in TLS_LISTENERS if listener in section}
    overrides: dict[str, TlsConfig] = {}
    for listener, settings in listener_settings.items():
        if not isinstance(settings, dict):
            reader.report_invalid(f"tls.{listener}", settings, f"must be a section, [tls.{listener}]")
        elif (tls := reader.read_table(f"tls.{listener}", {**common, **settings}, TlsConfig)) is not None:
            overrides[listener] = tls
    return reader.read_table("tls", common, TlsConfig) if common else None, MappingProxyType(overrides)


def read_insecure(reader: SettingsReader) -> tuple[str, ...]:
    """Return the listeners that may accept plaintext connections from other machines."""
    value = reader.tree.get("insecure", False)
    if isinstance(value, str):
        value = split_list(value) or value
    if isinstance(value, bool):
        return LISTENERS if value else ()
    if not isinstance(value, list) or any(name not in LISTENERS for name in value):
        reader.report_invalid("insecure", value, f"must be true, false, or a list of {', '.join(LISTENERS)}")
        return ()
    return tuple(name for name in LISTENERS if name in value)
