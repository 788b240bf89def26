"""Applies `quorate.net.failover` to HTTP, for the objects client, the Consul client and the Consul agent.

An HTTP client has no session on one node, and a healthy node may refuse a request that another one can serve, for
example because it lacks the leader of one shard. A retry therefore goes to a node that the request has not tried yet
(`NodeRotation`), without changing the current node. It goes there only if that node has just responded, so that the
request does not wait for one silent node after another.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Mapping
from http import HTTPStatus
from math import inf
from typing import Final, Generic, TypeVar

from quorate.common.backoff import RetryDelays
from quorate.net.failover import REQUEST_PROBE_TICKS, STAGGER_S, Failover, Health, Node
from quorate.net.http1.client import ClientResponse, HttpClient, ServerBusyError, is_proxy_error
from quorate.net.http1.cluster_check import WrongClusterError
from quorate.net.http1.messages import is_connection_refusal

MAX_SILENCE_S: Final = 1.0
"""After this long without data from a node, a probe precedes a retry or a write that cannot be repeated."""
INITIAL_BACKOFF_S: Final = 0.02
MAX_BACKOFF_S: Final = 0.5
FULL_DISK_RETRY_S: Final = 1.25
"""A disk can be full just until a snapshot finishes, and a full leader transfers its leadership after one second."""
_OUTAGE_STATUSES: Final = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)


class HttpNode(Node):
    """A server with a pool of HTTP connections. A subclass knows how to ask it for its leader."""

    def __init__(self, client: HttpClient) -> None:
        super().__init__(client.host)
        self.client = client
        self.probe_failed_at_s = -inf
        """The loop time at which a probe last ended with an error, as opposed to silence."""
        self._probe_lost_at_s = -inf

    @property
    def has_untried_address(self) -> bool:
        return self.client.addresses.has_untried

    @property
    def last_received_s(self) -> float:
        return self.client.last_received_s

    @property
    def is_responsive(self) -> bool:
        """Whether the node is known to work now, with or without a leader."""
        silence_s = asyncio.get_running_loop().time() - self.client.last_received_s
        return self.health >= Health.LEADERLESS and silence_s <= MAX_SILENCE_S

    @abstractmethod
    async def has_leader(self) -> bool:
        """Ask the node with `get_status`. Raises `OSError` if it cannot be used."""

    def follow_cluster(self, cluster_id: str) -> bool:
        """Handle the cluster ID that this node has reported, and return whether the client now uses that cluster."""
        return False

    async def get_status(self, path: str, headers: Mapping[str, str]) -> ClientResponse | None:
        """Return the response to a probe's request, or None if the node is alive but too busy. Raises `OSError`."""
        try:
            response = await self.client.probe(path, headers)
        except ServerBusyError:
            return None
        except WrongClusterError as error:
            if not self.follow_cluster(error.cluster_id):
                raise
            response = await self.client.probe(path, headers)
        if is_proxy_error(response):
            raise ConnectionError(f"HTTP status {response.status} without a Quorate error body")
        return None if is_connection_refusal(response.status, response.body) else response

    async def probe(self) -> bool:
        loop = asyncio.get_running_loop()
        start_s = loop.time()
        try:
            has_leader = await self.has_leader()
        except (OSError, asyncio.CancelledError) as error:
            if loop.time() - start_s > MAX_SILENCE_S:
                self._probe_lost_at_s = loop.time()
                self.client.close_idle()
            elif isinstance(error, OSError):
                self.probe_failed_at_s = loop.time()
            if isinstance(error, OSError) or self.health is Health.FAILED:
                self.client.addresses.advance()  # A hung node, or a proxy without its node, still accepts connections.
            raise
        # A new connection works where an old one did not, as after a reboot. The other old ones may never recover.
        self._abandon_repeatable(self._probe_lost_at_s)
        return has_leader

    async def probe_new_connection(self) -> bool:
        self.client.close_idle()
        self.client.addresses.advance()
        if has_leader := await self.probe():
            self._abandon_repeatable(inf)
        return has_leader

    def _abandon_repeatable(self, started_before_s: float) -> None:
        for attempt in self.attempts:
            if attempt.can_repeat and attempt.started_s < started_before_s:
                attempt.abandon()


N = TypeVar("N", bound=HttpNode)


async def track_service(
    failover: Failover[N], node: N, request: Awaitable[ClientResponse], started_s: float | None = None
) -> ClientResponse:
    """Return the response to a request, and tell `failover` if the node has made it wait in vain."""
    loop = asyncio.get_running_loop()
    started_s = loop.time() if started_s is None else started_s
    try:
        response = await request
    except asyncio.CancelledError:  # includes timeouts
        failover.report_unserved(node, started_s)
        raise
    if response.status in _OUTAGE_STATUSES and loop.time() - started_s > MAX_SILENCE_S:
        failover.report_unserved(node, started_s)
    else:  # A quick refusal does no harm, because the request has time for the other nodes.
        node.on_served()
    return response


class NodeRotation(Generic[N]):
    """Chooses the nodes for the attempts of one request, in passes with a backoff between them."""

    __slots__ = ("_backoff", "_failover", "_full_since_s", "_needs_leader", "_refusers", "_tried", "problems")

    def __init__(self, failover: Failover[N], *, needs_leader: bool = True) -> None:
        self._failover = failover
        self._needs_leader = needs_leader
        self._backoff: RetryDelays | None = None
        self._tried: tuple[N, ...] = ()
        """The nodes that have failed the request in this pass."""
        self._refusers: tuple[N, ...] = ()
        self._full_since_s: dict[N, float] | None = None
        self.problems: Final[dict[N, str]] = {}
        """The latest problem of each node that has failed the request."""

    async def next_node(self, deadline_s: float, *, may_give_up: bool = False) -> N | None:
        """Return the node for the next attempt, or None at the deadline or when the client is closed.

        With `may_give_up`, also return None once every node has refused the request or a connection.
        """
        loop, failover = asyncio.get_running_loop(), self._failover
        start_s = loop.time()
        while loop.time() < deadline_s and not failover.is_closed:
            if failover.current is not None:
                failover.start_search()
            if (node := await self._find_untried(deadline_s)) is not None:
                return node
            if may_give_up and all(
                n in self._refusers or (n.probe_failed_at_s >= start_s and not n.has_untried_address)
                for n in failover.nodes
            ):
                break
            self._tried = ()
            self._backoff = self._backoff or RetryDelays(INITIAL_BACKOFF_S, MAX_BACKOFF_S, failover.random)
            await failover.wait_for_change(min(loop.time() + self._backoff.next_delay_s(), deadline_s))
        return None

    async def _find_untried(self, deadline_s: float) -> N | None:
        """Return the first untried node that responds, preferably one that can serve the request."""
        loop, failover = asyncio.get_running_loop(), self._failover
        required = Health.HEALTHY if self._needs_leader else Health.LEADERLESS
        nodes = [node for node in failover.nodes if node not in self._tried]
        nodes.sort(key=lambda node: (node is not failover.current, failover.rank(node), -node.health))
        for count, node in enumerate(nodes, 1):
            # The search probes a reported node after the others. Otherwise, a nearby one would never be left.
            is_reported = node is failover.current and node.health is Health.FAILED and not node.is_confirmed
            if not node.is_responsive and not is_reported and node in failover.nodes:
                probe = failover.probe(node)
                if node.health is not Health.FAILED and node.ticks_since_probe < REQUEST_PROBE_TICKS:
                    await asyncio.wait([probe], timeout=min(STAGGER_S, deadline_s - loop.time()))
            if loop.time() >= deadline_s:
                return None
            for candidate in nodes[:count]:
                if candidate.health >= required and self._is_usable(candidate):
                    return candidate
        return next((node for node in nodes if self._is_usable(node)), None)

    def _is_usable(self, node: N) -> bool:
        return node.is_responsive and not self._failover.awaits_better_node(node)

    def on_refusal(self, node: N, problem: str) -> None:
        """Record that a node has responded that it cannot serve the request."""
        if node not in self._refusers:
            self._refusers += (node,)
        self._on_failure(node, problem)

    def stays_full(self, node: N) -> bool:
        """Record that a node has no space for the request, and return whether the client should give up.

        That takes two refusals by the same node, between which the other nodes were tried.
        """
        now_s, self._full_since_s = asyncio.get_running_loop().time(), self._full_since_s or {}
        return now_s - self._full_since_s.setdefault(node, now_s) >= FULL_DISK_RETRY_S

    def on_error(self, node: N, error: Exception) -> None:
        """Record that an attempt has ended without a response."""
        problem = str(error) or "no response"
        is_followed = isinstance(error, WrongClusterError) and node.follow_cluster(error.cluster_id)
        if not is_followed and not isinstance(error, ServerBusyError):
            node.client.close_idle()  # Whatever broke this connection may have broken the others.
            if isinstance(error, ConnectionRefusedError):
                self._failover.report_failure(node, problem)
        self._on_failure(node, problem)

    def _on_failure(self, node: N, problem: str) -> None:
        self._tried += (node,)
        self.problems[node] = problem
        node.has_unanswered_attempt = True  # A probe decides whether the client leaves the node.

    def describe(self) -> str:
        """Name the nodes that the request or a probe has tried, each with its problem, for an error message."""
        return self._failover.describe(self.problems)
