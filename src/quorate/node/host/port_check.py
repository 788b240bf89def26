"""Checks that a node's listen addresses can be bound, so that a port conflict is found before any data is written."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable, Mapping
from typing import Any, Final

from quorate.node.config.address import NO_ADDRESS, Address
from quorate.services.registry import CLIENT_LISTENERS

_IN_USE: Final = "is in use by another program"


def listener_problems(listeners: Mapping[str, Iterable[Address]]) -> list[str]:
    """Return an error message, which names the setting, for each listen address that cannot be bound."""
    return [
        f"listen.{name} = {address} {problem}"
        for name, addresses in listeners.items()
        for address in addresses
        if address != NO_ADDRESS and (problem := address_problem(address, name))
    ]


def address_problem(address: Address, listener: str = "") -> str | None:
    """Return why `address` cannot be bound, as a phrase to append to the address, or None if it can be.

    The UDP port is checked too if the named listener uses it.
    """
    try:
        address_infos = socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (OSError, UnicodeError) as error:  # UnicodeError is raised for a host like "a..b"
        return f"cannot be used: {getattr(error, 'strerror', None) or error}"
    uses_udp = listener in CLIENT_LISTENERS and CLIENT_LISTENERS[listener].uses_udp
    problems = [
        _try_bind(family, socket.SOCK_STREAM, sockaddr)
        or (_try_bind(family, socket.SOCK_DGRAM, sockaddr) if uses_udp else None)
        for family, _, _, _, sockaddr in address_infos
    ]
    # One usable address is enough, because "localhost" may resolve to an IPv6 address that this machine does not have.
    return _IN_USE if _IN_USE in problems else None if None in problems else problems[0]


def _try_bind(family: int, kind: int, sockaddr: Any) -> str | None:
    try:
        # Use the same socket options as the node's listeners, so that neither connections in TIME_WAIT nor an IPv4
        # listener on the port of "::" count as a conflict.
        with socket.socket(family, kind) as probe:
            if kind == socket.SOCK_STREAM:  # With this option, two UDP sockets could share a port.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind(sockaddr)
    except OSError as error:
        return _IN_USE if error.errno == errno.EADDRINUSE else f"cannot be used: {error.strerror}"
    return None
