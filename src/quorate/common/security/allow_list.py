"""The hosts that a node may connect to, from `consul.check_allow_list` or `objects.outbound_allow_list`."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from typing import Final

_NAME: Final = re.compile(r"(\*\.)?([a-z0-9_-]+\.)*[a-z0-9_-]*[a-z][a-z0-9_-]*")


class AllowList:
    """A set of networks, host names and `*.domain` patterns. An empty list allows every host."""

    def __init__(self, entries: Iterable[str] = ()) -> None:
        """Parse the entries, or raise `ValueError`."""
        lowercase = [entry.lower() for entry in entries]
        self._names = [entry for entry in lowercase if _NAME.fullmatch(entry)]
        self._networks = [ipaddress.ip_network(entry, strict=False) for entry in lowercase if entry not in self._names]

    def allows(self, host: str) -> bool:
        """Return whether an IP address or a host name is listed. Names are not resolved."""
        if not self._names and not self._networks:
            return True
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            host = host.lower().removesuffix(".")
            if not re.fullmatch(r"[\w.-]+", host, re.ASCII):  # The resolver ignores what follows a NUL character.
                return False
            return any(host.endswith(name[1:]) if name[0] == "*" else host == name for name in self._names)
        return any(address in network for network in self._networks)
