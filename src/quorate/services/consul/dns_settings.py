"""The settings that shape DNS responses. A client agent sends its own to a server with each query."""

from __future__ import annotations

import contextlib
import re
from typing import Final

import msgspec

from quorate.common.security.ip_addresses import parse_ip

MAX_TTL_S: Final = (1 << 31) - 1
MAX_TTL_PATTERNS: Final = 1_000
MAX_PATTERN_LENGTH: Final = 256
MAX_RECORD_LIMIT: Final = 65_535
PLAIN_UDP_BYTES: Final = 512
DEFAULT_UDP_BYTES: Final = 1232
"""The default of BIND and Unbound, which limits amplification and avoids IP fragmentation."""
MAX_UDP_BYTES: Final = 8192
"""Also bounds the memory of pending queries, because a lookup holds about 100 times the size of its response."""
MAX_DOMAIN_LENGTH: Final = 128
"""Leaves room for the names below the domain, which have at most 255 bytes."""
_DOMAIN: Final = re.compile(r"[\w-]{1,63}(\.[\w-]{1,63})*\.?", re.ASCII)


class DnsSettings(msgspec.Struct, frozen=True, omit_defaults=True):
    """Consul's `domain`, `alt_domain` and `dns_config`. An invalid value raises `ValueError`."""

    domain: str = "consul"
    alt_domain: str = ""
    node_ttl_s: int = 0
    service_ttl_s: dict[str, int] = msgspec.field(default_factory=dict)
    """TTLs by service name, or by a prefix that is followed by `*`."""
    enable_truncate: bool = False
    only_passing: bool = False
    a_record_limit: int = 0
    """The maximum number of addresses in the answer for a service, or 0 for no limit."""
    max_udp_bytes: int = DEFAULT_UDP_BYTES

    def __post_init__(self) -> None:
        for domain in self.domains:
            if len(domain) > MAX_DOMAIN_LENGTH or not _DOMAIN.fullmatch(domain):
                raise ValueError(
                    f"a domain must be a DNS name of at most {MAX_DOMAIN_LENGTH} characters, not {domain!r:.200}"
                )
        if len(self.service_ttl_s) > MAX_TTL_PATTERNS:
            raise ValueError(f"at most {MAX_TTL_PATTERNS} service TTLs are allowed, not {len(self.service_ttl_s)}")
        for pattern in self.service_ttl_s:
            if not 0 < len(pattern) <= MAX_PATTERN_LENGTH or "*" in pattern[:-1]:
                raise ValueError(f"a service TTL must be for a name, `prefix*` or `*`, not {pattern!r:.200}")
        for ttl_s in (self.node_ttl_s, *self.service_ttl_s.values()):
            if type(ttl_s) is not int or not 0 <= ttl_s <= MAX_TTL_S:
                raise ValueError(f"a TTL must be 0 to {MAX_TTL_S} whole seconds, not {ttl_s}")
        if not 0 <= self.a_record_limit <= MAX_RECORD_LIMIT:
            raise ValueError(f"a_record_limit must be 0 to {MAX_RECORD_LIMIT}, not {self.a_record_limit}")
        if not PLAIN_UDP_BYTES <= self.max_udp_bytes <= MAX_UDP_BYTES:
            raise ValueError(f"max_udp_bytes must be {PLAIN_UDP_BYTES} to {MAX_UDP_BYTES}, not {self.max_udp_bytes}")

    @property
    def domains(self) -> tuple[str, ...]:
        return (self.domain, self.alt_domain) if self.alt_domain else (self.domain,)

    def ttl_of_service(self, name: str) -> int:
        """Return the TTL in seconds for a lowercase service name: its own, or else that of its longest prefix."""
        best = (0, 0)
        for pattern, ttl_s in self.service_ttl_s.items():
            if pattern.lower() == name:
                return ttl_s
            if pattern.endswith("*") and name.startswith(pattern[:-1].lower()):
                best = max(best, (len(pattern), ttl_s))
        return best[1]


def parse_recursor(text: str) -> tuple[str, int]:
    """Return the host and port of `IP`, `IP:PORT` or `[IPv6]:PORT`, or raise `ValueError`.

    Host names are refused, because the lookup of such a name may depend on this DNS server.
    """
    match = re.fullmatch(r"(?:\[(.+)\]|([^:]+))(?::([0-9]{1,5}))?", text)
    host, port = (match[1] or match[2], int(match[3] or 53)) if match else (text, 53)
    with contextlib.suppress(ValueError):
        if 0 < port <= 0xFFFF and not (address := parse_ip(host)).is_unspecified:
            return str(address), port
    raise ValueError(f"a recursor must be an IP address with an optional port, such as 10.0.0.2:53, not {text!r}")
