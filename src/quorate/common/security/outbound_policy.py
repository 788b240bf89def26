"""Decides where a node may connect when a client chooses the destination: health checks and objects' requests.

These connections come from the node's own address, so they pass firewalls and reach listeners that trust loopback. The
policy therefore refuses the cluster's own listeners and the metadata services of cloud providers.

The decision is about an IP address and a port, never about the text of a URL. The caller resolves the name once, and
connects only to an address that `OutboundPolicy.check` has returned. Neither an unusual spelling, such as `0x7f.1`, nor
a name that changes between two lookups (DNS rebinding) can then evade it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final, TypeAlias

import msgspec

from quorate.common.security.ip_addresses import is_public, parse_ip

_IpAddress: TypeAlias = IPv4Address | IPv6Address
_IsLocal: TypeAlias = Callable[[_IpAddress], bool]

_NAME: Final = re.compile(r"(\*\.)?([a-z0-9_-]+\.)*[a-z0-9_-]*[a-z][a-z0-9_-]*")
_DESTINATION: Final = re.compile(r"(?:\[([^]]+)\]|([^:*]+))(?::([0-9]{1,5}))?")
_NAT64: Final = (IPv6Network("64:ff9b::/96"), IPv6Network("64:ff9b:1::/48"))
"""The well-known prefix, and the range from which networks take a /96 prefix to reach private addresses (RFC 8215)."""
_METADATA_NETWORKS: Final = tuple(
    ip_network(network)
    for network in (
        "169.254.0.0/16",  # Most providers use 169.254.169.254. ECS, EKS, Tencent and Scaleway use other addresses.
        "100.100.100.200",  # Alibaba Cloud
        "168.63.129.16",  # Azure
        "192.0.0.192",  # Oracle Cloud
        "fd00:c1::a9fe:a9fe",  # Oracle Cloud
        "fd00:ec2::/32",  # AWS
        "fd20:ce::254",  # Google Cloud
        "fd00:42::42",  # Scaleway
        "fd00:a9fe:a9fe::1",  # Linode
        "fe80::a9fe:a9fe",  # OpenStack
    )
)
NETWORK_RULE: Final = "a network must be written with its first address"


class DestinationRefused(Exception):
    """The outbound policy forbids a connection. The message gives the reason, and the setting that would allow it."""


class AllowList:
    """A set of networks, host names and `*.domain` patterns. An empty list allows every host."""

    def __init__(self, entries: Iterable[str] = ()) -> None:
        """Parse the entries, or raise `ValueError`."""
        lowercase = [entry.lower() for entry in entries]
        self._names = [entry for entry in lowercase if _NAME.fullmatch(entry)]
        self._networks = [_parse_network(entry) for entry in lowercase if entry not in self._names]

    def allows(self, host: str) -> bool:
        """Return whether an IP address or a host name is listed. Names are not resolved."""
        if not self._names and not self._networks:
            return True
        try:
            address = parse_ip(host)
        except ValueError:
            host = host.lower().removesuffix(".")
            if not re.fullmatch(r"[\w.-]+", host, re.ASCII):  # The resolver ignores what follows a NUL character.
                return False
            return any(host.endswith(name[1:]) if name[0] == "*" else host == name for name in self._names)
        return any(address in network for network in self._networks)


class Destination(msgspec.Struct, frozen=True):
    """An entry of `outbound.exempt` or `outbound.deny`."""

    host: str
    """A host name, an IP address or a network."""
    port: int = 0
    """The port, or 0 for all ports."""


@lru_cache(maxsize=1024)
def parse_destination(text: str) -> Destination:
    """Parse `HOST` or `HOST:PORT`, with an IPv6 address or network in brackets. Raises `ValueError`."""
    match = _DESTINATION.fullmatch(text.lower())
    if match is None or (match[3] is not None and not 1 <= int(match[3]) <= 65535):
        raise ValueError(f"invalid destination {text!r}")
    host = match[1] or match[2]
    if match[1] or not _NAME.fullmatch(host):
        _parse_network(host)
    return Destination(host, int(match[3] or 0))


class ClusterListener(msgspec.Struct, frozen=True):
    """A TCP port on which a member of the cluster listens."""

    port: int
    hosts: tuple[str, ...]
    """The names and IP addresses at which the listener is known to be reachable."""
    is_wildcard: bool = False
    """Whether it listens on all addresses of its machine, which is this machine if one of `hosts` is local."""
    is_advertised: bool = False
    """Whether this is the address that clients learn. It may belong to a reverse proxy, on a common port like 443."""


class OutboundPolicy(msgspec.Struct, frozen=True):
    """The destinations that are refused at one moment. Get a new policy for each connection, because members change."""

    listeners: tuple[ClusterListener, ...] = ()
    deny: tuple[Destination, ...] = ()
    exempt: tuple[Destination, ...] = ()
    """Exceptions from `listeners`, `deny` and the metadata services, but not from `allow_list`."""
    allow_list: tuple[str, ...] = ()
    """If this is not empty, only its hosts are allowed. See `AllowList`."""
    allow_list_setting: str = ""
    trusts_listed_names: bool = False
    """Whether a name in `allow_list` may have a private address that is not in it. Health checks go to the operator's
    own names. An object's request often goes to a third party, which can point its name anywhere.
    """

    def names_to_resolve(self, port: int) -> list[str]:
        """Return the names whose addresses `check` needs for this port. Most ports need none."""
        hosts = [host for listener in self.listeners if listener.port == port for host in listener.hosts]
        hosts += [entry.host for entry in (*self.deny, *self.exempt) if entry.port in (0, port)]
        return [host for host in dict.fromkeys(hosts) if not _is_network(host)]

    def check(
        self, host: str, address: str, port: int, resolved: Mapping[str, Sequence[str]], is_local: _IsLocal
    ) -> str:
        """Return the IP address to connect to, if the connection is allowed.

        Args:
            host: The host as the client gave it.
            address: One of the IP addresses of `host`.
            port: The port.
            resolved: The addresses of `names_to_resolve`. A name that has none may be omitted, because Kubernetes
                removes the name of a member that is down, and other services on the same port must remain reachable.
            is_local: Returns whether an address belongs to this machine, as `is_local_address` does.

        Raises:
            DestinationRefused: The policy forbids the connection.
            OSError: The node lacks the resources to find out whether the address is local.
        """
        dialed = _normalize(address)
        target = _final_target(dialed)
        if self.allow_list and not (allow_list := AllowList(self.allow_list)).allows(str(dialed)):
            if not allow_list.allows(host):
                raise DestinationRefused(f"the host {host} is not in {self.allow_list_setting}")
            if not self.trusts_listed_names and not is_public(target):
                raise DestinationRefused(
                    f"{host} has the internal address {address}, which is not in {self.allow_list_setting}"
                )
        reason = self._refusal_reason(target, port, resolved, is_local)
        if reason and not _is_listed(self.exempt, target, port, resolved):
            raise _refusal(f"[{dialed}]" if dialed.version == 6 else str(dialed), port, reason)
        return str(dialed)

    def check_proxied(self, host: str, port: int) -> None:
        """Raise `DestinationRefused` if a proxy must not receive a name, even if `check` allows its addresses.

        The proxy resolves the name again, and its owner can then answer with the address of a member.
        """
        name = host.lower().removesuffix(".")
        if _is_network(host) or any(entry.host == name and entry.port in (0, port) for entry in self.exempt):
            return
        if any(each.port == port and (not each.is_advertised or name in each.hosts) for each in self.listeners):
            raise _refusal(name, port, "would be resolved by a proxy, and has the port of a listener of this cluster")
        if any(entry.host == name and entry.port in (0, port) for entry in self.deny):
            raise _refusal(name, port, "is in outbound.deny")

    def _refusal_reason(
        self, target: _IpAddress, port: int, resolved: Mapping[str, Sequence[str]], is_local: _IsLocal
    ) -> str:
        if any(target in network for network in _METADATA_NETWORKS):
            return "is an address for cloud metadata"
        if _is_listed(self.deny, target, port, resolved):
            return "is in outbound.deny"
        for listener in self.listeners:
            if listener.port == port:
                addresses = [address for host in listener.hosts for address in _addresses_of(host, resolved)]
                if target in addresses or (listener.is_wildcard and is_local(target) and any(map(is_local, addresses))):
                    return "is a listener of this cluster"
        return ""


def _refusal(host: str, port: int, reason: str) -> DestinationRefused:
    return DestinationRefused(f"{host}:{port} {reason}: to permit it, an operator must add it to outbound.exempt")


@lru_cache(maxsize=1024)
def _parse_network(text: str) -> IPv4Network | IPv6Network:
    network = ip_network(text)  # "10.1.2.3/8" is an error, because it would cover far more than it appears to.
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped) is not None:
        return IPv4Network((mapped, network.prefixlen - 96))
    return network


def _is_network(host: str) -> bool:
    """Return whether `host` is an IP address or a network in standard notation."""
    try:
        _parse_network(host)
    except ValueError:
        return False
    return True


def _normalize(text: str) -> _IpAddress:
    """Return the address that the operating system connects to when it is given this one."""
    address = parse_ip(text)
    if isinstance(address, IPv6Address) and not address.is_link_local:
        address = IPv6Address(address.packed)  # Only a link-local address needs its zone.
    if address.is_unspecified:
        return parse_ip("127.0.0.1" if address.version == 4 else "::1")
    return address


def _final_target(address: _IpAddress) -> _IpAddress:
    """Return the address for comparisons: without a zone, and as a NAT64 gateway translates it."""
    if address.version == 4 or any(address in prefix for prefix in _NAT64):
        return IPv4Address(address.packed[-4:])
    return IPv6Address(address.packed)


def _addresses_of(host: str, resolved: Mapping[str, Sequence[str]]) -> list[_IpAddress]:
    return [_final_target(_normalize(text)) for text in ([host] if _is_network(host) else resolved.get(host, ()))]


def _is_listed(
    entries: Iterable[Destination], target: _IpAddress, port: int, resolved: Mapping[str, Sequence[str]]
) -> bool:
    hosts = [entry.host for entry in entries if entry.port in (0, port)]
    return any(
        target in (_parse_network(host) if _is_network(host) else _addresses_of(host, resolved)) for host in hosts
    )
