"""Parses and classifies IP addresses in the same way on every Python version.

Patch releases of Python have changed `ipaddress` in two ways. An IPv4-mapped address, such as `::ffff:127.0.0.1`, now
has the properties of its IPv4 address and another text form. `is_global` and `is_private` now cover other networks
(CVE-2024-4032). Code that classifies an address must therefore get it from `parse_ip`, and use `is_public` instead of
those two properties.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Final

_GLOBAL_UNICAST: Final = IPv6Network("2000::/3")
_SPECIAL_NETWORKS: Final = tuple(
    ip_network(network)
    for network in (
        "0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16",  # this host and this link
        "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10",  # private networks and carrier-grade NAT
        "192.0.0.0/24", "198.18.0.0/15", "2001::/23",  # IETF protocols and benchmarks
        "192.0.2.0/24", "198.51.100.0/24", "203.0.113.0/24", "2001:db8::/32", "3fff::/20",  # documentation
        "224.0.0.0/4", "240.0.0.0/4",  # multicast and reserved
        "2002::/16",  # 6to4, which can embed a private IPv4 address
    )
)  # fmt: skip
"""From IANA's registries of special-purpose addresses (RFC 6890)."""


def parse_ip(text: str) -> IPv4Address | IPv6Address:
    """Parse an IP address, and convert an IPv4-mapped address to its IPv4 address. Raises `ValueError`."""
    address = ip_address(text)
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def is_public(address: IPv4Address | IPv6Address) -> bool:
    """Return whether an address from `parse_ip` can belong to a host on the internet."""
    if address.version == 6 and address not in _GLOBAL_UNICAST:
        return False
    return not any(address in network for network in _SPECIAL_NETWORKS)


def is_loopback(host: str) -> bool:
    """Return whether `host` is reachable only from this machine."""
    try:
        return parse_ip(host).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def addresses_conflict(first: tuple[str, int], second: tuple[str, int]) -> bool:
    """Return whether two listeners on one machine would bind the same port. A wildcard covers one address family."""
    if first[1] != second[1]:
        return False
    hosts = {first[0].lower(), second[0].lower()}
    try:
        one, other = parse_ip(first[0]), parse_ip(second[0])
    except ValueError:
        overlapping = ("0.0.0.0", "::", "127.0.0.1", "::1") if "localhost" in hosts else ("0.0.0.0", "::")
        return len(hosts) == 1 or not hosts.isdisjoint(overlapping)
    return one.version == other.version and (one == other or one.is_unspecified or other.is_unspecified)
