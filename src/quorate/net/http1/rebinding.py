"""Protects a listener on a loopback address against DNS rebinding.

A web page can point its own host name at 127.0.0.1, and then send any request to a local server. The browser still puts
that name into the `Host` header, by which the server recognizes the request.
"""

from __future__ import annotations

from typing import Final

from quorate.net.http1.messages import Request

LOOPBACK_HOSTS: Final = frozenset({"localhost", "127.0.0.1", "[::1]", "::1"})


def foreign_host(listen_host: str, request: Request) -> str | None:
    """Return the host that a request names, if the listener is on a loopback address and must not serve that host."""
    if listen_host not in LOOPBACK_HOSTS:
        return None
    host = request.headers.get("host", "")
    name = host if host.endswith("]") else host.rpartition(":")[0] or host
    return None if name.lower() in LOOPBACK_HOSTS or name.endswith(".localhost") else name
