"""Parses and validates the `host:port` addresses in a node's configuration."""

from __future__ import annotations

import ipaddress
import json
import re
from collections.abc import Iterable
from typing import NamedTuple

from quorate.common.addresses import join_host_port, show_address

WILDCARD_HOSTS = frozenset({"0.0.0.0", "::"})
"""Hosts that mean "all interfaces". They are valid for listening but not for connecting."""


class Address(NamedTuple):
    """A host and a TCP port.

    It is formatted as `host:port`, with an IPv6 host in brackets. `NO_ADDRESS` is formatted as the empty string.
    """

    host: str
    port: int

    def __str__(self) -> str:
        return "" if self == NO_ADDRESS else join_host_port(self.host, self.port)


NO_ADDRESS = Address("", 0)
"""The address of a disabled listener."""


def parse_address(text: str) -> Address:
    """Parse `host:port` or `[ipv6]:port`. Raises ValueError with a description of the valid format."""
    message = f'{json.dumps(show_address(text))}: must be "host:port" with a port from 1 to 65535'
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+)):([0-9]{1,5})", text, re.ASCII)
    if match is None:
        raise ValueError(f'{message} (put an IPv6 host in brackets; use "0.0.0.0:port" to listen on every interface)')
    port = int(match[3])
    if not 1 <= port <= 65535:
        raise ValueError(message)
    return Address(match[1] or match[2], port)


def format_addresses(addresses: Iterable[Address]) -> str:
    """Return addresses as an option or an environment variable lists them."""
    return ",".join(map(str, addresses))


def parse_advertised(text: str) -> tuple[str, Address]:
    """Parse `host:port` or an HTTP URL into its prefix, such as `https://`, and its address. Raises ValueError."""
    for prefix, default_port in (("http://", 80), ("https://", 443)):
        if text.startswith(prefix):
            authority = text.removeprefix(prefix).removesuffix("/")
            has_port = ":" in authority.rpartition("]")[2]
            return prefix, parse_address(authority if has_port else f"{authority}:{default_port}")
    return "", parse_address(text)


def wildcard_mismatch(listener: Address, advertised: Address) -> str | None:
    """Explain why a wildcard listener is not reachable at the node's own IP address, or return None if it is.

    A wildcard covers only one address family, and `member list` advertises the listener at the node's own address.
    """
    try:
        wildcard = "::" if ipaddress.ip_address(advertised.host).version == 6 else "0.0.0.0"
    except ValueError:
        return None
    if listener.host not in WILDCARD_HOSTS or listener.host == wildcard:
        return None
    return (
        f"{listener} does not accept connections to {Address(advertised.host, listener.port)}, the address that this "
        "node "
        f'advertises: listen on "{Address(wildcard, listener.port)}" instead'
    )


def unreachable_reason(address: Address) -> str | None:
    """Return why other nodes can never connect to this address, or None if they might be able to."""
    if address.host in WILDCARD_HOSTS:
        return "must be an address that the other nodes can connect to"
    if not all(1 <= len(label) <= 63 for label in address.host.removesuffix(".").split(".")):
        return "invalid host name: each dot-separated label must have 1 to 63 characters"
    return None
