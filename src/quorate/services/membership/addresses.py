"""Normalizes member addresses, so that different spellings of one address compare equal."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

from quorate.common.security.ip_addresses import parse_ip

_ADDRESS: Final = re.compile(r"(?:\[([0-9A-Fa-f:.]+)\]|([A-Za-z0-9._-]{1,253})):([0-9]{1,5})", re.ASCII)


@lru_cache(maxsize=1024)  # Each new address is compared with those of all members.
def normalize_address(text: str) -> str:
    """Return the canonical `host:port` form of an address.

    Host names are only converted to lowercase, because a deterministic store must not query DNS.

    Raises:
        ValueError: The address is invalid. The message describes the expected form.
    """
    match = _ADDRESS.fullmatch(text)
    if match is None or not 1 <= int(match[3]) <= 65535:
        shown = repr(text) if re.fullmatch(r"[\w.-]*(?::[0-9]*)?", text) else "the address"  # It may have a password.
        raise ValueError(f'{shown} is not "host:port" with a port from 1 to 65535 (an IPv6 host in brackets)')
    host = (match[1] or match[2]).lower()
    if match[1] is not None or re.fullmatch(r"[0-9.]+", host):
        try:
            ip = parse_ip(host)
        except ValueError as error:
            raise ValueError(f"{text!r} is not a valid address: {error}") from error
        if ip.is_unspecified:
            raise ValueError(f"{text!r} is not an address that other nodes can connect to")
        host = f"[{ip}]" if ip.version == 6 else str(ip)
    return f"{host}:{int(match[3])}"
