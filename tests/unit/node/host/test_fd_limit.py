"""Tests that a node never accepts more clients than its file descriptor limit allows."""

from __future__ import annotations

import dataclasses
import logging
import resource
from pathlib import Path

import pytest

from quorate.node.config.address import Address
from quorate.node.config.config import LimitsConfig, ListenConfig, NodeConfig
from quorate.node.config.security import TlsConfig
from quorate.node.host.fd_limit import fit_connections_to_fd_limit, max_connections_for

CONFIG = NodeConfig(
    "paris",
    0,
    Path("unused"),
    {0: Address("127.0.0.1", 1)},
    ListenConfig(Address("127.0.0.1", 1), clients={"etcd": Address("0.0.0.0", 2379)}),
    services=("zookeeper",),
)
"""A node on which no other service can be enabled: etcd would be unprotected, and objects have no code."""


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


def with_connections(count: int) -> NodeConfig:
    return dataclasses.replace(CONFIG, limits=LimitsConfig(max_connections=count))


def test_soft_limit_is_raised_until_all_connections_fit(limits: list[int]) -> None:
    limits[1] = 1 << 20
    config = with_connections(10_000)
    assert fit_connections_to_fd_limit(config) is config
    assert limits == [65_536, 1 << 20]
    config = with_connections(500_000)
    assert fit_connections_to_fd_limit(config) is config
    assert limits == [500_384, 1 << 20]
    config = with_connections(100)
    assert fit_connections_to_fd_limit(config) is config
    assert limits == [500_384, 1 << 20]


@pytest.mark.parametrize("soft", [1024, resource.RLIM_INFINITY])
def test_unlimited_hard_limit_leaves_the_config_unchanged(limits: list[int], soft: int) -> None:
    limits[:] = [soft, resource.RLIM_INFINITY]
    config = with_connections(1_000_000)
    assert fit_connections_to_fd_limit(config) is config


def test_max_connections_is_lowered_with_a_warning(limits: list[int], caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        fitted = fit_connections_to_fd_limit(with_connections(10_000))
    assert limits == [4096, 4096]
    assert fitted == with_connections(3712)
    (line,) = caplog.messages
    for part in ("limits.max_connections = 10000", "4096 files", "3712 clients", "ulimit -n", "LimitNOFILE=", "10384"):
        assert part in line


def test_descriptors_are_divided_among_services(limits: list[int], caplog: pytest.LogCaptureFixture) -> None:
    config = dataclasses.replace(with_connections(10_000), services=("zookeeper", "etcd"))
    with caplog.at_level(logging.WARNING):
        assert fit_connections_to_fd_limit(config).limits.max_connections == 1856
    assert "20384" in caplog.text
    limits[1] = 20_384
    assert fit_connections_to_fd_limit(config) is config


def test_service_that_can_be_enabled_later_has_a_share(limits: list[int]) -> None:
    config = dataclasses.replace(with_connections(10_000), insecure=("etcd",))
    assert fit_connections_to_fd_limit(config).limits.max_connections == 1856


def test_descriptors_are_reserved_for_tls_handshakes(limits: list[int]) -> None:
    """Unauthenticated clients can start 1,000 handshakes per listener, which could leave no descriptors for the WAL."""
    tls = TlsConfig(Path("cert"), Path("key"), ca=Path("ca"))
    limits[1] = 20_000
    for settings, expected in (
        ({"tls_overrides": {"peer": tls}}, 20_000 - 1_384),
        ({"tls": tls}, (20_000 - 4_384) // 2),
    ):
        config = dataclasses.replace(with_connections(50_000), **settings)
        assert fit_connections_to_fd_limit(config).limits.max_connections == expected


def test_current_limit_is_used_if_it_cannot_be_raised(limits: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(_: int, pair: tuple[int, int]) -> None:
        raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr(resource, "setrlimit", reject)
    assert fit_connections_to_fd_limit(with_connections(10_000)) == with_connections(640)
    assert limits == [1024, 4096]


def test_clients_get_half_of_a_very_low_limit() -> None:
    assert [max_connections_for(limit) for limit in (2, 64, 256, 1024)] == [1, 32, 128, 640]


def test_unreported_system_limit_is_found_by_probing(limits: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS the hard limit is reported as unlimited, but values above 10,240 are rejected."""
    limits[:] = [256, resource.RLIM_INFINITY]
    original = resource.setrlimit

    def reject_high_limit(resource_id: int, pair: tuple[int, int]) -> None:
        if pair[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")
        original(resource_id, pair)

    monkeypatch.setattr(resource, "setrlimit", reject_high_limit)
    assert fit_connections_to_fd_limit(with_connections(10_000)) == with_connections(8192 - 384)
    assert limits[0] == 8192
