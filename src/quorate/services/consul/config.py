"""The configuration of the Consul service."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from quorate.common.security.outbound_policy import NETWORK_RULE, AllowList
from quorate.common.security.required_credentials import CONSUL_ACL, CONSUL_TOKEN
from quorate.services.config import ServiceConfig
from quorate.services.consul.dns_settings import (
    DEFAULT_UDP_BYTES,
    MAX_RECORD_LIMIT,
    MAX_TTL_S,
    MAX_UDP_BYTES,
    PLAIN_UDP_BYTES,
    DnsSettings,
    parse_recursor,
)
from quorate.services.consul.uuids import UUID
from quorate.services.settings import (
    host_names_setting,
    int_setting,
    int_table_setting,
    token_setting,
)

NODE_NAME = re.compile(r"\w[\w.-]{0,127}", re.ASCII)


@dataclass(frozen=True, slots=True)
class ConsulConfig(ServiceConfig):
    """The `[consul]` section. Use the same values on every node."""

    datacenter: str = "dc1"
    """The name of the cluster's only datacenter."""
    max_value_bytes: int = int_setting(512 << 10, 1 << 10, 32 << 20)
    """The maximum size of a value, in bytes. `limits.max_request_bytes` also applies."""
    request_timeout_ms: int = int_setting(7_000, 100, 600_000)
    """Milliseconds that a request may wait for a leader or a quorum."""
    min_session_ttl_ms: int = int_setting(10_000, 1_000, 86_400_000)
    """The shortest TTL that a session may have, like Consul's `session_ttl_min`."""
    node_name: str = ""
    """The name of this node's agent in the catalog, which must be unique unless `shared_agent` is set. The default is
    `node-N`, or `quorate` for the shared agent. Changing it drops the services that were registered with the agent.
    """
    shared_agent: bool = False
    """Whether all nodes act as one agent, for clusters behind a load balancer. Services and sessions then outlive the
    node that received them, and the leader sends all probes.
    """
    node_timeout_ms: int = int_setting(5_000, 2_000, 600_000)
    """Milliseconds of silence after which a node's `serfHealth` check becomes critical."""
    allowed_hosts: tuple[str, ...] = host_names_setting()
    """Additional host names, without ports, by which HTTP clients reach the service, such as that of a reverse proxy.
    To prevent DNS rebinding, requests for unknown names get status 421.
    If the list is empty, only the requests to a loopback address in `[listen]` are checked.
    """
    check_allow_list: tuple[str, ...] = ()
    """The hosts that health checks may connect to: addresses, CIDR networks, names and `*.domain` patterns. An
    empty list allows every host that `[outbound]` allows.
    """
    dns_domain: str = "consul"
    """The DNS domain of the catalog's nodes and services."""
    dns_alt_domain: str = ""
    """A second DNS domain with the same contents."""
    dns_recursors: tuple[str, ...] = ()
    """The name servers that resolve other domains, as `IP` or `IP:PORT`. They are tried in order. Without any, queries
    for other domains are refused.
    """
    dns_node_ttl_s: int = int_setting(0, 0, MAX_TTL_S)
    """Seconds for which DNS clients may cache the records of a node."""
    dns_service_ttl_s: Mapping[str, int] | None = int_table_setting()
    """Seconds for which DNS clients may cache the records of a service, such as `{ web = 30, "db-*" = 10, "*" = 5 }`.
    The service's own name takes precedence, and then the longest prefix. Other services have a TTL of 0.
    """
    dns_only_passing: bool = False
    """Whether DNS omits instances with a `warning` check, in addition to those with a `critical` one."""
    dns_a_record_limit: int = int_setting(0, 0, MAX_RECORD_LIMIT)
    """The maximum number of addresses in a DNS answer for a service, or 0 for no limit. SRV records are not limited."""
    dns_enable_truncate: bool = False
    """Whether a UDP response that omits answers has the TC flag, which makes clients repeat the query over TCP."""
    dns_max_udp_bytes: int = int_setting(DEFAULT_UDP_BYTES, PLAIN_UDP_BYTES, MAX_UDP_BYTES)
    """The maximum size of a DNS response over UDP, in bytes, which limits amplification attacks. A response that this
    limit shortens has the TC flag. HAProxy does not repeat such a query over TCP, so set 8192 for it.
    """
    acl_enabled: bool = False
    """Whether requests are checked against ACL tokens. All nodes enforce ACLs as soon as one of them enables them,
    and until every member lists `consul.acl` and `consul.token` in `optional_credentials`.
    """
    acl_default_policy: str = "deny"
    """Whether to `allow` or `deny` a request that no ACL rule covers. If nodes differ, all of them deny it."""
    acl_management_token_file: Path | None = token_setting("UUID", UUID.pattern)
    """The path of a file with the secret, a UUID, of a management token. It replaces `consul acl bootstrap`, and a
    new secret restores access if the last management token is lost. A secret is valid only while the file of at least
    one member has it. The file must not be world-readable. Changes take effect within seconds.
    """
    dns_token_file: Path | None = token_setting()
    """The path of a file with the secret of the ACL token whose permissions DNS queries have. If unset, they have those
    of the anonymous token. The file must not be world-readable. Changes take effect within seconds, and while the file
    is unusable, the ACLs permit no query.
    """

    def credentials(self) -> tuple[str, ...]:
        if not self.acl_enabled:
            return ()
        return (CONSUL_ACL, CONSUL_TOKEN) if self.acl_default_policy == "deny" else (CONSUL_ACL,)

    def agent_name(self, node: int) -> str:
        return self.node_name or ("quorate" if self.shared_agent else f"node-{node}")

    def dns_settings(self) -> DnsSettings:
        return DnsSettings(
            domain=self.dns_domain,
            alt_domain=self.dns_alt_domain,
            node_ttl_s=self.dns_node_ttl_s,
            service_ttl_s=self._service_ttls(),
            enable_truncate=self.dns_enable_truncate,
            only_passing=self.dns_only_passing,
            a_record_limit=self.dns_a_record_limit,
            max_udp_bytes=self.dns_max_udp_bytes,
        )

    def recursor_addresses(self) -> list[tuple[str, int]]:
        return [parse_recursor(text) for text in self.dns_recursors]

    def _service_ttls(self) -> dict[str, int]:
        return dict(self.dns_service_ttl_s or {})

    def problems(self) -> Iterator[tuple[str, object, str]]:
        dns_checks: list[tuple[str, object, Callable[[], object]]] = [
            ("domain", self.dns_domain, lambda: DnsSettings(domain=self.dns_domain)),
            ("alt_domain", self.dns_alt_domain, lambda: DnsSettings(alt_domain=self.dns_alt_domain)),
            ("service_ttl_s", self.dns_service_ttl_s, lambda: DnsSettings(service_ttl_s=self._service_ttls())),
            ("recursors", list(self.dns_recursors), self.recursor_addresses),
        ]
        for key, value, check in dns_checks:
            try:
                check()
            except ValueError as error:
                yield f"consul.dns_{key}", value, str(error)
        if self.acl_default_policy not in ("allow", "deny"):
            yield "consul.acl_default_policy", self.acl_default_policy, 'must be "allow" or "deny"'
        if (path := self.acl_management_token_file) is not None and not self.acl_enabled:
            yield "consul.acl_management_token_file", str(path), "needs consul.acl_enabled = true"
        if self.node_name and not NODE_NAME.fullmatch(self.node_name):
            yield (
                "consul.node_name",
                self.node_name,
                "must have at most 128 letters, digits and . - _",
            )
        try:
            AllowList(self.check_allow_list)
        except ValueError:
            requirement = f"must list addresses, networks or host names; {NETWORK_RULE}"
            yield "consul.check_allow_list", list(self.check_allow_list), requirement
