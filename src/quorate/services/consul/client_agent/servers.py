"""Sends a client agent's requests to one of the servers, and fails over to the others.

A request moves to the next server if it certainly had no effect, or if it is idempotent. Other writes are never
repeated. A hung or isolated server is noticed through the heartbeats: once another server has confirmed one, the
idempotent requests that still wait for the first, such as blocking queries, are moved.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from http import HTTPStatus
from random import Random
from typing import Final, NamedTuple, TypeVar
from urllib.parse import urlsplit

import h11
import msgspec

from quorate.net.http1.client import CONNECT_TIMEOUT_S, ClientResponse, EmptyResponseError, HttpClient, HttpConnection
from quorate.net.http1.messages import AnyResponse, Response, StreamingResponse
from quorate.services.consul.agent.protocol import AGENT_HEADER, PATH_PREFIX
from quorate.services.consul.api.request import parse_query, parse_wait_s
from quorate.services.consul.errors import NO_LEADER, NODE_STOPPING, ConsulError, OutcomeUnknownError, ServerError

T = TypeVar("T")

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
_PROXY_STATUSES: Final = (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT)
"""A reverse proxy has lost its server, which may have received the request."""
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
    """The limit for each server, in addition to `wait_s`."""

    @property
    def wait_s(self) -> float:
        """How long the server may wait for a change, if this is a blocking query."""
        query = parse_query(self.target.partition("?")[2])
        if self.method == "GET" and query.get("index", "0") not in ("", "0"):
            with suppress(ConsulError):  # The server reports an invalid value.
                return parse_wait_s(query)
        return 0.0


class _Server:
    """The connections to one server."""

    def __init__(self, address: str, tls: ssl.SSLContext | None) -> None:
        self.client = HttpClient(*parse_address(address), tls)
        self.has_failed = False
        self.is_foreign = False
        """Whether another program has this address. Its 404 must not reach a client as an empty result."""
        self.movable: dict[HttpConnection, None] = {}
        """The connections that wait for the response to an idempotent request."""


class ServerPool:
    """The servers that an agent knows, of which it uses one at a time."""

    def __init__(self, node_name: str, random: Random) -> None:
        self._node_name = node_name
        self._random = random
        self._tls: ssl.SSLContext | None = None
        self._configured: list[str] = []
        self._servers: dict[str, _Server] = {}
        """The configured servers in random order, and then the members that they have named."""
        self._current: _Server | None = None
        self._next_rebalance_s = 0.0
        self._has_connected = False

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
        self.set_members(list(self._servers))

    def set_members(self, addresses: Sequence[str]) -> None:
        """Set the further servers to try if no configured one responds."""
        old, self._servers = self._servers, {}
        for address in dict.fromkeys((*self._configured, *addresses)):
            with suppress(ValueError):
                self._servers[address] = old.pop(address) if address in old else _Server(address, self._tls)
        for server in old.values():
            _abandon(server)

    def close(self) -> None:
        for server in self._servers.values():
            _abandon(server)

    async def request(self, call: Call) -> ClientResponse:
        """Return a server's complete response.

        Raises:
            OutcomeUnknownError: The request is not idempotent, and a server may have executed it.
            ServerError: No server responded.
        """
        response, _ = await self._send(call, self._current)
        return response

    async def heartbeat(self, call: Call) -> ClientResponse:
        """Like `request`, for a request whose success proves that the server is in contact with the leader."""
        first, now_s = self._current, asyncio.get_running_loop().time()
        if now_s >= self._next_rebalance_s:
            self._next_rebalance_s = now_s + REBALANCE_INTERVAL_S
            first = self._servers[self._configured[0]]
        response, _ = await self._send(call, first, is_heartbeat=True)
        for server in self._servers.values():
            if server is not self._current:  # No heartbeat would reveal that this server hangs.
                _abandon(server)
        return response

    async def forward(self, call: Call) -> AnyResponse:
        """Like `request`, but return a response for the agent's own client, which is streamed if it is large."""
        response, unfinished = await self._send(call, self._current, MAX_BUFFERED_BYTES)
        content_type = response.headers.get("content-type", "")
        headers = tuple(
            (name.title(), value) for name, value in response.headers.items() if name not in _FRAMING_HEADERS
        )
        if unfinished is None:
            return Response(HTTPStatus(response.status), content_type, response.body, headers)
        return StreamingResponse(content_type, _stream(response.body, unfinished), headers, unfinished.close)

    async def _send(
        self, call: Call, first: _Server | None, pause_bytes: int | None = None, *, is_heartbeat: bool = False
    ) -> tuple[ClientResponse, HttpConnection | None]:
        """Try each server once. Return the response, and its connection if the body is not complete."""
        loop, problems = asyncio.get_running_loop(), list[str]()
        start_s, untried = loop.time(), list(self._servers.values())
        while untried:
            attempt_s = loop.time()
            server = min(untried, key=lambda each: (each is not first, each is not self._current, each.has_failed))
            untried.remove(server)
            attempt = _with_remaining_wait(call, attempt_s - start_s) if problems else call
            try:
                response, unfinished = await self._exchange(server, attempt, pause_bytes)
            except (OSError, h11.RemoteProtocolError) as error:
                self._on_failure(server)
                problems.append(f"{server.client.host}: {self._explain(error)}")
                if not call.is_idempotent and not isinstance(error, ConnectionRefusedError):
                    raise OutcomeUnknownError(f"rpc error making call to {problems[-1]}") from None
                if attempt_s + CONNECT_TIMEOUT_S + 1 < loop.time() < start_s + call.wait_s:
                    # A blocking query can outlast a rolling restart, so the earlier failures no longer count.
                    untried = [each for each in self._servers.values() if each is not server]
                elif self._current and self._current not in untried and loop.time() < start_s + call.timeout_s:
                    untried.append(self._current)  # It has responded to another request since it failed this one.
                continue
            if response.status in _REFUSAL_STATUSES or (response.status == 500 and response.body in _REFUSAL_TEXTS):
                self._on_failure(server)
                problems.append(f"{server.client.host}: {response.body.decode(errors='replace').strip()}")
                if not is_heartbeat and loop.time() - start_s > FAILOVER_TIMEOUT_S + call.wait_s:
                    break
                continue
            # An isolated server still answers stale reads, so only a heartbeat clears its failure.
            if is_heartbeat:
                server.has_failed = False
            if is_heartbeat or self._current is None:
                self._current = server
            self._has_connected = True
            return response, unfinished
        if any(problem.endswith(NO_LEADER) for problem in problems):
            raise ServerError(500, NO_LEADER)
        raise ServerError(500, f"No known Consul servers respond: {'; '.join(problems)}")

    async def _exchange(
        self, server: _Server, call: Call, pause_bytes: int | None
    ) -> tuple[ClientResponse, HttpConnection | None]:
        client, is_internal = server.client, call.target.startswith(PATH_PREFIX)
        if server.is_foreign and not is_internal:
            raise ConnectionRefusedError(_FOREIGN_PROBLEM)
        headers = {**call.headers, "host": client.host, AGENT_HEADER: self._node_name}
        # A server adds up to a sixteenth to the wait.
        async with asyncio.timeout(call.timeout_s + call.wait_s * 17 / 16):
            connection = await client.acquire()
            if call.is_idempotent:
                server.movable[connection] = None
            try:
                response = await connection.exchange(call.method, call.target, headers, call.body, None, pause_bytes)
                if response.status in _PROXY_STATUSES:
                    raise ConnectionError(f"a proxy responded with status {response.status}")
            except BaseException:
                connection.writer.transport.abort()
                raise
            finally:
                server.movable.pop(connection, None)
        if connection.is_paused:
            return response, connection
        connection.is_reusable &= client is server.client  # A reload may have replaced the certificate.
        client.release(connection)
        if is_internal:
            server.is_foreign = response.status in _FOREIGN_STATUSES
            if server.is_foreign:
                raise ConnectionRefusedError(_FOREIGN_PROBLEM)
        return response, None

    def _explain(self, error: Exception) -> str:
        """Describe a failed request. Until a server has responded, the likely cause is a setting."""
        text = str(error) or "timed out"
        if "WRONG_VERSION_NUMBER" in text:
            return f"{text} (this port does not use TLS, but ca_file or verify_outgoing enables it)"
        is_closed = isinstance(error, EmptyResponseError | ConnectionResetError | ssl.SSLError)
        if is_closed and not self._has_connected:
            advice = "check cert_file and key_file" if self._tls else "set ca_file if it uses TLS"
            return f"{text} (check that this is the port of the Consul API, and {advice})"
        return text

    def _on_failure(self, server: _Server) -> None:
        server.has_failed = True
        server.client.close_idle()
        if server is self._current:
            self._current = None


def _abandon(server: _Server) -> None:
    server.client.close_idle()
    for connection in list(server.movable):
        connection.writer.transport.abort()


def _with_remaining_wait(call: Call, elapsed_s: float) -> Call:
    """Shorten a repeated blocking query, so that its client does not time out. The first `wait` parameter counts."""
    if not call.wait_s:
        return call
    wait_s = max(call.wait_s - elapsed_s, 0.001)
    return call._replace(target=call.target.replace("?", f"?wait={wait_s:.3f}s&", 1))


async def _stream(chunk: bytes, connection: HttpConnection) -> AsyncIterator[bytes]:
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


def decode_response(response: ClientResponse, body_type: type[T]) -> T:
    """Return the JSON body of a response, or raise `ConsulError`."""
    try:
        return msgspec.json.decode(require_success(response), type=body_type)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ServerError(500, f"the response is not that of a Quorate server's Consul API: {error}") from None


def token_header(token: str) -> dict[str, str]:
    return {"x-consul-token": token} if token else {}


def parse_address(address: str) -> tuple[str, int]:
    """Split `HOST` or `HOST:PORT`. Raises `ValueError`."""
    with suppress(ValueError):
        parts = urlsplit(f"//{address}")
        if parts.hostname and parts.netloc == address and not any(character in address for character in " =@{"):
            return parts.hostname.encode("idna").decode(), parts.port or DEFAULT_PORT
    raise ValueError(f"expected HOST or HOST:PORT, with an IPv6 address in brackets, but found {address[:40]!r}")
