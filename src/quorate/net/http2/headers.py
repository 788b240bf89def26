"""Encodes HTTP/2 header blocks statelessly, and decodes, validates and caches received ones."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TypeVar

from hpack import HPACKError, OversizedHeaderListError
from hpack.hpack import encode_integer
from hpack.table import HeaderTable

from quorate.net.http2.errors import ErrorCode, ProtocolError
from quorate.net.http2.hpack_fast_path import FIELD_OVERHEAD_BYTES, Field, HpackDecoder, header_list_bytes
from quorate.net.http2.limits import Http2Limits

_match_field_name = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+").fullmatch
"""Matches an RFC 9110 token without uppercase letters (RFC 9113, section 8.2.1)."""
_WHITESPACE = (b" ", b"\t")
_match_content_length = re.compile(rb"[0-9]{1,15}").fullmatch
_PSEUDO_HEADERS = frozenset({b":method", b":scheme", b":authority", b":path", b":status"})
_CONNECTION_SPECIFIC_FIELDS = frozenset(
    {b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"}
)
"""Connection-specific fields are malformed in HTTP/2 (section 8.2.2)."""
_TIMEOUT_FIELD = b"grpc-timeout"
_MAX_CACHE_ENTRIES = 256
_MAX_CACHE_BYTES = 32 << 10
"""Measured as header list size. The actual memory use is three times as high, per connection, even while it is idle."""
_MAX_CACHE_ENTRY_BYTES = 8 << 10
"""Larger header blocks are not cached."""


class Headers:
    """An immutable, decoded and validated HTTP/2 header list, which is compared and hashed by identity.

    Repeated headers yield the same object, so the application can cache its own parsing result in `derived`, which this
    package never reads. Clients that use `grpc-timeout` send a different value with each request, so see also
    `without_timeout`.
    """

    __slots__ = (
        "authority",
        "content_length",
        "derived",
        "fields",
        "is_request",
        "is_response",
        "is_trailers",
        "list_bytes",
        "method",
        "path",
        "scheme",
        "status",
        "timeout",
        "without_timeout",
    )

    method: str
    """This and the other pseudo-header fields are "" if absent."""
    scheme: str
    authority: str
    path: str
    status: str
    fields: tuple[tuple[str, str], ...]
    """The regular fields in order, with lowercase names and values decoded as ISO 8859-1 (one character per byte)."""
    content_length: int
    """The declared Content-Length, or -1 if absent."""
    list_bytes: int
    """The header list size as defined for SETTINGS_MAX_HEADER_LIST_SIZE."""
    is_request: bool
    """Whether the list is well-formed for a request (RFC 9113, section 8). The next two flags are analogous."""
    is_response: bool
    is_trailers: bool
    timeout: str | None
    """The value of the last `grpc-timeout` field, if any."""
    without_timeout: Headers | None
    """The same headers without their single `grpc-timeout` field, shared by all requests that differ only in that
    field. None if there is no such field or it is unusual in any way.
    """
    derived: object

    def __init__(self, raw_fields: list[Field]) -> None:
        pseudo: dict[bytes, bytes] = {}
        fields: list[tuple[str, str]] = []
        content_lengths: set[bytes] = set()
        is_well_formed = True
        self.timeout = None
        for name, value in raw_fields:
            if name[:1] == b":":
                is_well_formed &= name in _PSEUDO_HEADERS and name not in pseudo and not fields
                pseudo[name] = value
            else:
                is_well_formed &= _match_field_name(name) is not None and name not in _CONNECTION_SPECIFIC_FIELDS
                is_well_formed &= name != b"te" or value.lower() == b"trailers"
                if name == b"content-length":
                    content_lengths.add(value)
                elif name == _TIMEOUT_FIELD:
                    self.timeout = value.decode("latin-1")
                fields.append((name.decode("latin-1"), value.decode("latin-1")))
            is_well_formed &= _is_valid_value(value)
        self.content_length = -1
        for length in content_lengths:
            is_well_formed &= len(content_lengths) == 1 and _match_content_length(length) is not None
            self.content_length = int(length) if is_well_formed else -1
        self.fields = tuple(fields)
        self.list_bytes = header_list_bytes(raw_fields)
        self.without_timeout = None
        self.derived = None
        self.method = pseudo.get(b":method", b"").decode("latin-1")
        self.scheme = pseudo.get(b":scheme", b"").decode("latin-1")
        self.authority = pseudo.get(b":authority", b"").decode("latin-1")
        self.path = pseudo.get(b":path", b"").decode("latin-1")
        self.status = pseudo.get(b":status", b"").decode("latin-1")
        # CONNECT has no scheme or path. Tunnels are not supported, so it is rejected like any other request without
        # them.
        has_request_pseudo_headers = bool(self.method and self.scheme and self.path) and b":status" not in pseudo
        self.is_request = is_well_formed and has_request_pseudo_headers
        self.is_response = is_well_formed and pseudo.keys() == {b":status"} and _is_valid_status(self.status)
        self.is_trailers = is_well_formed and not pseudo


def _with_timeout(base: Headers, index: int, timeout: bytes) -> Headers:
    """Return a copy of `base` with a `grpc-timeout` field inserted at `index`.

    This is much cheaper than validating the whole list again, and one well-formed field does not affect the others.
    """
    headers = Headers.__new__(Headers)
    headers.method = base.method
    headers.scheme = base.scheme
    headers.authority = base.authority
    headers.path = base.path
    headers.status = base.status
    headers.content_length = base.content_length
    headers.is_request = base.is_request
    headers.is_response = base.is_response
    headers.is_trailers = base.is_trailers
    headers.list_bytes = base.list_bytes + len(_TIMEOUT_FIELD) + len(timeout) + FIELD_OVERHEAD_BYTES
    headers.timeout = text = timeout.decode("latin-1")
    fields = list(base.fields)
    fields.insert(index, ("grpc-timeout", text))
    headers.fields = tuple(fields)
    headers.without_timeout = base
    headers.derived = None
    return headers


def _is_valid_value(value: bytes) -> bool:
    """Validate a field value (section 8.2.1). A regular expression would be 100 times slower on long values."""
    return not (
        b"\0" in value or b"\r" in value or b"\n" in value or value[:1] in _WHITESPACE or value[-1:] in _WHITESPACE
    )


def _is_valid_status(text: str) -> bool:
    """Return whether `text` is a three-digit status other than 101, which HTTP/2 does not support (section 8.6)."""
    return len(text) == 3 and text.isascii() and text.isdigit() and text[0] != "0" and text != "101"


K = TypeVar("K", bytes, tuple[Field, ...])


class _HeadersCache(dict[K, Headers]):
    """A bounded cache of `Headers` by header block or field list, which is cleared when it is full."""

    def __init__(self) -> None:
        super().__init__()
        self._size_bytes = 0

    def put(self, key: K, headers: Headers, size: int) -> None:
        if size > _MAX_CACHE_ENTRY_BYTES:
            return
        if len(self) >= _MAX_CACHE_ENTRIES or self._size_bytes > _MAX_CACHE_BYTES:
            self.reset()
        self[key] = headers
        self._size_bytes += size

    def reset(self) -> None:
        self.clear()
        self._size_bytes = 0


class HeaderBlockDecoder:
    """Decodes the header blocks of one HTTP/2 connection into `Headers`, with caching.

    `block_cache` holds only blocks that were decoded with the current dynamic table and did not modify it.
    """

    def __init__(self, limits: Http2Limits) -> None:
        # A slightly oversized list only fails its stream, because the caller checks `Headers.list_bytes`. At this
        # higher limit decoding stops, which fails the connection.
        self._max_list_bytes = 2 * limits.max_header_list_bytes
        self._decoder = HpackDecoder(self._max_list_bytes)
        self._list_cache: _HeadersCache[tuple[Field, ...]] = _HeadersCache()
        self.block_cache: _HeadersCache[bytes] = _HeadersCache()

    def decode(self, block: bytes) -> Headers:
        """Decode a complete header block. Raise `ProtocolError` if it is invalid or far too large."""
        headers = self.block_cache.get(block)
        if headers is not None:
            return headers
        decoder = self._decoder
        previous_changes = decoder.table_changes
        try:
            fields, last_literal = decoder.decode(block)
        except OversizedHeaderListError as error:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "header list too long") from error
        except HPACKError as error:
            raise ProtocolError(ErrorCode.COMPRESSION_ERROR, "header block cannot be decoded") from error
        if last_literal >= 0 and fields[last_literal][0] == _TIMEOUT_FIELD:
            headers = self._from_fields_with_timeout(fields, last_literal)
        else:
            headers = self._from_fields(fields)
        if headers.list_bytes > self._max_list_bytes:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "header list too long")
        if decoder.table_changes != previous_changes:
            self.block_cache.reset()
        else:
            self.block_cache.put(block, headers, len(block) + headers.list_bytes)
        return headers

    def _from_fields(self, fields: list[Field]) -> Headers:
        """Return the `Headers` for a field list, from the cache if possible.

        Raise `ProtocolError` if it is too large.
        """
        key = tuple(fields)
        headers = self._list_cache.get(key)
        if headers is None:
            # Check the size before doing any work, because a few indexes can expand to a huge list.
            if header_list_bytes(fields) > self._max_list_bytes:
                raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "header list too long")
            headers = Headers(fields)
            self._list_cache.put(key, headers, headers.list_bytes)
        return headers

    def _from_fields_with_timeout(self, fields: list[Field], index: int) -> Headers:
        """Return the `Headers` for a list with `grpc-timeout` at `index`.

        The cached result for the other fields is reused.
        """
        timeout = fields.pop(index)[1]
        base = self._from_fields(fields)
        pseudo_count = len(fields) - len(base.fields)
        if base.is_request and base.timeout is None and index >= pseudo_count and _is_valid_value(timeout):
            return _with_timeout(base, index - pseudo_count, timeout)
        fields.insert(index, (_TIMEOUT_FIELD, timeout))
        return self._from_fields(fields)


def encode_headers(pairs: Iterable[tuple[str, str]]) -> bytes:
    """Encode a header block that can be reused on any connection.

    It uses only the static table and literals without indexing.

    Values are encoded as ISO 8859-1. Pseudo-header fields must come first.
    """
    block = bytearray()
    for name_text, value_text in pairs:
        name, value = name_text.encode("ascii"), value_text.encode("latin-1")
        assert _match_field_name(name.removeprefix(b":")) and _is_valid_value(value), (
            f"invalid header field {name_text!r}"
        )
        first_index, indexes = HeaderTable.STATIC_TABLE_MAPPING.get(name, (0, {}))
        if value in indexes:
            field = encode_integer(indexes[value], 7)
            field[0] |= 0x80
            block += field
            continue
        block += encode_integer(first_index, 4)
        if not first_index:
            block += encode_integer(len(name), 7) + name
        block += encode_integer(len(value), 7) + value
    return bytes(block)
