"""Tests for caching `RequestInfo` across requests whose headers differ only in the timeout."""

from __future__ import annotations

from types import MappingProxyType

import hpack
import pytest

from quorate.net.grpc.api import UnaryMethod
from quorate.net.grpc.server.request_headers import RequestInfo, get_request_info
from quorate.net.http2.headers import HeaderBlockDecoder, Headers
from quorate.net.http2.limits import Http2Limits

METHODS = MappingProxyType({"/a.B/C": UnaryMethod(lambda call, message: None)})
SERVICES = frozenset({"a.B"})
TIMEOUTS = ("5S", "4999876u", "0n", "4999876u", "soon", "123456789u", "1H")

REQUESTS = {
    "valid": (("content-type", "application/grpc"), ("token", "x"), ("grpc-timeout", "?"), ("token", "y")),
    "unknown method": ((":path", "/a.B/D"), ("content-type", "application/grpc"), ("grpc-timeout", "?")),
    "not gRPC": (("content-type", "text/html"), ("grpc-timeout", "?")),
    "two timeouts": (("content-type", "application/grpc"), ("grpc-timeout", "1S"), ("grpc-timeout", "?")),
}


@pytest.mark.parametrize("fields", REQUESTS.values(), ids=REQUESTS.keys())
def test_cached_request_info_matches_uncached_for_each_timeout(fields: tuple[tuple[str, str], ...]) -> None:
    encoder, decoder = hpack.Encoder(), HeaderBlockDecoder(Http2Limits())
    path = () if fields[0][0] == ":path" else ((":path", "/a.B/C"),)
    for timeout in TIMEOUTS:
        pairs = [
            (name, timeout if value == "?" else value)
            for name, value in ((":method", "POST"), (":scheme", "http"), *path, *fields)
        ]
        headers = decoder.decode(encoder.encode(pairs))
        info = get_request_info(headers, METHODS, SERVICES)
        assert get_request_info(headers, METHODS, SERVICES) is info
        uncached = RequestInfo(Headers([(name.encode(), value.encode()) for name, value in pairs]), METHODS, SERVICES)
        assert all(getattr(info, slot) == getattr(uncached, slot) for slot in RequestInfo.__slots__), timeout


def test_request_info_is_derived_once_for_different_timeouts() -> None:
    encoder, decoder = hpack.Encoder(), HeaderBlockDecoder(Http2Limits())
    shared_infos = set()
    for number in range(300):
        pairs = [(":method", "POST"), (":scheme", "http"), (":path", "/a.B/C"), ("grpc-timeout", f"{number}u")]
        headers = decoder.decode(encoder.encode(pairs))
        assert headers.without_timeout is not None
        get_request_info(headers, METHODS, SERVICES)
        assert isinstance(headers.without_timeout.derived, RequestInfo)
        shared_infos.add(headers.without_timeout.derived)
    assert len(shared_infos) == 1
