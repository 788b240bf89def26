"""Sends a client agent's requests to one of the servers, and fails over to the others.

A request moves to the next server if it certainly had no effect, or if it is idempotent. Other writes are never
repeated. `quorate.net.failover` notices a hung or isolated server, and moves the idempotent requests that wait for it,
such as blocking queries. The agent also leaves a server that fails a heartbeat which another server then confirms.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from random import Random
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import h11
import msgspec

from quorate.common.addresses import show_address
from quorate.net.failover import STAGGER_S, Failover, Health
from quorate.net.http1.client import (
    BaseConnection,
    ClientResponse,
    EmptyResponseError,
    HttpClient,
    is_proxy_error,
    was_sent,
)
from quorate.net.http1.failover import MAX_SILENCE_S, HttpNode, NodeRotation
from quorate.net.http1.messages import AnyResponse, Response, StreamingResponse
from quorate.net.wire.consul import LEADER_PATH, reports_no_leader
from quorate.services.consul.agent.protocol import AGENT_HEADER, HEARTBEAT_TIMEOUT_S, PATH_PREFIX
from quorate.services.consul.api.request import parse_query, parse_wait_s
from quorate.services.consul.errors import NO_LEADER, NODE_STOPPING, ConsulError, OutcomeUnknownError, ServerError

_log = logging.getLogger(__name__)

DEFAULT_PORT: Final = 8500
REQUEST_TIMEOUT_S: Final = 15.0
"""This is longer than a server waits for a leader by default."""
FAILOVER_TIMEOUT_S: Final = 10.0
"""After this time, a server's report that there is no leader is passed on to the caller."""
REBALANCE_INTERVAL_S: Final = 60.0
"""How often an agent tries to return to its first server. A rolling restart would otherwise leave servers unused."""
MAX_BUFFERED_BYTES: Final = 256 << 10
"""A larger response is passed on while it arrives."""
_REFUSAL_STATUSES: Final = (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.LOOP_DETECTED, HTTPStatus.MISDIRECTED_REQUEST)
_REFUSAL_TEXTS: Final = (NO_LEADER.encode(), NODE_STOPPING.encode())
_FOREIGN_STATUSES: Final = (301, 302, 307, 308, 401, 404, 405, 415, 501)
"""No Quorate server responds with these to a request of `agent.protocol`."""
_FOREIGN_PROBLEM: Final = f"this is not the Consul API of a Quorate server, which is usually on port {DEFAULT_PORT}"
_FRAMING_HEADERS: Final = frozenset({"connection", "content-length", "content-type", "date", "transfer-encoding"})


class Call(NamedTuple):
    """A request for a server."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""
    is_idempotent: bool = True
    timeout_s: float = REQUEST_TIMEOUT_S
    """The limit for all attempts, in addition to `wait_s`."""
    needs_leader: bool = True

    @property
    def wait_s(self) -> float:
        """How long the server may wait for a change, if this is a blocking query."""
        query = parse_query(self.target.partition("?")[2])
        if self.method == "GET" and query.get("index", "0") not in ("", "0"):
            with suppress(ConsulError):  # The server reports an invalid value.
                return parse_wait_s(query)
        return 0.0


class _Server(HttpNode):
    """The connections to one server."""

    def __init__(self, address: str, tls: ssl.SSLContext | None, node_name: str) -> None:
        super().__init__(HttpClient(*parse_address(address), tls))
        self._node_name = node_name
        self._has_responded = False
        self.is_foreign = False
        """Whether another program has this address. Its 404 must not reach a client as an empty result."""

    async def has_leader(self) -> bool:
        try:
            response = await self.get_status(LEADER_PATH, {AGENT_HEADER: self._node_name})
        except OSError as error:
            raise ConnectionError(self._explain(error)) from error
        self._has_responded = True
        if response is None:
            return True
        if response.status in _FOREIGN_STATUSES:
            raise ConnectionError(_FOREIGN_PROBLEM)
        if response.status in _REFUSAL_STATUSES:
            raise ConnectionError(response.body.decode(errors="replace").strip())
        return not reports_no_leader(response)

    def on_unused(self) -> None:
        if not self.is_responsive:  # A request may be about to use the connection of the last probe.
            self.client.close_idle()

    def _explain(self, error: OSError) -> str:
        """Describe a failed probe. Until the server has responded, the likely cause is a setting."""
        text = str(error)
        if "WRONG_VERSION_NUMBER" in text:
            return f"{text} (this port does not use TLS, but ca_file or verify_outgoing enables it)"
        is_closed = isinstance(error, EmptyResponseError | ConnectionResetError | ssl.SSLError)
        if is_closed and not self._has_responded:
            uses_tls = self.client.url.startswith("https:")
            advice = "check cert_file and key_file" if uses_tls else "set ca_file if it uses TLS"
            return f"{text} (check that this is the port of the Consul API, and {advice})"
        return text


class ServerPool:
    """The servers that an agent knows, of which it uses one at a time."""

    def __init__(self, node_name: str, random: Random) -> None:
        self._node_name = node_name
        self._random = random
        self._tls: ssl.SSLContext | None = None
        self._configured: list[str] = []
        self._cluster_id = ""
        self._servers: dict[str, _Server] = {}
        """The configured servers in random order, and then the members that they have named."""
        self._failover: Final = Failover[_Server]([], random, _log)
        self._next_rebalance_s = 0.0

    def __len__(self) -> int:
        return len(self._servers)

    def configure(self, addresses: Sequence[str], tls: ssl.SSLContext | None) -> None:
        """Set the servers to prefer, and the TLS context for further requests."""
        if sorted(addresses) != sorted(self._configured):
            self._configured = self._random.sample(addresses, len(addresses))
        if tls is not self._tls:
            self._tls = tls
            for address, server in self._servers.items():
                server.client.close_idle()
                server.client = HttpClient(*parse_address(address), tls)
        self.set_members(list(self._servers), self._cluster_id)

    def set_members(self, addresses: Sequence[str], cluster_id: str = "") -> None:
        """Set the further servers to try if no configured one responds, and the cluster to which they must belong.

        A configured server may belong to any cluster, because a restore changes the ID.
        """
        self._cluster_id = cluster_id
        old, self._servers = self._servers, {}
        for address in dict.fromkeys((*self._configured, *addresses)):
            with suppress(ValueError):
                server = old.pop(address) if address in old else _Server(address, self._tls, self._node_name)
                self._servers[address] = server
                server.client.is_discovered = address not in self._configured
                server.client.cluster_id = cluster_id if server.client.is_discovered else ""
        self._failover.set_nodes([*self._servers.values()])
        for server in old.values():
            server.client.close_idle()

    def close(self) -> None:
        self._failover.close()
        for server in self._servers.values():
            server.client.close_idle()
            for attempt in server.attempts:
                if attempt.can_repeat:
                    attempt.abandon()

    async def request(self, call: Call) -> ClientResponse:
        """Return a server's complete response.

        Raises:
            OutcomeUnknownError: The request is not idempotent, and a server may have executed it.
            ServerError: No server responded.
        """
        response, _ = await self._send(call, self._first_server(call))
        return response

    async def heartbeat(self, call: Call) -> ClientResponse:
        """Like `request`, for a request whose success proves that the server is in contact with the leader."""
        first, now_s = self._first_server(call), asyncio.get_running_loop().time()
        if now_s >= self._next_rebalance_s:
            self._next_rebalance_s = now_s + REBALANCE_INTERVAL_S
            if (preferred := self._servers[self._configured[0]]) is not first:
                await asyncio.wait([self._failover.probe(preferred)], timeout=STAGGER_S)
                if preferred.health is Health.HEALTHY:
                    first = preferred
        response, _ = await self._send(call, first, is_heartbeat=True)
        return response

    async def forward(self, call: Call) -> AnyResponse:
        """Like `request`, but return a response for the agent's own client, which is streamed if it is large."""
        response, unfinished = await self._send(call, self._first_server(call), MAX_BUFFERED_BYTES)
        content_type = response.headers.get("content-type", "")
        headers = tuple(
            (name.title(), value) for name, value in response.headers.items() if name not in _FRAMING_HEADERS
        )
        if unfinished is None:
            return Response(HTTPStatus(response.status), content_type, response.body, headers)
        return StreamingResponse(content_type, _stream(response.body, unfinished), headers, unfinished.close)

    def _first_server(self, call: Call) -> _Server | None:
        """Return the current server, if the request may go there without a probe."""
        server = self._failover.current
        return server if call.is_idempotent and server is not None and server.health is Health.HEALTHY else None

    async def _send(
        self, call: Call, first: _Server | None, pause_bytes: int | None = None, *, is_heartbeat: bool = False
    ) -> tuple[ClientResponse, BaseConnection | None]:
        """Return the response of any server, and its connection if the body is not complete."""
        loop, failover, wait_s = asyncio.get_running_loop(), self._failover, call.wait_s
        start_s, rotation = loop.time(), NodeRotation(failover, needs_leader=call.needs_leader)
        deadline_s = start_s + call.timeout_s + wait_s * 17 / 16  # A server adds up to a sixteenth to the wait.
        last_attempt_s = start_s + min(call.timeout_s, FAILOVER_TIMEOUT_S) + wait_s
        server = first or await rotation.next_node(last_attempt_s, may_give_up=True)
        while server is not None:
            attempt_s = loop.time()
            attempt = _with_remaining_wait(call, attempt_s - start_s) if rotation.problems or first is None else call
            try:
                async with asyncio.timeout_at(attempt_s + HEARTBEAT_TIMEOUT_S if is_heartbeat else deadline_s):
                    with failover.attempt(
                        server, can_repeat=call.is_idempotent, needs_leader=call.needs_leader, is_stream=wait_s > 0
                    ):
                        response, unfinished = await self._exchange(server, attempt, pause_bytes)
            except (OSError, h11.RemoteProtocolError) as error:
                rotation.on_error(server, error)
                if server.is_foreign:  # It may pass every probe, as a server of HashiCorp Consul does.
                    rotation.on_refusal(server, _FOREIGN_PROBLEM)
                if not call.is_idempotent and was_sent(error):
                    raise OutcomeUnknownError(
                        f"rpc error making call to {server.name}: {rotation.problems[server]}"
                    ) from None
            else:
                if response.status not in _REFUSAL_STATUSES and (
                    response.status != 500 or response.body not in _REFUSAL_TEXTS
                ):
                    if is_heartbeat:
                        self._follow_heartbeat(server, rotation.problems)
                    return response, unfinished
                problem = response.body.decode(errors="replace").strip()
                if wait_s and problem != NO_LEADER and loop.time() > attempt_s + MAX_SILENCE_S:
                    # A blocking query can outlast a rolling restart, so the earlier refusals no longer count.
                    rotation = NodeRotation(failover, needs_leader=call.needs_leader)
                rotation.on_refusal(server, problem)
            server = await rotation.next_node(last_attempt_s, may_give_up=True)
        if NO_LEADER in rotation.problems.values():
            raise ServerError(500, NO_LEADER)  # Consul's clients compare this text.
        raise ServerError(500, f"No known Consul servers respond; {rotation.describe()}")

    def _follow_heartbeat(self, server: _Server, problems: Mapping[_Server, str]) -> None:
        """Use the server that has confirmed a heartbeat, which proves more than a probe does."""
        if (current := self._failover.current) is not server and server in self._failover.nodes:
            if current is not None and current in problems:
                self._failover.report_failure(current, problems[current])
            self._failover.move_to(server)

    async def _exchange(
        self, server: _Server, call: Call, pause_bytes: int | None
    ) -> tuple[ClientResponse, BaseConnection | None]:
        client, is_internal = server.client, call.target.startswith(PATH_PREFIX)
        if server.is_foreign and not is_internal:
            raise ConnectionRefusedError(_FOREIGN_PROBLEM)
        headers = {**call.headers, "host": client.host, AGENT_HEADER: self._node_name}
        connection = await client.acquire()
        try:
            response = await connection.exchange(call.method, call.target, headers, call.body, None, pause_bytes)
            if is_proxy_error(response):  # The proxy's server may have received the request, even after a 503.
                raise ConnectionError(f"a proxy responded with status {response.status}")
        except BaseException:
            connection.abort()
            raise
        if connection.is_paused:
            return response, connection
        connection.is_reusable &= client is server.client  # A reload may have replaced the certificate.
        client.release(connection)
        if is_internal:
            server.is_foreign = response.status in _FOREIGN_STATUSES
            if server.is_foreign:
                raise ConnectionRefusedError(_FOREIGN_PROBLEM)
        return response, None


def _with_remaining_wait(call: Call, elapsed_s: float) -> Call:
    """Shorten a repeated blocking query, so that its client does not time out. The first `wait` parameter counts."""
    if not call.wait_s:
        return call
    wait_s = max(call.wait_s - elapsed_s, 0.001)
    return call._replace(target=call.target.replace("?", f"?wait={wait_s:.3f}s&", 1))


async def _stream(chunk: bytes, connection: BaseConnection) -> AsyncIterator[bytes]:
    yield chunk
    while connection.is_paused:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            chunk = await connection.read_more()
        if chunk:
            yield chunk


def require_success(response: ClientResponse) -> bytes:
    """Return the body of a response, or raise its error as `ConsulError`."""
    if response.status != 200:
        error_type = ServerError if response.status == 500 else ConsulError
        raise error_type(response.status, response.body[:1_000].decode(errors="replace"))
    return response.body


def decode_response[T](response: ClientResponse, body_type: type[T]) -> T:
    """Return the JSON body of a response, or raise `ConsulError`."""
    try:
        return msgspec.json.decode(require_success(response), type=body_type)
    except msgspec.MsgspecError as error:
        raise ServerError(500, f"the response is not that of a Quorate server's Consul API: {error}") from None


def token_header(token: str) -> dict[str, str]:
    return {"x-consul-token": token} if token else {}


def parse_address(address: str) -> tuple[str, int]:
    """Split `HOST` or `HOST:PORT`. Raises `ValueError`."""
    with suppress(ValueError):
        parts = urlsplit(f"//{address}")
        if parts.hostname and parts.netloc == address and not any(character in address for character in " =@{"):
            return parts.hostname.encode("idna").decode(), parts.port or DEFAULT_PORT
    shown = show_address(address)[:40]
    raise ValueError(f"expected HOST or HOST:PORT, with an IPv6 address in brackets, but found {shown!r}")
