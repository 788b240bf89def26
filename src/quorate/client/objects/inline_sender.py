"""Makes the first attempt of a blocking client's request *inline*, in the caller's own thread.

Passing a call to the event loop's thread and back takes more CPU time than everything else that the client does. An
inline attempt can only succeed, however. If it fails or is slow, `RequestSender` continues the same attempt on the
loop, and makes every decision about timeouts, retries and failover.

Inline code runs concurrently with the loop, and a signal handler may raise an exception at any point in it. It
therefore takes no lock, and changes shared state only with single assignments and list operations.
"""

from __future__ import annotations

import ssl
import time
import traceback
from collections.abc import Callable, Coroutine, Generator, Mapping
from functools import partial
from typing import Any, Final, cast

from quorate.client.concurrency.portal import Portal
from quorate.client.objects.node_pool import NodePool, ObjectsNode
from quorate.client.objects.sender import RequestSender, StartedAttempt, StrongRequest
from quorate.errors import ClientClosed, OutcomeUnknown
from quorate.net.failover import Health
from quorate.net.http1.client import READ_BYTES, ClientResponse
from quorate.net.http1.inline_client import InlineHttpClient
from quorate.objects.protocol.causal_token import parse_client_token
from quorate.objects.protocol.session_token import NO_TOKEN, SessionToken

MAX_INLINE_WAIT_S: Final = 0.1
"""Less than the failover's `TICK_S`, so that the loop knows of an attempt before its response is overdue."""


class _InlineExchange:
    """An HTTP exchange that runs inline as far as it can. Awaiting it on the loop completes it."""

    def __init__(self, coroutine: Coroutine[Any, Any, ClientResponse]) -> None:
        self._coroutine = coroutine
        self._error: OSError | None = None
        self._is_awaited = False
        self.response: ClientResponse | None = None

    def start(self) -> None:
        try:
            self._coroutine.send(None)
        except StopIteration as end:
            self.response = end.value
        except OSError as error:
            if not _is_network_error(error):
                raise  # A signal handler has raised it, typically as a `TimeoutError`.
            self._error = error

    def __await__(self) -> Generator[Any, None, ClientResponse]:
        self._is_awaited = True
        if self._error is not None:
            raise self._error
        return self.response or (yield from self._coroutine.__await__())

    def discard(self) -> bool:
        """End the exchange and return True, unless a task on the loop is responsible for it."""
        if not self._is_awaited:
            self._coroutine.close()
        return not self._is_awaited


def _is_network_error(error: OSError) -> bool:
    """Return whether an error comes from the connection. Only its origin shows that for a `TimeoutError`."""
    *_, (origin, _) = traceback.walk_tb(error.__traceback__)
    is_from_socket = origin.f_globals.get("__name__") in ("ssl", InlineHttpClient.__module__)
    return is_from_socket or isinstance(error, ConnectionError | ssl.SSLError)


class InlineSender(RequestSender):
    """The sender of a blocking client. Outside the loop's thread, its coroutines block instead of suspending."""

    _is_blocking = True

    def __init__(
        self, portal: Portal, nodes: NodePool, timeout_s: float, eventual_level: str, wall_clock: Callable[[], float]
    ) -> None:
        super().__init__(nodes, timeout_s, eventual_level, wall_clock)
        self._portal: Final = portal
        self._inline_token = NO_TOKEN
        """The token of the inline responses. With one token for both threads, an update could be lost."""
        self._last_inline_token_text = ""

    def session_token(self) -> SessionToken:
        return self._nodes.slots.without_dropped_shards(super().session_token().merge(self._inline_token))

    async def request_eventual(
        self, method: str, path: str, key: str, level: str | None, body: bytes, headers: Mapping[str, str] = {}
    ) -> ClientResponse:
        """Always send the request from the loop, because the causal session is not thread-safe."""
        request = super().request_eventual(method, path, key, level, body, headers)
        return await request if self._portal.is_loop_thread else self._portal.run(request, is_write=method != "GET")

    async def _execute(self, request: StrongRequest, started: StartedAttempt | None = None) -> ClientResponse:
        if self._portal.is_loop_thread:
            return await super()._execute(request, started)
        slot = request.slot() if self._nodes.slots else None
        node = self._nodes.choose(slot, request.start_index, self._is_healthy)
        if node is not None and len(request.body) <= READ_BYTES:
            client = cast(InlineHttpClient, node.client)
            if client.can_start_inline and not self._nodes.is_discovery_due(client.loop.time()):
                return self._start_inline(request, node, client)
        return self._portal.run(super()._execute(request), is_write=request.method != "GET")

    def _is_healthy(self, node: ObjectsNode) -> bool:
        if node.health is Health.HEALTHY:
            return node.demoted_until_s <= time.monotonic()  # the clock of every loop that supports inline requests
        self._portal.call_soon(partial(self._nodes.check, node))
        return False

    def _start_inline(self, request: StrongRequest, node: ObjectsNode, client: InlineHttpClient) -> ClientResponse:
        now_s, is_write = client.loop.time(), request.method != "GET"
        deadline_s = now_s + self._timeout_s
        client.inline_deadline_s = now_s + min(MAX_INLINE_WAIT_S, self._timeout_s / 2)
        headers = self._request_headers(request, self._timeout_s, 1)
        exchange = _InlineExchange(client.request(request.method, request.path, headers, request.body, None))
        try:
            exchange.start()
            response = exchange.response
            if response is not None and response.status == 200:
                self._learn_inline(request, node, response, client.loop.time())
                return response
            started = StartedAttempt(node, exchange, now_s, deadline_s)
            return self._portal.run(super()._execute(request, started), is_write=is_write)
        except BaseException as error:
            if exchange.response is None and not self._portal.call_soon(partial(self._give_up, exchange, node, now_s)):
                exchange.discard()
            if is_write and isinstance(error, ClientClosed):
                raise OutcomeUnknown("the client was closed during the call") from None
            raise
        finally:
            if self._nodes.is_closed:
                client.close_idle()

    def _give_up(self, exchange: _InlineExchange, node: ObjectsNode, started_s: float) -> None:
        """Clean up after an interrupted caller. Even if all calls end like this, the client must leave a dead node."""
        if exchange.discard() and node in self._nodes.failover.nodes and not self._nodes.is_closed:
            self._nodes.failover.report_unserved(node, started_s)
            self._nodes.failover.probe(node)

    def _learn_inline(self, request: StrongRequest, node: ObjectsNode, response: ClientResponse, now_s: float) -> None:
        slots = self._nodes.slots
        node.on_served(now_s)
        if (text := response.headers.get("quorate-token")) and text != self._last_inline_token_text:
            self._inline_token = slots.without_dropped_shards(self._inline_token.merge(parse_client_token(text).strong))
            self._last_inline_token_text = text
        if (shard := response.headers.get("quorate-shard")) and slots.record(shard, now_s):
            self._portal.call_soon(partial(self._learn, node, response, None))
        if request.is_transaction:
            self._learn_key_parameter(request.path, response)
