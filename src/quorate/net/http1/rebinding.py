"""Protects HTTP listeners against DNS rebinding and requests from other origins.

A web page can point its own host name at 127.0.0.1, and then send any request to a local server. The browser still puts
that name into the `Host` header, by which the server recognizes the request. A reverse proxy forwards its public name
in the same header, so each listener has a setting that lists such names. `X-Forwarded-Host` is ignored, because the
page could set it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import Final

from quorate.common.security.ip_addresses import is_loopback, parse_ip
from quorate.net.http1.messages import Request

_AUTHORITY: Final = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9._-]+))(?::[0-9]*)?")


class HostPolicy:
    """Decides which host names and origins one listener serves."""

    def __init__(
        self,
        setting: str,
        allowed_hosts: Iterable[str],
        is_own_host: Callable[[str], bool] = lambda name: False,
        addresses: Sequence[tuple[str, int]] | None = None,
    ) -> None:
        """Create the policy.

        Args:
            setting: The name of the setting that holds `allowed_hosts`, for error messages.
            allowed_hosts: The names that the operator has allowed.
            is_own_host: Returns whether a result of `normalize_host` is a name of this node.
            addresses: The listener's addresses. If they are given and `allowed_hosts` is empty, only the loopback
                addresses among them are protected, because the others are reached by names that the node cannot know.
        """
        self._setting = setting
        self._allowed_hosts = frozenset(map(normalize_host, allowed_hosts))
        self._is_own_host = is_own_host
        protected = [True] if addresses is None or self._allowed_hosts else [is_loopback(host) for host, _ in addresses]
        self._checks_some, self._checks_all = any(protected), all(protected)

    def host_problem(self, request: Request) -> str | None:
        """Return the message for status 421 if the listener must not serve the request's host, and otherwise None."""
        # A load balancer's HTTP/1.0 health check has no Host header. A browser always sends one.
        if not self._checks_some or (host := request.headers.get("host")) is None:
            return None
        name = _rebindable_name(host)
        if name is None or name in self._allowed_hosts or self._is_own_host(name):
            return None
        if not self._checks_all and request.server_host and not is_loopback(request.server_host):
            return None
        return f"unknown host name {host!r}: use an IP address, or add the name to {self._setting}"

    def origin_problem(self, request: Request) -> str | None:
        """Return the message for status 403 if a page of another origin has sent the request, and otherwise None."""
        if (origin := request.headers.get("origin")) is None:
            return None
        # The scheme is not compared, because a proxy may terminate TLS.
        scheme, _, authority = origin.partition("://")
        host, default_port = request.headers.get("host", ""), 443 if scheme == "https" else 80
        if authority and host in (authority, f"{authority}:{default_port}"):
            return None
        # A proxy may have dropped the port. Over HTTPS, the browser states whether the origins were the same.
        is_same_origin = request.headers.get("sec-fetch-site") == "same-origin"
        if is_same_origin and _rebindable_name(authority) in self._allowed_hosts:
            return None
        return (
            f"cross-origin requests from {origin!r} are not allowed. The Host header is {host!r}; "
            "a reverse proxy must forward it unchanged, including the port"
        )


def normalize_host(name: str) -> str:
    """Return a host name in lower case and without a final dot."""
    return name.lower().removesuffix(".")


@lru_cache(maxsize=64)
def _rebindable_name(authority: str) -> str | None:
    """Return the name in `host[:port]`, or None if no name server controls it. Malformed text is returned as it is."""
    if (match := _AUTHORITY.fullmatch(authority.lower())) is None:
        return authority
    name = normalize_host(match[1] or match[2])
    try:
        parse_ip(name)
    except ValueError:
        return None if name.rpartition(".")[2] == "localhost" else name
    return None
