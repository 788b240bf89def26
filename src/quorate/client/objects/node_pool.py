"""Tracks the nodes that serve replicated objects, and chooses the node for each attempt of a request."""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Coroutine, Sequence
from typing import (
    Any,
    Final,
    Literal,
    get_args,
)
from urllib.parse import urlsplit

import msgspec

from quorate.client.shared.slot_cache import SlotCache
from quorate.common.runtime.random_source import RandomSource
from quorate.common.security.tls_context import default_context
from quorate.net.http1.client import HttpClient

EventualConsistency = Literal["one", "session", "quorum", "all"]
HttpClientFactory = Callable[[str, int, ssl.SSLContext | None], HttpClient]

DEFAULT_ADDRESS: Final = "http://localhost:8000"
MAX_DISCOVERY_INTERVAL_S: Final = 60.0
PROBE_INTERVAL_S: Final = 1.0
"""After this long without a response, the client probes the node. The probe has the same timeout."""


class _NodeList(msgspec.Struct):
    """The URLs of the cluster's nodes, as the replicated-object client receives them from `/-/nodes`."""

    nodes: list[str]


class NodePool:
    """The configured and discovered nodes of one client, with their connections and the preferences among them."""

    def __init__(
        self,
        urls: Sequence[str],
        tls: ssl.SSLContext | None,
        auth_headers: dict[str, str],
        random: RandomSource,
        create_client: HttpClientFactory = HttpClient,
    ) -> None:
        """Each item of `urls` may list several URLs with commas. Raises `ValueError` if one is invalid."""
        self._nodes = [_make_http_client(url.strip(), tls, create_client) for item in urls for url in item.split(",")]
        if not self._nodes:
            raise ValueError(f'no address: expected a URL like "{DEFAULT_ADDRESS}", or several')
        self._configured_count = len(self._nodes)
        """The nodes that the caller gave come first, and are never forgotten. The others were discovered."""
        self._responsive = [*self._nodes]
        """The nodes over which reads are spread. One that is new or has failed must first respond to a probe."""
        self._tls = tls
        self._create_client: Final = create_client
        self.random: Final = random
        self.auth_headers: Final = auth_headers
        self._discovery_task: asyncio.Task[None] | None = None
        self._next_discovery_s = 0.0
        """Loop time of the next node discovery. The interval starts short, because nodes may still be starting."""
        self._discovery_interval_s = 1.0
        self._node_index = 0
        """Selects the node for writes and strong reads. It advances when that node fails."""
        self._eventual_nodes: dict[str, HttpClient] = dict.fromkeys(get_args(EventualConsistency), self._nodes[0])
        """The node for eventually consistent objects, by level. Level `one` stays on a node that is cut off."""
        self.slots = SlotCache(self._node_for_url, self.auth_headers)
        self.is_closed = False
        self._tasks: dict[asyncio.Task[None], None] = {}

    def __len__(self) -> int:
        return len(self._nodes)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that holds a connection, and that `close` cancels."""
        task = asyncio.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def close(self) -> None:
        self.is_closed = True
        self.slots.close()
        if self._discovery_task is not None:
            self._discovery_task.cancel()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for node in self._nodes:
            await node.close()

    # --- routing -----------------------------------------------------------------------------

    def choose(self, slot: int | None, read_index: int | None) -> HttpClient:
        """Return the slot's leader if it is known, else the node for a weak read, else the node for writes."""
        if slot is not None and (leader := self.slots.leader_of(slot)) is not None:
            return leader
        if read_index is not None and self._responsive:
            return self._responsive[read_index % len(self._responsive)]
        return self._nodes[self._node_index % len(self._nodes)]

    def fail_over(self) -> None:
        """Send writes and strong reads to the next node."""
        self._node_index += 1

    def choose_eventual(self, slot: int | None, level: str) -> HttpClient:
        """Return the first node to try for an eventually consistent class, which is a replica if one is known."""
        replica = self.slots.replica_of(slot) if slot is not None and self.slots else None
        return replica or self._eventual_nodes.get(level, self._nodes[0])

    def prefer_eventual(self, level: str, node: HttpClient) -> None:
        """Try this node first at a consistency level, unless it has left the cluster."""
        if node in self._nodes:
            self._eventual_nodes[level] = node

    def node_after(self, node: HttpClient) -> HttpClient:
        return self._nodes[(self._nodes.index(node) + 1) % len(self._nodes) if node in self._nodes else 0]

    def avoid(self, node: HttpClient) -> None:
        """Send a node no first attempts of reads or of directly routed requests, until a probe has reached it."""
        self.slots.avoid(node)
        if node in self._responsive:
            self._responsive.remove(node)
        for level, preferred in self._eventual_nodes.items():
            if preferred is node:
                self._eventual_nodes[level] = self.node_after(node)

    # --- discovery ---------------------------------------------------------------------------

    def discover_if_due(self, node: HttpClient, now_s: float) -> None:
        if now_s >= self._next_discovery_s and not self.is_closed:
            if self._discovery_task is not None:
                self._discovery_task.cancel()
            self._next_discovery_s = now_s + self._discovery_interval_s
            self._discovery_interval_s = min(2 * self._discovery_interval_s, MAX_DISCOVERY_INTERVAL_S)
            self._discovery_task = asyncio.create_task(self._discover_nodes(node))

    async def _discover_nodes(self, node: HttpClient) -> None:
        """Fetch the URLs of the other nodes, so that the client can fail over if this one dies.

        Removed nodes are forgotten, because failover would try each of them, and their addresses may be reused.
        """
        with contextlib.suppress(OSError, msgspec.DecodeError):
            response = await node.request("GET", "/-/nodes", self.auth_headers)
            urls = msgspec.json.decode(response.body, type=_NodeList).nodes
            members = [self._node_for_url(url) for url in urls if node.may_refer_to(url)]
            for removed in [other for other in self._nodes[self._configured_count :] if other not in members]:
                await self._forget(removed)
            await asyncio.gather(*[self._check_responsive(other) for other in self._nodes])

    async def _forget(self, node: HttpClient) -> None:
        if node in self._nodes:
            position, current = self._nodes.index(node), self._node_index % len(self._nodes)
            del self._nodes[position]
            self._node_index = current - (position < current)
            self.avoid(node)
            await node.close()

    async def _check_responsive(self, node: HttpClient) -> None:
        if node not in self._responsive:
            response = await node.probe("/-/nodes", self.auth_headers, PROBE_INTERVAL_S)
            if response is not None and node in self._nodes and node not in self._responsive:
                self._responsive.append(node)

    def _node_for_url(self, url: str) -> HttpClient:
        """Return the client for a URL that a node has advertised, and add it to the known nodes if it is new."""
        new = _make_http_client(url, self._tls, self._create_client)
        node = next((node for node in self._nodes if node.url == new.url), new)
        if node is new:
            self._nodes.append(node)
        return node


def _make_http_client(url: str, tls: ssl.SSLContext | None, create_client: HttpClientFactory) -> HttpClient:
    """Return an HTTP client for a node's URL. Raises `ValueError` if the URL is invalid."""
    parts = urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.path not in ("", "/"):
        raise ValueError(f'address {url!r}: expected a URL like "{DEFAULT_ADDRESS}"')
    if parts.scheme == "https" and tls is None:
        tls = default_context()
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return create_client(parts.hostname, port, tls if parts.scheme == "https" else None)
