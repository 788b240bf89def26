"""Exchanges messages about eventually consistent objects with other nodes, and matches responses to requests.

Every message waits until the local log is durable, because it may reveal dots that a crash could otherwise reuse.
Delivery is at most once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

import msgspec

from quorate.common.runtime.deadlines import DeadlineQueue
from quorate.consensus.api.replica import NodeId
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

_ANTI_ENTROPY_MESSAGES: Final = (Summaries, HandedOff, DescribeSpans, SpanDescriptions, FetchObjects, FetchedObjects)

Responses: TypeAlias = asyncio.Queue[tuple[NodeId, Body | None]]
"""Receives one item for each node that was asked. None means that the node did not respond in time."""


@dataclass(frozen=True, slots=True)
class _PendingRequest:
    """A request whose response has not arrived."""

    node: NodeId
    responses: Responses
    deadline_s: float


class PeerChannel:
    """Sends one node's messages about eventually consistent objects, and tracks its requests in flight."""

    def __init__(self, host: RouterHost, on_message: Callable[[NodeId, Body, int], None]) -> None:
        """`on_message` receives the sender, body and call ID of each message that is not a response."""
        self._host: Final = host
        self._on_message: Final = on_message
        self._pending: dict[int, _PendingRequest] = {}
        self._deadlines: DeadlineQueue[int] = DeadlineQueue(self._abandon)
        self._last_call_id = 0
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
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        for node in nodes:
            if not self._host.is_connected(node):
                responses.put_nowait((node, None))
                continue
            # Start at a random number, so that a response to the previous process cannot match.
            call_id = self._last_call_id = (self._last_call_id or self._host.random.randrange(0, 1 << 60)) + 1
            self._pending[call_id] = _PendingRequest(node, responses, deadline_s)
            self._deadlines.add(call_id, deadline_s)
            self._send(node, Envelope(body, call_id))
        return responses

    async def ask(self, node: NodeId, body: Body, timeout_s: float) -> Body | None:
        """Send a request, and return the response, or None after a timeout or a disconnection."""
        return (await self.ask_all([node], body, timeout_s).get())[1]

    def receive(self, sender: NodeId, message: bytes) -> None:
        """Handle a message that starts with `MESSAGE_PREFIX`. Raises `ValueError` if it cannot be decoded."""
        try:
            envelope = self._decode(memoryview(message)[len(MESSAGE_PREFIX) :])
        except msgspec.MsgspecError as error:
            raise ValueError(f"invalid message about eventually consistent objects: {error}") from error
        if not envelope.is_response:
            self._on_message(sender, envelope.body, envelope.call_id)
        elif envelope.call_id in self._pending:
            self._complete(envelope.call_id, envelope.body)

    def on_connections_changed(self) -> None:
        self._abandon([call for call, request in self._pending.items() if not self._host.is_connected(request.node)])

    def _abandon(self, call_ids: list[int]) -> None:
        for call_id in call_ids:
            self._complete(call_id, None)

    def _complete(self, call_id: int, body: Body | None) -> None:
        request = self._pending.pop(call_id)
        self._deadlines.remove(call_id, request.deadline_s)
        request.responses.put_nowait((request.node, body))

    def close(self) -> None:
        self._deadlines.close()
