"""Exchanges messages about eventually consistent objects with other nodes, and matches responses to requests.

Every message waits until the local log is durable, because it may reveal dots that a crash could otherwise reuse.
Delivery is at most once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, TypeAlias

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.net.peer.requests import PendingRequest, PendingRequests
from quorate.services.objects.eventual.messages import (
    Body,
    DescribeSpans,
    Envelope,
    FetchedObjects,
    FetchObjects,
    HandedOff,
    SpanDescriptions,
    Summaries,
)
from quorate.services.sharded import RouterHost

MESSAGE_PREFIX: Final = b"\xc1"
"""Distinguishes these messages from the router's others, because MessagePack never uses this byte."""
MAX_WAITING_BYTES: Final = 32 << 20
"""Further messages are dropped while this many wait for a disk that has stalled."""
UNREACHABLE_GRACE_S: Final = 0.75
"""How long requests keep waiting for a connected peer after it has become unreachable. It may only have stalled, and a
write that is given up has an unknown outcome.
"""

_ANTI_ENTROPY_MESSAGES: Final = (Summaries, HandedOff, DescribeSpans, SpanDescriptions, FetchObjects, FetchedObjects)

Responses: TypeAlias = asyncio.Queue[tuple[NodeId, Body | None]]
"""Receives one item for each node that was asked. None means that the node did not respond in time."""


class _Request(PendingRequest):
    """A request that is sent once, and whose response goes to a queue."""

    def __init__(self, table: PendingRequests[_Request], recipient: NodeId, responses: Responses) -> None:
        self.call_id: Final = table.next_id()
        self._table = table
        self._recipient = recipient
        self._responses = responses

    def complete(self, body: Body | None) -> None:
        self._table.pop(self.call_id)
        self._responses.put_nowait((self._recipient, body))

    def on_no_response(self) -> None:
        self.complete(None)


class PeerChannel:
    """Sends one node's messages about eventually consistent objects, and tracks its requests in flight."""

    def __init__(self, host: RouterHost, on_message: Callable[[NodeId, Body, int], None]) -> None:
        """`on_message` receives the sender, body and call ID of each message that is not a response."""
        self._host: Final = host
        self._on_message: Final = on_message
        self._pending: Final = PendingRequests[_Request](host.random, self.may_respond)
        self._grace_timers: dict[NodeId, asyncio.TimerHandle | None] = {}
        """For each peer that is connected but unreachable, the timer of its grace period, or None after that."""
        self._waiting_bytes = 0
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(Envelope).decode
        self.anti_entropy_bytes = 0

    def send(self, node: NodeId, body: Body) -> None:
        """Send a message that needs no response."""
        self._send(node, Envelope(body))

    def send_durable(self, node: NodeId, body: Body) -> None:
        """Send a message at once, or drop it if the link is congested. Everything in it must be durable.

        Writes do not wait for a slow link, so their deltas would pile up in front of it. Anti-entropy repairs the loss.
        """
        if not self._host.is_congested(node):
            self._host.send_message(node, MESSAGE_PREFIX + self._encode(Envelope(body)))

    def respond(self, node: NodeId, call_id: int, body: Body) -> None:
        if call_id:
            self._send(node, Envelope(body, call_id, True))

    def _send(self, node: NodeId, envelope: Envelope) -> None:
        data = MESSAGE_PREFIX + self._encode(envelope)
        if isinstance(envelope.body, _ANTI_ENTROPY_MESSAGES):
            self.anti_entropy_bytes += len(data)
        if self._waiting_bytes <= MAX_WAITING_BYTES:
            self._waiting_bytes += len(data)
            self._host.local_log.when_durable(partial(self._on_durable, node, data))

    def _on_durable(self, node: NodeId, data: bytes) -> None:
        self._waiting_bytes -= len(data)
        self._host.send_message(node, data)

    def ask_all(self, nodes: Iterable[NodeId], body: Body, timeout_s: float) -> Responses:
        """Send a request to several nodes. The caller need not wait for all responses."""
        responses: Responses = asyncio.Queue()
        for node in nodes:
            if not self.may_respond(node):
                responses.put_nowait((node, None))
                continue
            request = _Request(self._pending, node, responses)
            self._pending.add(request.call_id, request)
            self._pending.start_attempt(request, node, timeout_s)
            self._send(node, Envelope(body, request.call_id))
        return responses

    async def ask(self, node: NodeId, body: Body, timeout_s: float) -> Body | None:
        """Send a request, and return the response, or None after a timeout or once `may_respond` is false."""
        return (await self.ask_all([node], body, timeout_s).get())[1]

    def receive(self, sender: NodeId, message: bytes) -> None:
        """Handle a message that starts with `MESSAGE_PREFIX`. Raises `ValueError` if it cannot be decoded."""
        try:
            envelope = self._decode(memoryview(message)[len(MESSAGE_PREFIX) :])
        except msgspec.MsgspecError as error:
            raise ValueError(f"invalid message about eventually consistent objects: {error}") from error
        if not envelope.is_response:
            self._on_message(sender, envelope.body, envelope.call_id)
        elif (request := self._pending.get(envelope.call_id)) is not None:
            request.complete(envelope.body)

    def may_respond(self, node: NodeId) -> bool:
        """Return whether a node is connected, and has not been unreachable for `UNREACHABLE_GRACE_S`."""
        is_silent = node in self._grace_timers and self._grace_timers[node] is None
        return self._host.is_connected(node) and not is_silent

    def on_links_changed(self) -> None:
        host, timers = self._host, self._grace_timers
        for node in host.peers():
            if host.is_reachable(node) or not host.is_connected(node):
                if (timer := timers.pop(node, None)) is not None:
                    timer.cancel()
            elif node not in timers:
                timers[node] = asyncio.get_running_loop().call_later(UNREACHABLE_GRACE_S, self._end_grace, node)
        self._pending.on_links_changed()

    def _end_grace(self, node: NodeId) -> None:
        self._grace_timers[node] = None
        self._pending.on_links_changed()

    def close(self) -> None:
        self._pending.close()
