"""Parses and encodes common HTTP/1.1 messages without h11, which takes four times as long.

A message is *simple* if it arrived complete in one read, with nothing after it, and contains nothing that another
parser could interpret differently. All other messages are left to h11.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from http import HTTPStatus
from types import MappingProxyType
from typing import Final

from quorate.net.http1.messages import CONNECTION_CLOSE, Response

_FIELD_LINES: Final = re.compile(rb"(?:\r\n[!#$%&'*+.^_`|~0-9A-Za-z-]+:[ -~]*)+")
_REQUEST_LINE: Final = re.compile(rb"(GET|POST|PUT|DELETE) ([!-~]+) HTTP/1\.1")
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.1 ([2-5][0-9][0-9]) [ -~]*")
_SLOW_PATH_HEADERS: Final = frozenset({"expect", "te", "trailer", "transfer-encoding", "upgrade"})
"""Header fields that affect the protocol or the framing of the body."""
_SIMPLE_CONNECTION_OPTIONS: Final = frozenset({"close", "keep-alive"})
_STATUS_LINES: Final = MappingProxyType({status: f"HTTP/1.1 {status.value} {status.phrase}" for status in HTTPStatus})
_CONTENT_LENGTH: Final = re.compile(r"[0-9]{1,9}")


class SimpleRequestParser:
    """A fast path that parses one connection's common HTTP/1.1 requests without h11, caching repeated headers.

    Connections that send identical headers usually share one mapping, so callers can cache what they parse from it
    by its identity. They must not cache the result of a security check.
    """

    def __init__(self, max_head_bytes: int) -> None:
        self._max_head_bytes = max_head_bytes
        self._raw_fields = b""
        self._headers: Mapping[str, str] = {}
        self._content_length = 0
        self.wants_close = False
        """Whether the request that `parse` has just returned is the last one on its connection."""

    def parse(self, data: bytes) -> tuple[str, str, Mapping[str, str], bytes] | None:
        """Return (method, target, headers by lowercase name, body), or None if the request is not simple."""
        end = data.find(b"\r\n\r\n", 0, self._max_head_bytes)
        start = data.find(b"\r\n", 0, end + 2)
        match = _REQUEST_LINE.fullmatch(data, 0, start) if 0 <= start < end else None
        if match is None:
            return None
        fields = data[start:end]
        if fields != self._raw_fields:
            headers = _parse_fields(fields)
            if headers is None or "host" not in headers:
                return None
            option = headers.get("connection", "keep-alive").lower()
            if option not in _SIMPLE_CONNECTION_OPTIONS:
                return None
            self.wants_close = option == "close"
            self._raw_fields, self._headers, self._content_length = (
                fields,
                headers,
                int(headers.get("content-length", "0")),
            )
        if self._content_length != len(data) - end - 4:
            return None
        method, target = match.groups()
        return method.decode("ascii"), target.decode("ascii"), self._headers, data[end + 4 :]


def parse_simple_response(data: bytes) -> tuple[int, Mapping[str, str], bytes] | None:
    """Return (status, headers by lowercase name, body), or None if the response is not simple.

    The caller must honor a `connection` header, which is `close` or `keep-alive` in any letter case.
    """
    end = data.find(b"\r\n\r\n")
    start = data.find(b"\r\n", 0, end + 2)
    match = _STATUS_LINE.fullmatch(data, 0, start) if 0 <= start < end else None
    headers = _parse_fields(data[start:end]) if match is not None else None
    if match is None or headers is None or headers.get("content-length") != str(len(data) - end - 4):
        return None
    if headers.get("connection", "close").lower() not in _SIMPLE_CONNECTION_OPTIONS:
        return None
    return int(match[1]), headers, data[end + 4 :]


@lru_cache(maxsize=64)
def _parse_fields(fields: bytes) -> Mapping[str, str] | None:
    """Parse field lines that each start with CRLF. Return None if a field is repeated or not simple."""
    if _FIELD_LINES.fullmatch(fields) is None:
        return None
    lines = fields.decode("ascii").split("\r\n")[1:]
    headers = {}
    for line in lines:
        name, _, value = line.partition(":")
        headers[name.lower()] = value.strip(" ")
    is_simple = len(headers) == len(lines) and headers.keys().isdisjoint(_SLOW_PATH_HEADERS)
    return headers if is_simple and _CONTENT_LENGTH.fullmatch(headers.get("content-length", "0")) is not None else None


def encode_head(start_line: str, headers: Iterable[tuple[str, str]]) -> bytes:
    """Encode a start line and header fields. Raise ValueError if any of them contains a line break."""
    lines = [start_line, *(f"{name}: {value}" for name, value in headers)]
    head = "\r\n".join(lines)
    if head.count("\n") >= len(lines) or head.count("\r") >= len(lines):
        names = [line.partition(":")[0] for line in lines if "\n" in line or "\r" in line]
        raise ValueError(f"HTTP header contains a line break: {names}")  # Values may be secret.
    return f"{head}\r\n\r\n".encode("latin-1")


def encode_simple_response(response: Response, is_last: bool = False) -> bytes:
    """Encode a response. With `is_last`, it tells the client that the connection closes."""
    prefix = _response_prefix(response.status, response.content_type, response.headers)
    close = b"Connection: close\r\n" if is_last and CONNECTION_CLOSE not in response.headers else b""
    return b"%bcontent-length: %d\r\n%b\r\n%b" % (prefix, len(response.body), close, response.body)


def encode_chunked_head(content_type: str, headers: tuple[tuple[str, str], ...]) -> bytes:
    """Encode the head of a successful response whose body follows in chunks."""
    return _response_prefix(HTTPStatus.OK, content_type, headers) + b"Transfer-Encoding: chunked\r\n\r\n"


def encode_chunk(data: bytes) -> bytes:
    """Encode one chunk of a body. An empty chunk ends the body (RFC 9112, section 7.1)."""
    return b"%x\r\n%b\r\n" % (len(data), data)


@lru_cache(maxsize=256)
def _response_prefix(status: HTTPStatus, content_type: str, extra_headers: tuple[tuple[str, str], ...]) -> bytes:
    """Return the response head without its framing field. Raise ValueError if a field contains a line break."""
    # Headers that hold an index or a token rarely repeat, so this is written for speed although it is cached.
    head = f"{_STATUS_LINES[status]}\r\ncontent-type: {content_type}\r\n"
    for name, value in extra_headers:
        head += f"{name}: {value}\r\n"
    if not head.count("\n") == head.count("\r") == len(extra_headers) + 2:
        encode_head("", (("content-type", content_type), *extra_headers))  # This raises the error.
    return head.encode("latin-1")
