"""Resolves the host names of health checks on threads of their own.

`getaddrinfo` blocks, and a probe's timeout cannot interrupt it. The event loop's resolver has only a few threads, which
the disk or the connections to peers also need, so a few checks with an unresponsive name server would hold up the node.
Here each name occupies at most one thread, however many probes wait for it or have given up.
"""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Callable
from typing import Final

from quorate.common.security.local_address import is_local_address
from quorate.common.security.outbound_policy import DestinationRefused, OutboundPolicy
from quorate.net.resolver import Lookup, start_lookup

MAX_THREADS: Final = 128


class Resolver:
    """Finds the addresses that a probe may connect to. It belongs to one event loop, and caches nothing."""

    def __init__(self, policy: Callable[[], OutboundPolicy]) -> None:
        self._policy = policy
        self._lookups: dict[str, Lookup] = {}
        self._threads = asyncio.Semaphore(MAX_THREADS)

    async def resolve(self, host: str, port: int) -> list[str]:
        """Return the allowed addresses of an IP address or a name, of which there is at least one.

        Raises `DestinationRefused`, `OSError` or `ValueError`.
        """
        try:
            addresses = [str(ipaddress.ip_address(host))]
        except ValueError:
            addresses = await self._look_up(host)
        resolved: dict[str, list[str]] = {}
        policy = self._policy()
        while names := [name for name in policy.names_to_resolve(port) if name not in resolved]:
            resolved.update(zip(names, await asyncio.gather(*map(self._look_up_if_exists, names)), strict=True))
            policy = self._policy()  # A member may have joined in the meantime.
        allowed, refusals = [], []
        for address in addresses:
            try:
                allowed.append(policy.check(host, address, port, resolved, is_local_address))
            except DestinationRefused as refusal:
                refusals.append(refusal)
        if not allowed:
            raise refusals[0]
        return allowed

    async def _look_up_if_exists(self, host: str) -> list[str]:
        try:
            return await self._look_up(host)
        except socket.gaierror, UnicodeError:
            return []

    async def _look_up(self, host: str) -> list[str]:
        if host not in self._lookups:
            await self._threads.acquire()
            if host in self._lookups:
                self._threads.release()
            else:
                self._lookups[host] = start_lookup(host)
                self._lookups[host].add_done_callback(lambda _: self._finish(host))
        result = await asyncio.shield(self._lookups[host])
        if isinstance(result, Exception):
            raise result
        return [str(info[4][0]) for info in result]

    def _finish(self, host: str) -> None:
        self._threads.release()
        del self._lookups[host]
