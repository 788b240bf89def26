"""Tests that a node checks its listen addresses first at startup, and names the setting of any that it cannot bind."""

from __future__ import annotations

import asyncio
import socket
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from quorate.node import main
from quorate.node.config.address import Address
from quorate.node.config.config import ListenConfig, NodeConfig
from quorate.node.host.port_check import address_problem, listener_problems

HOST = "127.0.0.1"
ANY_PORT = Address(HOST, 0)
"""With port 0, the operating system chooses a free port."""


@pytest.fixture
def used_address() -> Iterator[Address]:
    """Yield an address on which another socket is already listening."""
    with closing(socket.create_server((HOST, 0))) as server:
        yield Address(*server.getsockname())


def config(data_dir: Path, **listen: Address) -> NodeConfig:
    addresses = ListenConfig(listen.pop("peer", ANY_PORT), listen.pop("admin", ANY_PORT), {"etcd": ANY_PORT, **listen})
    return NodeConfig("lab", 0, data_dir, {0: ANY_PORT}, addresses, services=("etcd",))


@pytest.mark.parametrize("listener", ["peer", "admin", "etcd"])
def test_address_in_use_fails_startup_before_any_data_is_written(
    tmp_path: Path, used_address: Address, listener: str, caplog: pytest.LogCaptureFixture
) -> None:
    code = asyncio.run(main._run(config(tmp_path, **{listener: used_address})))
    assert code == main.EXIT_FAILED
    assert f"cannot start: listen.{listener} = {used_address} is in use by another program" in caplog.text
    assert not (tmp_path / "identity.json").exists() and not (tmp_path / "log").exists()


def test_address_of_a_disabled_service_is_not_checked(tmp_path: Path, used_address: Address) -> None:
    node = config(tmp_path, zookeeper=used_address)
    assert listener_problems({name: node.listen.addresses(name) for name in node.listeners()}) == []


def test_every_address_of_a_listener_is_checked(used_address: Address) -> None:
    [problem] = listener_problems({"etcd": [ANY_PORT, used_address]})
    assert problem == f"listen.etcd = {used_address} is in use by another program"


@pytest.mark.skipif(sys.platform != "linux", reason="macOS lets a wildcard and a specific address share a port")
def test_wildcard_address_conflicts_with_a_port_in_use(used_address: Address) -> None:
    assert address_problem(Address("0.0.0.0", used_address.port)) == "is in use by another program"


@pytest.mark.parametrize("host", ["a..b", "192.0.2.1"])
def test_invalid_or_non_local_address_is_reported(host: str) -> None:
    assert (address_problem(Address(host, 2181)) or "").startswith("cannot be used: ")
