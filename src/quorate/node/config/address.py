"""Addresses as settings have them: `host:port`."""

from __future__ import annotations

import ipaddress
import json
import re
from typing import NamedTuple

WILDCARD_HOSTS = frozenset({"0.0.0.0", "::"})
"""Hosts that a listener may have and that nobody can connect to."""


class Address(NamedTuple):
    """Where something listens.  As text `host:port`, an IPv6 host in brackets; nothing for `NO_ADDRESS`."""

    host: str
    port: int

    def __str__(self) -> str:
        if self == NO_ADDRESS:
            return ""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


NO_ADDRESS = Address("", 0)
"""Of a listener that there is none of."""


def parse_address(text: str) -> Address:
    """Parse `host:port` or `[ipv6]:port`.  Raises ValueError that says what is allowed."""
    expected = f'{json.dumps(text)}: must be "host:port" with a port from 1 to 65535'
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]+)):([0-9]{1,5})", text, re.ASCII)
    if match is None:
        raise ValueError(f'{expected} (an IPv6 host in brackets; "0.0.0.0:port" to listen on every interface)')
    port = int(match[3])
    if not 1 <= port <= 65535:
        raise ValueError(expected)
    return Address(match[1] or match[2], port)


def wildcard_mismatch(listener: Address, own: Address) -> str | None:
    """Explain why a wildcard listener is not reachable at the node's own IP address, or return None if it is.

    A wildcard covers only one address family, and `member list` advertises the listener at the node's own address.
    """
    try:
        wildcard = "::" if ipaddress.ip_address(own.host).version == 6 else "0.0.0.0"
    except ValueError:
        return None
    if listener.host not in WILDCARD_HOSTS or listener.host == wildcard:
        return None
    return (
        f"{listener} does not accept connections to {Address(own.host, listener.port)}, the address that this node "
        f'advertises: listen on "{Address(wildcard, listener.port)}" instead'
    )


def why_unreachable(address: Address) -> str | None:
    """Why no other node can ever connect to this address; None where one may."""
    if address.host in WILDCARD_HOSTS:
        return "must be an address that the other nodes can connect to"
    if not all(1 <= len(label) <= 63 for label in address.host.removesuffix(".").split(".")):
        return "there can be no host of this name: between two dots stand from 1 to 63 characters"
    return None
