"""The messages with which frontends forward calls to the leader and return the results.

Delivery is at most once (`Group.send_message`), so the sender retries with the same request id.
"""

from __future__ import annotations

import asyncio
from typing import Final, TypeAlias

import msgspec

from quorate.consensus.api.replica import NodeId
from quorate.objects.protocol.messages import Call, ObjectName, Problem
from quorate.services.api import Group


class ForwardRequest(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Asks the leader to execute an object's method call, or a transaction if the target's class name is empty."""

    call_id: int
    """Matches the response to this request. The sender starts at a random value, so ids are not reused after a
    restart.
    """
    target: ObjectName
    call: Call
    timeout_ms: int
    """The time that remains until the caller's deadline."""
    attempt: int = 1
    """The number of times that this node has sent the request, including this time."""
    is_retry: bool = False
    """Whether the request was sent before, possibly by the client to another node."""


class ForwardResponse(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """The leader's response to a forwarded method call or transaction on replicated objects."""

    call_id: int
    value: bytes
    problem: Problem | None
    token: int
    attempt: int


PeerMessage: TypeAlias = ForwardRequest | ForwardResponse


class PeerMessenger:
    """Sends forwarded calls and their results to other objects frontends, batched per node and loop iteration."""

    def __init__(self, group: Group) -> None:
        self._group: Final = group
        self._outbox: dict[NodeId, list[PeerMessage]] = {}
        self._encode = msgspec.msgpack.Encoder().encode
        self._decode = msgspec.msgpack.Decoder(list[PeerMessage]).decode

    def send(self, node: NodeId, message: PeerMessage) -> None:
        if not self._outbox:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outbox.setdefault(node, []).append(message)

    def _flush(self) -> None:
        outbox, self._outbox = self._outbox, {}
        for node, messages in outbox.items():
            self._group.send_message(node, self._encode(messages))

    def decode(self, data: bytes) -> list[PeerMessage]:
        """Decode a batch of messages. Raises `ValueError` if the data is invalid."""
        try:
            return self._decode(data)
        except msgspec.MsgspecError as error:
            raise ValueError(f"invalid message from another node's objects frontend: {error}") from error
