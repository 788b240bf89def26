"""Parses and formats gRPC's header fields: content type, timeout, status and status message.

See "Requests" and "Responses" in the "gRPC over HTTP2" specification.
"""

from __future__ import annotations

import re
from types import MappingProxyType
from typing import Final

from quorate.net.grpc.status import Code, GrpcError

CONTENT_TYPE: Final = "application/grpc"
MAX_STATUS_MESSAGE_CHARACTERS: Final = 4096
"""Longer status messages are truncated, because some clients accept at most 8 KiB of headers."""

_TIMEOUT_PATTERN: Final = re.compile(r"([0-9]{1,8})([HMSmun])")
_SECONDS_PER_UNIT: Final = MappingProxyType({"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9})
_SAFE_STATUS_MESSAGE: Final = re.compile(r"[ -$&-~]*")
_PERCENT_ENCODED: Final = re.compile(r"(?:%[0-9A-Fa-f]{2})+")


def parse_timeout(text: str) -> float:
    """Return a `grpc-timeout` value in seconds. Raise ValueError if it is malformed."""
    match = _TIMEOUT_PATTERN.fullmatch(text)
    if match is None:
        raise ValueError(f"grpc-timeout {text[:40]!r}: expected at most eight digits followed by a unit")
    return int(match[1]) * _SECONDS_PER_UNIT[match[2]]


def format_timeout(timeout_s: float) -> str:
    """Return a `grpc-timeout` value in the finest unit that fits eight digits. An expired timeout becomes 1 ns."""
    for unit in "num":
        count = round(timeout_s / _SECONDS_PER_UNIT[unit])
        if count < 10**8:
            return f"{max(count, 1)}{unit}"
    return f"{min(round(timeout_s), 10**8 - 1)}S"


def is_grpc_content_type(content_type: str) -> bool:
    """Return whether this is `application/grpc`, optionally followed by `+proto` or parameters. gRPC-Web is not."""
    suffix = content_type.lower().removeprefix(CONTENT_TYPE)
    return content_type.lower().startswith(CONTENT_TYPE) and suffix[:1] in ("", "+", ";")


def encode_status_message(message: str) -> str:
    """Return `message` as percent-encoded UTF-8 for the `grpc-message` field."""
    message = message[:MAX_STATUS_MESSAGE_CHARACTERS]
    # `urllib.parse.quote` escapes more than necessary, and some clients display the message without decoding it.
    if not _SAFE_STATUS_MESSAGE.fullmatch(message):
        data = message.encode("utf-8", "replace")
        message = "".join(chr(byte) if 0x20 <= byte <= 0x7E and byte != 0x25 else f"%{byte:02X}" for byte in data)
    # Leading and trailing spaces in a field value are rejected or stripped.
    if message[:1] == " ":
        message = f"%20{message[1:]}"
    if message[-1:] == " ":
        message = f"{message[:-1]}%20"
    return message


def decode_status_message(text: str) -> str:
    """Decode a `grpc-message` value leniently: keep invalid escapes, and replace invalid UTF-8."""
    return _PERCENT_ENCODED.sub(lambda match: bytes.fromhex(match[0].replace("%", "")).decode("utf-8", "replace"), text)


def parse_status(text: str) -> Code:
    """Return the code for a `grpc-status` value, or UNKNOWN if the value is invalid."""
    try:
        return Code(int(text))
    except ValueError:
        return Code.UNKNOWN


def code_from_http_status(status: str) -> Code:
    """Return the code for a response without `grpc-status`, such as an error from a proxy.

    See "HTTP to gRPC Status Code Mapping" in the grpc/grpc repository.
    """
    return _HTTP_STATUS_TO_CODE.get(status, Code.UNKNOWN)


_HTTP_STATUS_TO_CODE: Final = MappingProxyType(
    {
        "400": Code.INTERNAL,
        "401": Code.UNAUTHENTICATED,
        "403": Code.PERMISSION_DENIED,
        "404": Code.UNIMPLEMENTED,
        "429": Code.UNAVAILABLE,
        "502": Code.UNAVAILABLE,
        "503": Code.UNAVAILABLE,
        "504": Code.UNAVAILABLE,
    }
)


def unknown_path_error(path: str, services: frozenset[str]) -> GrpcError:
    """Return the error for an unknown path, with the code and text of the grpc-go version in etcd 3.4.

    `services` holds the names of the services that have at least one method.
    """
    service, slash, method = path.removeprefix("/").rpartition("/")
    if not slash:
        return GrpcError(Code.RESOURCE_EXHAUSTED, f'malformed method name: "{path}"')
    if service in services:
        return GrpcError(Code.UNIMPLEMENTED, f"unknown method {method} for service {service}")
    return GrpcError(Code.UNIMPLEMENTED, f"unknown service {service}")
