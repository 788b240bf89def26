"""Asks the kernel whether an IP address belongs to this machine, without sending anything."""

from __future__ import annotations

import errno
import socket
from ipaddress import IPv4Address, IPv6Address
from typing import Final

_NOT_LOCAL_ERRORS: Final = frozenset({errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENETUNREACH, errno.EINVAL})


def is_local_address(address: IPv4Address | IPv6Address) -> bool:
    """Return whether the address may belong to this machine. Raises `OSError` if no socket is available."""
    if address.is_loopback or (address.version == 6 and address.is_link_local):
        return True
    try:
        with socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.bind((str(address), 0))
            probe.connect(probe.getsockname())  # With `ip_nonlocal_bind`, only this step fails for a foreign address.
    except OSError as error:
        if error.errno in _NOT_LOCAL_ERRORS:
            return False
        raise
    return True
