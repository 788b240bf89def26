"""Whether a node can listen where its settings say: looked at first, so that a taken port changes nothing on disk."""

from __future__ import annotations

import errno
import socket
from typing import Any, Final

from quorate.node.config.address import NO_ADDRESS, Address
from quorate.node.config.config import NodeConfig

_IN_USE: Final = "is in use by another program"


def listener_problems(config: NodeConfig) -> list[str]:
    """One text for each address that cannot be listened on; it names the setting."""
    listen = config.listen
    listeners = {"peer": listen.peer, "admin": listen.admin, **config.clients()}
    found = {name: address_problem(address) for name, address in listeners.items() if address != NO_ADDRESS}
    return [f"listen.{name} = {listeners[name]} {problem}" for name, problem in found.items() if problem]


def address_problem(address: Address) -> str | None:
    """What keeps a program from listening there now, to be put behind the address; None where nothing does."""
    try:
        places = socket.getaddrinfo(*address, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except (OSError, UnicodeError) as error:  # the second for a host like "a..b"
        return f"cannot be used: {getattr(error, 'strerror', None) or error}"
    problems = [_place_problem(family, place) for family, _, _, _, place in places]
    # One of the places of a name is enough: "localhost" may name an IPv6 address that this machine does not have.
    return _IN_USE if _IN_USE in problems else None if None in problems else problems[0]


def _place_problem(family: int, place: Any) -> str | None:
    try:
        # The options that the node's own listeners have: connections of an earlier run that linger in TIME_WAIT do not
        # count as use, nor does an IPv4 port for "::".
        with socket.socket(family) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            probe.bind(place)
    except OSError as error:
        return _IN_USE if error.errno == errno.EADDRINUSE else f"cannot be used: {error.strerror}"
    return None
