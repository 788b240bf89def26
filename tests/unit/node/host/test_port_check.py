"""A node says which of its settings names an address that it cannot have, before it does anything else."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.node import main
from quorate.node.config.address import Address
from quorate.node.config.config import ListenConfig, NodeConfig
from quorate.node.host.port_check import address_problem, listener_problems

HOST = "127.0.0.1"
FREE = Address(HOST, 0)
"""The system chooses one."""


@pytest.fixture
def taken() -> Iterator[Address]:
    """An address at which another program listens."""
    with closing(socket.create_server((HOST, 0))) as server:
        yield Address(*server.getsockname())


def config(folder: Path, **listen: Address) -> NodeConfig:
    everywhere = ListenConfig(FREE, FREE, FREE, FREE)
    return NodeConfig("lab", 0, folder, {0: FREE}, replace(everywhere, **listen), services=("etcd",))


@pytest.mark.parametrize("listener", ["peer", "admin", "etcd"])
def test_a_taken_address_is_named_by_its_setting_and_decides_nothing(
    tmp_path: Path, taken: Address, listener: str, caplog: pytest.LogCaptureFixture
) -> None:
    code = asyncio.run(main._run(config(tmp_path, **{listener: taken})))
    assert code == main.EXIT_FAILED
    assert f"cannot start: listen.{listener} = {taken} is in use by another program" in caplog.text
    assert not (tmp_path / "identity.json").exists() and not (tmp_path / "log").exists()


def test_a_service_that_is_off_needs_no_address(tmp_path: Path, taken: Address) -> None:
    assert listener_problems(config(tmp_path, zookeeper=taken)) == []


def test_every_interface_includes_the_one_that_is_taken(taken: Address) -> None:
    assert address_problem(Address("0.0.0.0", taken.port)) == "is in use by another program"


@pytest.mark.parametrize("host", ["a..b", "192.0.2.1"])
def test_an_address_that_this_machine_cannot_have(host: str) -> None:
    assert (address_problem(Address(host, 2181)) or "").startswith("cannot be used: ")
