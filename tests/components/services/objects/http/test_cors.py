"""Tests for the CORS headers of the objects HTTP API."""

from __future__ import annotations

import http.client
from typing import Any
from urllib.parse import urlsplit

import pytest

import quorate
from tests.support.deadlines import scaled
from tests.support.objects.http_api import Jar

SHOP = "https://shop.example"
ALLOW_ORIGIN = "access-control-allow-origin"
PREFLIGHT = {"access-control-request-method": "POST", "access-control-request-headers": "authorization,content-type"}


def connect(server: quorate.Server) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(urlsplit(server.objects).netloc, timeout=scaled(30))


def send(
    connection: http.client.HTTPConnection, method: str, path: str, body: bytes = b"", **headers: str
) -> http.client.HTTPResponse:
    connection.request(method, path, body, {"content-type": "application/json", **headers})
    response = connection.getresponse()
    response.read()
    return response


def test_cors_is_off_by_default() -> None:
    with quorate.Server(objects=[Jar]) as server:
        connection = connect(server)
        response = send(connection, "OPTIONS", "/jar/a/put", b"", origin=SHOP, **PREFLIGHT)
        assert (response.status, response.headers[ALLOW_ORIGIN]) == (405, None)
        connection.close()


def test_only_listed_origins_may_read_responses_and_errors() -> None:
    with quorate.Server(objects=[Jar], settings={"objects.cors_origins": [SHOP]}) as server:
        connection = connect(server)
        for origin, allowed, preflight_status in ((SHOP, SHOP, 200), (f"{SHOP}.evil", None, 403)):
            response = send(connection, "OPTIONS", "/jar/a/put", b"", origin=origin, **PREFLIGHT)
            assert (response.status, response.headers[ALLOW_ORIGIN]) == (preflight_status, allowed)
            assert response.headers["access-control-allow-headers"] == (allowed and "authorization,content-type")
            for path, body, status in (("put", b'{"count":1}', 200), ("take", b'{"count":9}', 409), ("a/b", b"", 404)):
                response = send(connection, "POST", f"/jar/a/{path}", body, origin=origin)
                assert (response.status, response.headers[ALLOW_ORIGIN]) == (status, allowed)
                assert response.headers["vary"] == "origin"
        large = {"origin": SHOP, "expect": "100-continue", "content-length": str(2 << 20)}
        response = send(connection, "POST", "/jar/a/put", b"", **large)
        assert (response.status, response.headers[ALLOW_ORIGIN]) == (413, SHOP)
        assert "quorate-token" in response.headers["access-control-expose-headers"]
        connection.close()


@pytest.mark.parametrize(
    "settings",
    [
        {"objects.cors_origins": [f"{SHOP}/"]},
        {"objects.cors_origins": ["null"]},
        {"objects.cors_origins": ["*"], "objects.cors_allow_credentials": True},
    ],
)
def test_useless_or_unsafe_settings_are_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r"objects\.cors_\w+.*must"):
        quorate.Server(objects=[Jar], settings=settings)
