"""The settings in a client agent's files. They have Consul's names, and docs/reference/consul-agent.md explains them.

Each struct checks its own values when it is created, so that an error can name the file.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from contextlib import contextmanager
from types import MappingProxyType
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from quorate.common.addresses import show_address
from quorate.common.security.outbound_policy import OutboundPolicy, parse_destination
from quorate.services.common.go_durations import MILLISECOND_NS, SECOND_NS, parse_duration_ns
from quorate.services.consul.agent.probes import MAX_OUTPUT_BYTES
from quorate.services.consul.agent.protocol import MAX_DNS_QUESTION_BYTES
from quorate.services.consul.api.discovery.definitions import (
    STATUSES,
    AgentServiceBody,
    CheckRegistrationBody,
    Weights,
    find_meta_error,
)
from quorate.services.consul.api.process import LOG_LEVELS
from quorate.services.consul.config import NODE_NAME
from quorate.services.consul.dns_settings import DEFAULT_UDP_BYTES, DnsSettings, parse_recursor
from quorate.services.consul.errors import ConsulError
from quorate.services.consul.uuids import UUID
from quorate.services.settings import HOST_NAME_PATTERN, HOST_NAMES_RULE

Port: TypeAlias = Annotated[int, msgspec.Meta(ge=-1, le=65_535)]
"""A value below 1 disables the listener."""
Secret: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[!-~]*\Z", max_length=1_024)]

GOSSIP_SETTING: Final = re.compile(
    r"(encrypt|gossip_[lw]an|serf_[lw]an|reconnect_timeout|retry_(interval|max))\w*|ports\.(serf_[lw]an|server)"
    r"|(retry|start)_join_wan|advertise_reconnect_timeout|rejoin_after_leave|disable_(coordinates|keyring_file)|protocol"
)
"""The settings of Consul's gossip protocol, which have no effect."""
SERVER_SETTINGS: Final = frozenset({"raft_protocol", "performance.raft_multiplier"})
"""The settings that have no effect on Consul's client agents either."""
FIXED_SETTINGS: Final[MappingProxyType[str, Any]] = MappingProxyType(
    {
        **dict.fromkeys(("server", "bootstrap", "ui", "enable_debug", "enable_syslog", "enable_script_checks"), False),
        **dict.fromkeys(("disable_update_check", "disable_anonymous_signature", "disable_remote_exec"), True),
        **dict.fromkeys(("disable_host_node_id", "dns_config.allow_stale"), True),
        **dict.fromkeys(("connect.enabled", "ui_config.enabled", "peering.enabled", "auto_config.enabled"), False),
        **dict.fromkeys(("auto_encrypt.tls", "auto_encrypt.allow_tls", "auto_reload_config"), False),
        **dict.fromkeys(("translate_wan_addrs", "discard_check_output", "enable_agent_tls_for_checks"), False),
        **dict.fromkeys(("enable_central_service_config", "use_streaming_backend"), False),
        **dict.fromkeys(("dns_config.use_cache", "dns_config.disable_compression", "http_config.use_cache"), False),
        **dict.fromkeys(("acl.enable_token_replication", "verify_incoming_https", "verify_incoming_rpc"), False),
        **dict.fromkeys(("ports.grpc", "ports.grpc_tls"), -1),
        **dict.fromkeys(("bootstrap_expect", "log_rotate_bytes", "log_rotate_max_files"), 0),
        **dict.fromkeys(("log_file", "pid_file", "segment"), ""),
        **dict.fromkeys(("watches", "http_config.block_endpoints", "http_config.response_headers"), ()),
        **{f"tls.{block}.tls_min_version": "TLSv1_2" for block in ("defaults", "https", "internal_rpc")},
        "tls_min_version": "TLSv1_2",
        "telemetry.disable_hostname": True,
        "check_output_max_size": MAX_OUTPUT_BYTES,
    }
)
"""The settings that are accepted only with the value that describes Quorate's behavior."""
ADVICE: Final = MappingProxyType(
    {
        "server": "run `quorate node` on servers",
        "enable_script_checks": "it would let API clients run commands; use enable_local_script_checks",
        "watches": "run `consul watch` as a service of its own",
        "connect": "Quorate has no service mesh",
        "ports.grpc": "Quorate has no service mesh",
        "auto_encrypt": "create a certificate with `quorate certs client NAME`",
        "log_file": "the agent logs to standard error",
    }
)
AUTOMATIC_ADDRESS: Final = re.compile(r"|0\.0\.0\.0|\[?::\]?|\{\{ *GetPrivateIP *\}\}")
INTERFACE_ADDRESS: Final = re.compile(r'\{\{ *GetInterfaceIP +["`]([\w.:-]{1,15})["`] *\}\}', re.ASCII)


class CheckSettings(CheckRegistrationBody):
    """A `check` block."""

    token: Secret = ""

    def __post_init__(self) -> None:
        for name in ("ttl", "interval", "timeout", "deregister_critical_service_after"):
            if isinstance(value := getattr(self, name), int) and value:  # The API would take it for nanoseconds.
                raise ValueError(f'{name} needs a unit, as in "{value}s"')
        if self.status and self.status not in STATUSES:
            raise ValueError(f"status must be passing, warning or critical, but is {self.status!r}")
        with _as_value_error():
            self.to_definition()


class WeightSettings(Weights):
    """A `weights` block. Unlike in the API, an omitted weight is 1."""

    passing: int = 1
    warning: int = 1


class ServiceSettings(AgentServiceBody):
    """A `service` block."""

    token: Secret = ""
    weights: WeightSettings | None = None
    checks: tuple[CheckSettings, ...] = ()

    def __post_init__(self) -> None:
        if error := find_meta_error(self.meta):
            raise ValueError(error)
        with _as_value_error():
            self.to_service("", self.name, 400)


class Ports(msgspec.Struct, frozen=True):
    """The `ports` block."""

    http: Port = 8500
    https: Port = -1
    dns: Port = 8600


class Addresses(msgspec.Struct, frozen=True):
    """The `addresses` block. Each defaults to `client_addr`."""

    http: str = ""
    https: str = ""
    dns: str = ""


class TokenSettings(msgspec.Struct, frozen=True):
    """The `acl.tokens` block."""

    default: Secret = ""
    agent: Secret = ""
    agent_recovery: Secret = ""
    config_file_service_registration: Secret = ""
    dns: Secret = ""


class AclSettings(msgspec.Struct, frozen=True):
    """The `acl` block. Once the agent has reached the servers, they decide whether and how ACLs are enforced."""

    enabled: bool = False
    default_policy: Literal["allow", "deny"] = "allow"
    down_policy: Literal["extend-cache", "async-cache", "deny"] = "extend-cache"
    token_ttl: str = "2s"
    enable_token_persistence: bool = False
    tokens: TokenSettings = TokenSettings()

    def __post_init__(self) -> None:
        parse_duration_ns(self.token_ttl)

    @property
    def token_ttl_ms(self) -> int:
        return parse_duration_ns(self.token_ttl) // MILLISECOND_NS


class TlsFiles(msgspec.Struct, frozen=True):
    """The TLS settings for one kind of connection. None selects the value of a more general block."""

    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    verify_incoming: bool | None = None
    verify_outgoing: bool | None = None
    verify_server_hostname: bool | None = None


class TlsSettings(msgspec.Struct, frozen=True):
    """The `tls` block."""

    defaults: TlsFiles = TlsFiles()
    https: TlsFiles = TlsFiles()
    internal_rpc: TlsFiles = TlsFiles()


class DnsConfig(msgspec.Struct, frozen=True):
    """The `dns_config` block."""

    node_ttl: str = "0s"
    service_ttl: dict[str, str] = {}
    enable_truncate: bool = False
    only_passing: bool = False
    a_record_limit: int = 0
    max_udp_bytes: int = DEFAULT_UDP_BYTES


class OutboundSettings(msgspec.Struct, frozen=True):
    """The `outbound` block, which restricts the targets of checks like a server's `[outbound]` section."""

    exempt: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        self.policy()

    def policy(self) -> OutboundPolicy:
        exempt, deny = (tuple(map(parse_destination, entries)) for entries in (self.exempt, self.deny))
        return OutboundPolicy(exempt=exempt, deny=deny)


class AgentSettings(TlsFiles, frozen=True):
    """The top level of a file. Before Consul 1.12, it also held the TLS settings."""

    node_name: str = ""
    node_id: str = ""
    node_meta: dict[str, str] = {}
    datacenter: str = "dc1"
    primary_datacenter: str = ""
    data_dir: str = "quorate-agent-data"
    retry_join: tuple[str, ...] = ()
    start_join: tuple[str, ...] = ()
    advertise_addr: str = ""
    bind_addr: str = ""
    client_addr: str = "127.0.0.1"
    addresses: Addresses = Addresses()
    ports: Ports = Ports()
    allowed_hosts: tuple[str, ...] = ()
    acl: AclSettings = AclSettings()
    tls: TlsSettings = TlsSettings()
    domain: str = "consul"
    alt_domain: str = ""
    recursors: tuple[str, ...] = ()
    dns_config: DnsConfig = DnsConfig()
    outbound: OutboundSettings = OutboundSettings()
    enable_local_script_checks: bool = False
    leave_on_terminate: bool = True
    skip_leave_on_interrupt: bool = False
    log_level: str = "info"
    log_json: bool = False
    services: tuple[ServiceSettings, ...] = ()
    checks: tuple[CheckSettings, ...] = ()

    def __post_init__(self) -> None:
        if self.node_name and not NODE_NAME.fullmatch(self.node_name):
            raise ValueError("node_name must have at most 128 letters, digits and . - _")
        if self.node_id and not UUID.fullmatch(self.node_id):
            raise ValueError("node_id must be a UUID")
        if error := find_meta_error(self.node_meta):
            raise ValueError(error)
        if self.log_level.lower() not in LOG_LEVELS:
            raise ValueError(f"log_level must be one of {', '.join(LOG_LEVELS)}")
        for name in ("advertise_addr", "bind_addr"):
            if not any(pattern.fullmatch(getattr(self, name)) for pattern in (AUTOMATIC_ADDRESS, INTERFACE_ADDRESS)):
                _check_address(name, getattr(self, name))
        _check_addresses("client_addr", self.client_addr)
        for name, address in msgspec.structs.asdict(self.addresses).items():
            _check_addresses(f"addresses.{name}", address or self.client_addr)
        if not all(re.fullmatch(HOST_NAME_PATTERN, name) for name in self.allowed_hosts):
            raise ValueError(f"allowed_hosts must be {HOST_NAMES_RULE}")
        if len(msgspec.json.encode(self.dns_settings())) > (limit_bytes := MAX_DNS_QUESTION_BYTES // 2):
            raise ValueError(f"dns_config exceeds {limit_bytes} bytes; use `prefix*` patterns in service_ttl")
        self.recursor_addresses()

    def listeners(self) -> dict[str, list[tuple[str, int]]]:
        """Return the addresses of each enabled listener: `http`, `https` and `dns`."""
        return {
            name: [(host.strip("[]"), port) for host in (getattr(self.addresses, name) or self.client_addr).split()]
            for name, port in msgspec.structs.asdict(self.ports).items()
            if port > 0
        }

    def tls_files(self, specific: TlsFiles) -> TlsFiles:
        """Complete `tls.https` or `tls.internal_rpc` with the defaults."""
        blocks, names = (self, self.tls.defaults, specific), TlsFiles.__struct_fields__
        return TlsFiles(
            **{name: value for each in blocks for name in names if (value := getattr(each, name)) is not None}
        )

    def dns_settings(self) -> DnsSettings:
        dns = self.dns_config
        return DnsSettings(
            domain=self.domain,
            alt_domain=self.alt_domain,
            node_ttl_s=parse_duration_ns(dns.node_ttl) // SECOND_NS,
            service_ttl_s={name: parse_duration_ns(ttl) // SECOND_NS for name, ttl in dns.service_ttl.items()},
            enable_truncate=dns.enable_truncate,
            only_passing=dns.only_passing,
            a_record_limit=dns.a_record_limit,
            max_udp_bytes=dns.max_udp_bytes,
        )

    def recursor_addresses(self) -> list[tuple[str, int]]:
        return [parse_recursor(text) for text in self.recursors]


@contextmanager
def _as_value_error() -> Iterator[None]:
    """Convert an error of the API's validation to the type that msgspec expects from `__post_init__`."""
    try:
        yield
    except ConsulError as error:
        raise ValueError(str(error).removeprefix("Request decode failed: ")) from None


def _check_address(setting: str, text: str) -> None:
    try:
        ipaddress.ip_address(text.strip("[]"))
    except ValueError:
        shown = show_address(text)
        raise ValueError(f"{setting} must be one IP address, without a template, but is {shown!r}") from None


def _check_addresses(setting: str, text: str) -> None:
    try:
        for address in text.split() or [text]:
            _check_address(setting, address)
    except ValueError:
        expected = "one IP address, or several with spaces between them, without a template"
        raise ValueError(f"{setting} must be {expected}, but is {show_address(text)!r}") from None
