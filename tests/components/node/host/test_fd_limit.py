"""Tests that a node never accepts more clients than its file descriptor limit allows."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import resource
from pathlib import Path
from typing import Any

import pytest

from quorate.common.security.principal import ANONYMOUS
from quorate.net.server.connection_budget import ConnectionBudget
from quorate.node.config.address import Address
from quorate.node.config.config import LimitsConfig, ListenConfig, NodeConfig
from quorate.node.config.security import TlsConfig
from quorate.node.host.fd_limit import FdLimit, extra_peer_fds, max_connections_for
from quorate.services.registry import SERVICES
from tests.support.net.fake_connection import FakeConnection

CONFIG = NodeConfig(
    "paris",
    0,
    Path("unused"),
    {0: Address("127.0.0.1", 1)},
    ListenConfig(Address("127.0.0.1", 1)),
    services=("zookeeper",),
)


@pytest.fixture
def limits(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Fake the process's file descriptor limits, and return them as a mutable [soft, hard] list."""
    fake_limits = [1024, 4096]

    def set_limit(_: int, pair: tuple[int, int]) -> None:
        assert pair[1] == fake_limits[1]
        if resource.RLIM_INFINITY != fake_limits[1] < pair[0]:
            raise ValueError("current limit exceeds maximum limit")
        fake_limits[0] = pair[0]

    monkeypatch.setattr(resource, "getrlimit", lambda _: tuple(fake_limits))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    return fake_limits


def with_connections(count: int, **settings: Any) -> NodeConfig:
    return dataclasses.replace(CONFIG, limits=LimitsConfig(max_connections=count), **settings)


def allowed(config: NodeConfig) -> int:
    """Start the configured services as a node does, and return the connection limit of the first one."""

    async def start() -> int:
        budget = ConnectionBudget(FdLimit(config).client_capacity)
        shares = [budget.add(name) for name in config.services]
        await asyncio.sleep(0)
        return shares[0].limit(config.limits.max_connections)

    return asyncio.run(start())


def test_soft_limit_is_raised_until_the_connections_of_all_services_fit(limits: list[int]) -> None:
    limits[1] = 1 << 20
    for count, soft in ((10_000, 65_536), (200_000, 200_000 * len(SERVICES) + 384)):
        assert allowed(with_connections(count)) == count
        assert limits == [soft, 1 << 20]
    assert allowed(with_connections(100)) == 100
    assert limits == [soft, 1 << 20]


@pytest.mark.parametrize("soft", [1024, resource.RLIM_INFINITY])
def test_unlimited_hard_limit_allows_all_connections(limits: list[int], soft: int) -> None:
    limits[:] = [soft, resource.RLIM_INFINITY]
    assert allowed(with_connections(1_000_000)) == 1_000_000


def test_max_connections_is_lowered_with_a_warning(limits: list[int], caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        assert allowed(with_connections(10_000)) == 3712
    assert limits == [4096, 4096]
    (line,) = caplog.messages
    for part in ("limits.max_connections = 10000", "4096 files", "3712 clients", "ulimit -n", "LimitNOFILE=", "10384"):
        assert part in line


def test_descriptors_are_divided_among_services(limits: list[int], caplog: pytest.LogCaptureFixture) -> None:
    config = with_connections(10_000, services=("zookeeper", "etcd"))
    with caplog.at_level(logging.WARNING):
        assert allowed(config) == 1856
        limits[1] = 20_384
        assert allowed(config) == 10_000
    (line,) = caplog.messages
    assert "20384" in line


def test_service_that_starts_later_gets_only_free_descriptors() -> None:
    budget = ConnectionBudget(lambda names: 100)
    first = budget.add("first")
    assert first.limit(1_000) == 100
    connections = [FakeConnection(f"10.0.0.1:{port}") for port in range(90)]
    assert all(first.admit(connection, ANONYMOUS, 1_000) for connection in connections)
    second = budget.add("second")
    assert (first.limit(1_000), second.limit(1_000)) == (50, 10)
    for connection in connections[20:]:
        first.remove(connection)
    assert (first.limit(1_000), second.limit(1_000), second.limit(30)) == (50, 50, 30)
    budget.remove("second")
    assert first.limit(1_000) == 100


def test_descriptors_are_reserved_for_tls_handshakes(limits: list[int]) -> None:
    """Unauthenticated clients can start 1,000 handshakes per listener, which could leave no descriptors for the WAL."""
    tls = TlsConfig(Path("cert"), Path("key"), ca=Path("ca"))
    limits[1] = 20_000
    assert allowed(with_connections(50_000, tls_overrides={"peer": tls})) == 20_000 - 1_384
    assert allowed(with_connections(50_000, tls=tls)) == 20_000 - 3_384


def test_current_limit_is_used_if_it_cannot_be_raised(limits: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_: int, pair: tuple[int, int]) -> None:
        raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "setrlimit", reject)
    assert allowed(with_connections(10_000)) == 640
    assert limits == [1024, 4096]


def test_clients_get_half_of_a_very_low_limit() -> None:
    assert [max_connections_for(limit) for limit in (2, 64, 256, 1024)] == [1, 32, 128, 640]


def test_clients_leave_room_for_the_peers_of_a_large_cluster() -> None:
    budget = ConnectionBudget(lambda _: 640)
    share = budget.add("objects")
    budget.reserved = lambda: extra_peer_fds(9)
    assert share.limit(1_000) == 640
    budget.reserved = lambda: extra_peer_fds(100)
    assert share.limit(1_000) == 458


def test_unreported_system_limit_is_found_by_probing(limits: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS the hard limit is reported as unlimited, but values above 10,240 are rejected."""
    limits[:] = [256, resource.RLIM_INFINITY]
    original = resource.setrlimit

    def reject_high_limit(resource_id: int, pair: tuple[int, int]) -> None:
        if pair[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        original(resource_id, pair)

    monkeypatch.setattr(resource, "setrlimit", reject_high_limit)
    assert allowed(with_connections(10_000)) == 8192 - 384
    assert limits[0] == 8192
