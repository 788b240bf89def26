"""Parses and validates the headers of gRPC requests, and encodes response headers and trailers."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from quorate.net.grpc.api import Method, UnaryMethod
from quorate.net.grpc.framing import ENCODINGS, GZIP, IDENTITY
from quorate.net.grpc.headers import (
    CONTENT_TYPE,
    encode_status_message,
    is_grpc_content_type,
    parse_timeout,
    unknown_path_error,
)
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.http2.flow_control import ResponseTemplate
from quorate.net.http2.headers import Headers, encode_headers

_TRANSPORT_HEADERS: Final = frozenset({"connection", "content-length", "host", "te"})
_ACCEPT_ENCODING_FIELD: Final = ("grpc-accept-encoding", f"{IDENTITY},{GZIP}")

RESPONSE_HEADERS: Final = encode_headers([(":status", "200"), ("content-type", CONTENT_TYPE)])
OK_TRAILERS: Final = encode_headers([("grpc-status", "0")])
OK_RESPONSE: Final = ResponseTemplate(RESPONSE_HEADERS, OK_TRAILERS)
OK_TRAILERS_ONLY: Final = encode_headers([(":status", "200"), ("content-type", CONTENT_TYPE), ("grpc-status", "0")])


class RequestInfo:
    """The method, metadata, timeout and encoding of a gRPC request, parsed once and reused for identical headers."""

    __slots__ = (
        "encoding",
        "is_grpc",
        "is_uncompressed_unary",
        "metadata",
        "method",
        "path",
        "rejection",
        "size_bytes",
        "timeout_s",
    )

    def __init__(self, headers: Headers, methods: Mapping[str, Method], services: frozenset[str]) -> None:
        self.path = headers.path
        self.size_bytes = headers.list_bytes
        self.metadata = _extract_metadata(headers)
        self.method = methods.get(headers.path)
        self.is_grpc = is_grpc_content_type(self.metadata.get("content-type", ""))
        self.timeout_s: float | None = None
        self.encoding = IDENTITY
        self.rejection: bytes | None = None
        """For an invalid request, the encoded response to send instead of calling the method."""
        try:
            self._validate(headers, services)
        except GrpcError as error:
            self.rejection = encode_trailers_only(error.code, error.message)
        self.is_uncompressed_unary = type(self.method) is UnaryMethod and self.encoding == IDENTITY
        """Whether the request qualifies for the fast path, which only strips the message prefix."""

    def _validate(self, headers: Headers, services: frozenset[str]) -> None:
        metadata = self.metadata
        content_type = metadata.get("content-type", "")
        if headers.method != "POST":
            reason = f'unexpected method "{headers.method}": gRPC requires POST'
            self.rejection = encode_trailers_only(Code.INTERNAL, reason, http_status="405")
            return
        if not self.is_grpc:
            reason = f'invalid gRPC request content-type "{content_type}"'
            self.rejection = encode_trailers_only(Code.INTERNAL, reason, http_status="415")
            return
        if self.method is None:
            raise unknown_path_error(self.path, services)
        encoding = metadata.get("grpc-encoding", IDENTITY)
        if encoding not in ENCODINGS:
            reason = f'grpc: Decompressor is not installed for grpc-encoding "{encoding}"'
            self.rejection = encode_trailers_only(Code.UNIMPLEMENTED, reason, extra_fields=(_ACCEPT_ENCODING_FIELD,))
            return
        self.encoding = encoding
        timeout = metadata.get("grpc-timeout")
        if timeout is not None:
            self.timeout_s = _parse_timeout_header(timeout)

    def _with_timeout(self, timeout: str, size_bytes: int) -> RequestInfo:
        """Return a copy with a `grpc-timeout`. The original must not have one."""
        info = RequestInfo.__new__(RequestInfo)
        info.path = self.path
        info.size_bytes = size_bytes
        info.metadata = MappingProxyType(self.metadata | {"grpc-timeout": timeout})
        info.method = self.method
        info.timeout_s = None
        info.encoding = self.encoding
        info.is_grpc = self.is_grpc
        info.is_uncompressed_unary = self.is_uncompressed_unary
        info.rejection = self.rejection
        if info.rejection is None:
            try:
                info.timeout_s = _parse_timeout_header(timeout)
            except GrpcError as error:
                info.rejection = encode_trailers_only(error.code, error.message)
        return info


def get_request_info(headers: Headers, methods: Mapping[str, Method], services: frozenset[str]) -> RequestInfo:
    """Return the `RequestInfo` for `headers`, caching it on them.

    Headers that differ only in their timeout share the rest of the parsing.
    """
    info = headers.derived
    if type(info) is not RequestInfo:
        base_headers, timeout = headers.without_timeout, headers.timeout
        if base_headers is None or timeout is None:
            info = RequestInfo(headers, methods, services)
        else:
            info = get_request_info(base_headers, methods, services)._with_timeout(timeout, headers.list_bytes)
        headers.derived = info
    return info


def _parse_timeout_header(timeout: str) -> float:
    """Return a `grpc-timeout` value in seconds. Raise `GrpcError` if it is malformed."""
    try:
        return parse_timeout(timeout)
    except ValueError as error:
        raise GrpcError(Code.INTERNAL, f"malformed {error}") from error


def _extract_metadata(headers: Headers) -> MappingProxyType[str, str]:
    """Return the call's metadata. Binary values are omitted because no service reads them."""
    metadata: dict[str, str] = {}
    for name, value in headers.fields:
        if name in _TRANSPORT_HEADERS or name.endswith("-bin"):
            continue
        existing = metadata.get(name)
        metadata[name] = value if existing is None else f"{existing}, {value}"
    return MappingProxyType(metadata)


def encode_trailers_only(
    code: Code, message: str, *, http_status: str = "200", extra_fields: tuple[tuple[str, str], ...] = ()
) -> bytes:
    """Return the header block of a Trailers-Only response, which carries a status and no messages."""
    fields = [(":status", http_status), ("content-type", CONTENT_TYPE)]
    return encode_headers([*fields, *_status_fields(code, message), *extra_fields])


def encode_trailers(code: Code, message: str) -> bytes:
    """Return the trailer block that ends a response with this status."""
    return encode_headers(_status_fields(code, message))


def _status_fields(code: Code, message: str) -> list[tuple[str, str]]:
    return [("grpc-status", str(int(code))), ("grpc-message", encode_status_message(message))]
