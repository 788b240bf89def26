"""Tests of the host names and origins that an HTTP listener serves."""

from __future__ import annotations

import pytest

from quorate.net.http1.messages import Request
from quorate.net.http1.rebinding import HostPolicy

POLICY = HostPolicy("x.allowed_hosts", ["Shop.example"], lambda name: name == "db1")


def request(server_host: str = "", **headers: str) -> Request:
    fields = {name.replace("_", "-"): value for name, value in headers.items()}
    return Request("GET", "/", headers=fields, server_host=server_host)


def test_only_known_names_and_addresses_are_served() -> None:
    assert POLICY.host_problem(request()) is None
    for host in ("shop.example", "SHOP.example.:8443", "db1:1", "localhost", "a.localhost:1", "[::1]:1", "10.0.0.1"):
        assert POLICY.host_problem(request(host=host)) is None, host
    for host in ("a.shop.example", "shop.example.evil", "localhost.evil", "127.0.0.1.evil", "evil@db1", "a!b", "[", ""):
        assert "x.allowed_hosts" in (POLICY.host_problem(request(host=host, x_forwarded_host="db1")) or ""), host


@pytest.mark.parametrize(
    ("listen", "allowed", "protected"),
    [
        (["127.0.0.2", "::1"], [], ["127.0.0.2", "::1"]),
        (["10.0.0.1", "127.0.0.1"], [], ["127.0.0.1"]),
        (["10.0.0.1"], [], []),
        (["10.0.0.1"], ["shop.example"], ["10.0.0.1"]),
    ],
)
def test_loopback_addresses_are_always_protected(listen: list[str], allowed: list[str], protected: list[str]) -> None:
    policy = HostPolicy("x", allowed, addresses=[(host, 80) for host in listen])
    assert [host for host in listen if policy.host_problem(request(host, host="evil.example"))] == protected


@pytest.mark.parametrize(
    ("host", "origin", "site", "is_allowed"),
    [
        ("shop.example", "https://shop.example", "", True),
        ("shop.example:443", "https://shop.example", "", True),
        ("shop.example", "https://shop.example:8443", "same-origin", True),
        ("shop.example", "https://shop.example:8443", "same-site", False),
        ("shop.example", "http://shop.example:8080", "", False),
        ("127.0.0.1:4181", "https://evil.example", "same-origin", False),
        ("", "null", "", False),
    ],
)
def test_origin_must_be_that_of_the_proxy(host: str, origin: str, site: str, is_allowed: bool) -> None:
    assert (POLICY.origin_problem(request(host=host, origin=origin, sec_fetch_site=site)) is None) == is_allowed
