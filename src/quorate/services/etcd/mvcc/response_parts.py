"""The list of encoded and deferred parts that make up a response while it is being built."""

from __future__ import annotations

from typing import Final

from quorate.net.grpc.chunked_message import Part

MAX_EAGER_BYTES: Final = 1 << 20
"""The first keys and values of a response, up to this size, are encoded immediately. The rest is only measured, and is
encoded when the client reads it. That takes a second pass, but only 8 bytes of memory per key."""


class ResponseParts(list[Part]):
    """The protobuf fields of an etcd response in order, each either already encoded or deferred until it is sent."""

    __slots__ = ("eager_budget_bytes",)

    def __init__(self) -> None:
        super().__init__()
        self.eager_budget_bytes = MAX_EAGER_BYTES
        """How many more bytes of keys and values may be encoded immediately."""
