"""Tests the decisions of the outbound policy."""

from __future__ import annotations

import socket
from contextlib import nullcontext

import pytest

from quorate.common.security.local_address import is_local_address
from quorate.common.security.outbound_policy import (
    ClusterListener,
    DestinationRefused,
    OutboundPolicy,
    parse_destination,
)

POLICY = OutboundPolicy(
    listeners=(
        ClusterListener(4181, ("127.0.0.1",)),
        ClusterListener(4182, ("::1",)),
        ClusterListener(2379, ("127.0.0.1",), is_wildcard=True),
        ClusterListener(8000, ("remote.example", "203.0.113.2"), is_wildcard=True),
        ClusterListener(8000, ("down.example",), is_wildcard=True),
    ),
    deny=tuple(map(parse_destination, ["LB.example:443", "198.51.100.0/24", "[2001:db8::/32]:80"])),
    exempt=tuple(map(parse_destination, ["169.254.1.1:8080", "[::ffff:198.51.100.7]"])),
)
RESOLVED = {"remote.example": ["203.0.113.1"], "lb.example": ["203.0.113.9"]}


@pytest.mark.parametrize(
    ("port", "refused", "allowed"),
    [
        (4181, "127.0.0.1 0.0.0.0 ::ffff:127.0.0.1 ::ffff:0:0 ::ffff:7f00:1%1", "127.0.0.2 10.0.0.1"),
        (4182, "::1 :: ::1%1", "127.0.0.1"),
        (2379, "127.9.9.9 ::1 fe80::1%1", "203.0.113.1"),
        (8000, "203.0.113.1 203.0.113.2 64:ff9b::cb00:7101", "127.0.0.1 203.0.113.3"),
        (80, "169.254.169.254 ::ffff:a9fe:a9fe 64:ff9b::a9fe:a9fe fd00:ec2::254 fe80::a9fe:a9fe%2", "127.0.0.1"),
        (80, "100.100.100.200 169.254.1.1 198.51.100.1 2001:db8::1", "198.51.100.7 203.0.113.9"),
        (80, "64:ff9b:1::a9fe:a9fe 64:ff9b:1:fffe::a9fe:a9fe", "64:ff9b:1::cb00:7109"),
        (443, "203.0.113.9", "2001:db8::1"),
        (8080, "169.254.170.2", "169.254.1.1"),
    ],
)
def test_decision_depends_on_the_address_and_the_port(port: int, refused: str, allowed: str) -> None:
    resolved = {name: RESOLVED.get(name, []) for name in POLICY.names_to_resolve(port)}
    for address in refused.split():
        with pytest.raises(DestinationRefused, match=r"outbound\.exempt"):
            POLICY.check("any.example", address, port, resolved, is_local_address)
    for address in allowed.split():
        assert POLICY.check("any.example", address, port, resolved, is_local_address) == address


def test_wildcard_covers_the_address_of_a_network_interface() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        if probe.connect_ex(("203.0.113.1", 9)):
            pytest.skip("this machine has no default route")
        address = probe.getsockname()[0]
    with pytest.raises(DestinationRefused):
        POLICY.check(address, address, 2379, {}, is_local_address)


@pytest.mark.parametrize("port", [4181, 4180])
def test_allow_list_does_not_lift_a_refusal(port: int) -> None:
    policy = OutboundPolicy(POLICY.listeners, allow_list=("127.0.0.0/8",))
    with pytest.raises(DestinationRefused) if port == 4181 else nullcontext():
        policy.check("127.0.0.1", "127.0.0.1", port, {}, is_local_address)


@pytest.mark.parametrize("text", ["", "::1", "a:0", "a:65536", "http://a", "*.example", "[a]", "10.0.0.0/33", "1.2.3"])
def test_invalid_destination_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"invalid|IPv4"):
        parse_destination(text)
