"""Finds the IP address that a server publishes in the catalog if its member address is a host name.

The address of a Consul agent is always an IP address. With a name, DNS could answer only with a CNAME record, which the
C library does not follow. An IP address needs no lookup, so simulated nodes make none.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from typing import Final

from quorate.common.addresses import split_host_port
from quorate.common.runtime.log_throttle import LogLimiter
from quorate.common.security.ip_addresses import parse_ip
from quorate.net.resolver import resolve
from quorate.services.consul.backend import Backend

LOG: Final = logging.getLogger("quorate.consul")

LOOKUP_INTERVAL_MS: Final = 10_000
"""The name of a restarted pod has its former address until the DNS caches expire, so the lookup is repeated."""
FIRST_LOOKUP_WAIT_MS: Final = 1_000
"""After this time, the name itself is published, because sessions cannot be created until the node is registered."""


class OwnAddress:
    """Resolves this node's host name in the background, one lookup at a time."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._host = ""
        self._address: str | None = None
        self._lookup: asyncio.Task[None] | None = None
        self._started_ms = 0
        self._log_limiter = LogLimiter(interval_ms=60_000, max_lines=1)

    def get(self, host: str) -> str | None:
        """Return the last known address of `host`, or else `host`. Return None early in the first lookup."""
        with contextlib.suppress(ValueError):
            parse_ip(host)
            return host
        now_ms = self._backend.group.now_ms()
        if host != self._host:
            self.close()
            self._host, self._address, self._lookup = host, None, None
        if self._lookup is None or (self._lookup.done() and now_ms >= self._started_ms + LOOKUP_INTERVAL_MS):
            self._started_ms = now_ms
            self._lookup = asyncio.get_running_loop().create_task(self._look_up(host))
        return self._address or (host if now_ms >= self._started_ms + FIRST_LOOKUP_WAIT_MS else None)

    async def wait(self, host: str) -> None:
        """Wait until `get` no longer returns None."""
        while self.get(host) is None and self._lookup is not None and not self._lookup.done():
            await asyncio.wait([self._lookup], timeout=FIRST_LOOKUP_WAIT_MS / 4000)

    def close(self) -> None:
        if self._lookup is not None:
            self._lookup.cancel()

    async def _look_up(self, host: str) -> None:
        try:
            addresses = await resolve(host)
        except (OSError, ValueError) as error:
            self._address = self._address or host
            if self._log_limiter.allow(None, self._backend.group.now_ms()) is not None:
                LOG.warning("cannot resolve this node's name %s (%s); publishing %s", host, error, self._address)
            return
        if not any(map(_is_routable, addresses)):
            # Debian's /etc/hosts maps a machine's own name to 127.0.1.1, which is useless to other machines.
            if (source := await self._source_address()) is not None:
                addresses = [source]
            elif self._address is not None and self._address != host and _is_routable(self._address):
                return  # The other members' names may not resolve at the moment.
        # The choice must not depend on the order, which name servers rotate.
        listen_hosts = [listen_host for listen_host, _ in self._backend.config.addresses]
        self._address = min(addresses, key=lambda ip: (not _is_routable(ip), ip not in listen_hosts, ":" in ip, ip))

    async def _source_address(self) -> str | None:
        """Return the local address from which this node reaches a member on another machine, if there is one."""
        cluster = self._backend.config.cluster
        if cluster is None:
            return None
        for member in cluster.members():
            with contextlib.suppress(OSError, ValueError):
                host, port = split_host_port(member.address)
                for address in filter(_is_routable, await resolve(host)):
                    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as udp:
                        udp.connect((address, port))  # This chooses a route, and sends nothing.
                        return str(udp.getsockname()[0])
        return None


def _is_routable(text: str) -> bool:
    address = parse_ip(text)
    return not (address.is_loopback or address.is_link_local)
