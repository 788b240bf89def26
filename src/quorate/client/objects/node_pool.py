"""Discovers the nodes that serve replicated objects, and routes the first attempt of each request.

A request prefers its shard's leader, a replica, or a node in the client's zone. These are only hints: the client's own
knowledge of a node (`quorate.net.failover`) comes first, because a leader may be reachable for its peers alone.

The client uses one cluster at a time (`quorate.net.http1.cluster_check`). Only the configured addresses can move it to
another one, as they must after a restore.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Coroutine, Mapping, Sequence
from http import HTTPStatus
from math import inf
from types import MappingProxyType
from typing import Any, Final, Literal

import msgspec

from quorate.client.concurrency.redirection import Redirection
from quorate.client.objects.errors import parse_problem
from quorate.client.shared.slot_cache import SlotCache
from quorate.common.addresses import show_address, split_addresses, split_url
from quorate.common.backoff import RetryDelays
from quorate.common.runtime.random_source import RandomSource
from quorate.common.security.tls_context import default_context
from quorate.common.text import get_logger
from quorate.errors import ClientClosed, Refused
from quorate.net.failover import Failover, Health
from quorate.net.http1.client import HttpClient
from quorate.net.http1.failover import HttpNode

EventualConsistency = Literal["one", "session", "quorum", "all"]
"""The consistency level of a request to an `EventualObject`."""
HttpClientFactory = Callable[[str, int, ssl.SSLContext | None], HttpClient]

LOG: Final = get_logger("quorate.client.objects")
DEFAULT_ADDRESS: Final = "http://localhost:8000"
MAX_DISCOVERY_INTERVAL_S: Final = 60.0
MAX_RECHECK_INTERVAL_S: Final = 10.0
"""The longest time between the probes of a node that requests would prefer, but that the client has left."""
MAJORITY_LEVELS: Final = ("quorum", "all")
"""Requests at these levels need no leader, but avoid a node without one, which is probably in a minority."""
REQUIRE_LEADER: Final[Mapping[str, str]] = MappingProxyType({"quorate-require-leader": "true"})
"""Makes a node without a leader reject a request immediately, which leaves time to try the other nodes."""


class _NodeList(msgspec.Struct):
    """The URLs of the cluster's nodes, as the replicated-object client receives them from `/-/nodes`."""

    nodes: list[str]
    cluster: str = ""
    zone: str = ""
    """The zone of the responding node, which the client may know by another URL."""
    zones: dict[str, str] = {}


class ObjectsNode(HttpNode):
    """A node that serves replicated objects."""

    def __init__(self, client: HttpClient, pool: NodePool) -> None:
        super().__init__(client)
        self._pool = pool
        self._auth_headers = pool.auth_headers
        self.zone = ""
        self.rechecks: Final = RetryDelays(1.0, MAX_RECHECK_INTERVAL_S, pool.random)
        self.next_recheck_s = -inf

    def follow_cluster(self, cluster_id: str) -> bool:
        return self._pool.follow_cluster(self, cluster_id)

    async def has_leader(self) -> bool:
        response = await self.get_status("/-/nodes", {**self._auth_headers, **REQUIRE_LEADER})
        if response is None or response.status != HTTPStatus.SERVICE_UNAVAILABLE:
            self.rechecks.reset()
            return True
        # A node that only lacks a leader still serves eventually consistent objects, unlike one with a hung disk.
        response = await self.get_status("/-/nodes", self._auth_headers)
        if response is not None and response.status == HTTPStatus.SERVICE_UNAVAILABLE:
            raise ConnectionError(parse_problem(response).detail.removeprefix("not executed: "))
        return False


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
        self._tls = tls
        self._create_client: Final = create_client
        self.random: Final = random
        self.auth_headers: Final = auth_headers
        self._configured: Final = [self._make_node(url) for item in urls for url in split_addresses(item)]
        """The nodes that the caller gave, which are never forgotten."""
        if not self._configured:
            raise ValueError(f'no address: expected a URL like "{DEFAULT_ADDRESS}", or several')
        self.failover: Final = Failover(self._configured, random, LOG, self._on_node_failed)
        if len(self._configured) == 1:  # There is no choice, so the first request need not wait for a probe.
            self.failover.current = self._configured[0]
            self.failover.current.health = Health.HEALTHY
        self._cluster_id = ""
        self._zone = ""
        """The zone of the first configured node that has responded, which is taken to be the client's own."""
        self._nearby = self._configured
        """The nodes in that zone. In a cluster without zones, these are all nodes."""
        self._discovery_task: asyncio.Task[None] | None = None
        self._next_discovery_s = 0.0
        """Loop time of the next node discovery. The interval starts short, because nodes may still be starting."""
        self._discoveries: Final = RetryDelays(1.0, MAX_DISCOVERY_INTERVAL_S, random)
        self._eventual_nodes: dict[str, ObjectsNode] = {}
        """The node for eventually consistent objects, by level. Level `one` stays on a node that is cut off."""
        self.slots: Final = SlotCache(self._node_for_url, self.auth_headers, random)
        self.is_closed = False
        self.redirection: Redirection | None = None
        """The redirection under which the default address was read. `None` if the address is explicit."""
        self._tasks: dict[asyncio.Task[None], None] = {}

    def __len__(self) -> int:
        return len(self.failover.nodes)

    def check_usable(self) -> None:
        """Raise `Refused` if the client must not send requests."""
        if self.is_closed:
            raise ClientClosed("the client is closed")
        self.check_redirection()

    def check_redirection(self) -> None:
        if self.redirection is not None and (reason := self.redirection.refusal()):
            raise Refused(reason)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that holds a connection, and that `close` cancels."""
        task = asyncio.create_task(coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    async def close(self) -> None:
        self.is_closed = True
        self.slots.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, *self.failover.close(), return_exceptions=True)
        for node in self.failover.nodes:
            await node.client.close()

    # --- routing -----------------------------------------------------------------------------

    def choose(
        self, slot: int | None, read_index: int | None, check: Callable[[ObjectsNode], bool] | None = None
    ) -> ObjectsNode | None:
        """Return the slot's leader, else the node for a weak read, else the current node. None if none is healthy.

        Another thread may call this with a replacement for the method `check`, which needs the event loop.
        """
        if (current := self.failover.current) is None:
            return None
        check, nearby = check or self.check, self._nearby
        leader = None if slot is None else self.slots.leader_of(slot)
        if leader is not None and (read_index is None or leader.zone == self._zone) and check(leader):
            return leader
        if read_index is not None:
            if check(node := nearby[read_index % len(nearby)]):
                return node
            if healthy := [node for node in nearby if node.health is Health.HEALTHY and check(node)]:
                return healthy[read_index // len(nearby) % len(healthy)]
        return current if current.health is Health.HEALTHY else None

    def choose_eventual(self, slot: int | None, level: str) -> ObjectsNode | None:
        """Return the first node to try for an eventually consistent class, preferably a replica in this zone."""
        if self.failover.current is None:
            return None
        replica = self.slots.replica_of(slot) if slot is not None and self.slots else None
        preferred = self._eventual_nodes.get(level, self._configured[0])
        required = Health.HEALTHY if level in MAJORITY_LEVELS else Health.LEADERLESS
        for node in (replica, preferred):
            if node is not None and node.zone == self._zone and self.check(node, required):
                return node
        for node in (*self._nearby, preferred):
            # A node that is cut off may lack the writes that a session has made elsewhere.
            if self.check(node, required if level == "one" else Health.HEALTHY):
                self._eventual_nodes[level] = node
                return node
        return None

    def prefer_eventual(self, level: str, node: ObjectsNode) -> None:
        """Try this node first at a consistency level."""
        self._eventual_nodes[level] = node

    def check(self, node: ObjectsNode, required: Health = Health.HEALTHY) -> bool:
        """Return whether a node is healthy enough and not demoted. Probe an unhealthy one now and then."""
        now_s = asyncio.get_running_loop().time()
        if node.health >= required:
            return node.demoted_until_s <= now_s
        if now_s >= node.next_recheck_s and node in self.failover.nodes and not self.is_closed:
            node.next_recheck_s = now_s + node.rechecks.next_delay_s()
            self.failover.probe(node)
        return False

    def _on_node_failed(self, failed: ObjectsNode) -> None:
        """Probe the other nodes at once. After the loss of a zone, requests would otherwise wait for each in turn."""
        self.slots.forget(failed)
        current, nodes = self.failover.current, self.failover.nodes
        if current is not None and current is not failed and failed in nodes:
            LOG.warning("failing over from %s to %s: %s", failed.name, current.name, failed.problem)
        for node in nodes:
            if node.health >= Health.LEADERLESS:
                self.failover.probe(node)

    # --- discovery ---------------------------------------------------------------------------

    def is_discovery_due(self, now_s: float) -> bool:
        return now_s >= self._next_discovery_s

    def discover_if_due(self, node: ObjectsNode, now_s: float) -> None:
        if self.is_discovery_due(now_s) and not self.is_closed:
            if self._discovery_task is not None:
                self._discovery_task.cancel()
            self._next_discovery_s = now_s + self._discoveries.next_delay_s()
            self._discovery_task = self.spawn(self._discover_nodes(node))

    async def _discover_nodes(self, node: ObjectsNode) -> None:
        """Fetch the URLs of the other nodes, so that the client can fail over if this one dies.

        Removed nodes are forgotten, because failover would try each of them, and their addresses may be reused.
        """
        with contextlib.suppress(OSError, msgspec.DecodeError):
            response = await node.client.probe("/-/nodes", self.auth_headers)
            listing = msgspec.json.decode(response.body, type=_NodeList)
            if not node.follow_cluster(listing.cluster):
                return
            members = {self._node_for_url(url): url for url in listing.nodes if node.client.may_refer_to(url)}
            for member, url in members.items():
                member.zone = listing.zones.get(url, "")
            node.zone = listing.zone
            self._set_nodes([*dict.fromkeys([*self._configured, *members])])
            if node.client.is_discovered:
                for configured in self._configured:  # They may lead to a restored cluster while the old one runs.
                    self.failover.probe(configured)

    def follow_cluster(self, node: ObjectsNode, cluster_id: str) -> bool:
        """Return whether the client uses the cluster that a node has reported, after moving to it if appropriate.

        The client stays while another configured address leads to its cluster, because one address may just be reused.
        That node needs no leader, or any election would move the client.
        """
        previous_id = self._cluster_id
        if cluster_id == previous_id:
            return node in self.failover.nodes
        if node.client.is_discovered:
            return False
        responding = [other for other in self._configured if other is not node and other.health >= Health.LEADERLESS]
        if previous_id and responding:
            for other in responding:
                self.failover.probe(other)
            return False
        self._cluster_id = cluster_id
        for configured in self._configured:
            configured.client.cluster_id = cluster_id
        if previous_id:
            LOG.warning("%s now leads to cluster %s instead of %s", node.name, cluster_id[:8], previous_id[:8])
            if self._discovery_task is not None:
                self._discovery_task.cancel()
            self.slots.forget_all()
            self._set_nodes(self._configured)
            self._discoveries.reset()
            self._next_discovery_s = 0.0
        return True

    def _set_nodes(self, nodes: list[ObjectsNode]) -> None:
        for node in self.failover.nodes:
            if node not in nodes:
                node.client.close_idle()
        self.failover.set_nodes(nodes)
        self._zone = next((node.zone for node in self._configured if node.zone and node.last_received_s > -inf), "")
        self._nearby = [node for node in nodes if node.zone == self._zone] or nodes
        for node in nodes:
            self.check(node)

    def _node_for_url(self, url: str) -> ObjectsNode:
        """Return the node for an advertised URL, and add it to the known nodes if it is new."""
        new = self._make_node(url)
        node = next((node for node in self.failover.nodes if node.client.url == new.client.url), new)
        if node is new:
            node.client.cluster_id, node.client.is_discovered = self._cluster_id, True
            self.failover.set_nodes([*self.failover.nodes, node])
        return node

    def _make_node(self, url: str) -> ObjectsNode:
        return ObjectsNode(_make_http_client(url, self._tls, self._create_client), self)


def _make_http_client(url: str, tls: ssl.SSLContext | None, create_client: HttpClientFactory) -> HttpClient:
    """Return an HTTP client for a node's URL. Raises `ValueError` if the URL is invalid."""
    parts = split_url(url if "://" in url else f"http://{url}")
    has_suffix = parts.path not in ("", "/") or parts.query or parts.fragment
    if parts.scheme not in ("http", "https") or not parts.hostname or has_suffix:
        raise ValueError(f'address {show_address(url)!r}: expected a URL like "{DEFAULT_ADDRESS}"')
    if parts.scheme == "https" and tls is None:
        tls = default_context()
    port = parts.port or (443 if parts.scheme == "https" else 80)
    return create_client(parts.hostname, port, tls if parts.scheme == "https" else None)
