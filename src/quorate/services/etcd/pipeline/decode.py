"""Decodes a protobuf request, and fails the call if it is malformed."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from google.protobuf.message import DecodeError, Message

from quorate.net.grpc.api import Call
from quorate.net.grpc.status import Code

UnaryHandler: TypeAlias = Callable[[Call, bytes], None]
"""The signature of `quorate.net.grpc.api.UnaryMethod.handle`."""


def decode[M: Message](request_type: type[M], call: Call, message: bytes) -> M | None:
    """Return the decoded request. If it is malformed, fail `call` with the same status as grpc-go and return None."""
    try:
        return request_type.FromString(message)
    except DecodeError as error:
        call.fail(Code.INTERNAL, f"grpc: error unmarshalling request: {error}")
        return None
