"""The messages with which a follower asks the leader for the remaining time of a lease.

Both messages are big-endian and consist of a type (1 byte), a request ID (8 bytes) and a value (8 bytes). In a request,
the value is the lease ID. In a response, it is the remaining time in milliseconds, or `UNKNOWN` if the leader has no
deadline for the lease.

The keep-alive messages on the same channel are defined in `quorate.services.common.keepalive_batches`.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple

_LAYOUT: Final = Struct(">BQq")
_REQUEST_TYPE: Final = 3
_RESPONSE_TYPE: Final = 4
UNKNOWN: Final = -1


class TtlRequest(NamedTuple):
    """A follower's request for the remaining time of a lease."""

    request_id: int
    lease_id: int


class TtlResponse(NamedTuple):
    """The leader's response with the remaining time of a lease."""

    request_id: int
    remaining_ms: int


def is_ttl_message(message: bytes) -> bool:
    """Return whether `message` is a TTL request or response, as opposed to a keep-alive message."""
    return message[:1] in (bytes((_REQUEST_TYPE,)), bytes((_RESPONSE_TYPE,)))


def encode_request(request_id: int, lease_id: int) -> bytes:
    return _LAYOUT.pack(_REQUEST_TYPE, request_id, lease_id)


def encode_response(request_id: int, remaining_ms: int) -> bytes:
    return _LAYOUT.pack(_RESPONSE_TYPE, request_id, remaining_ms)


def decode(message: bytes) -> TtlRequest | TtlResponse:
    """Decode a TTL request or response. Raises `ValueError` if `message` is neither."""
    if len(message) != _LAYOUT.size:
        raise ValueError(f"invalid lease TTL message: expected {_LAYOUT.size} bytes, found {len(message)}")
    message_type, request_id, value = _LAYOUT.unpack(message)
    if message_type == _REQUEST_TYPE:
        return TtlRequest(request_id, value)
    if message_type == _RESPONSE_TYPE:
        return TtlResponse(request_id, value)
    raise ValueError(
        f"invalid lease TTL message: expected type {_REQUEST_TYPE} or {_RESPONSE_TYPE}, found {message_type}"
    )
