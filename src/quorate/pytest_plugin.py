"""The pytest fixtures `simulate` (docs/simulation_own.md), `quorate_server` and `quorate_cluster` (docs/testing.md).

pytest imports this module at its start wherever Quorate is installed, so all else is imported when a test asks for a
fixture, and no sooner.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, NoReturn

import pytest

if TYPE_CHECKING:
    from quorate.simulation.user.runner import Simulate
    from quorate.testing.cluster import Cluster
    from quorate.testing.server import Server


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("quorate", "simulation (quorate)")
    group.addoption("--simulate-seed", type=int, metavar="N", help="run `simulate` with this seed, to repeat a failure")
    group.addoption("--simulate-seeds", type=int, metavar="N", help="run `simulate` with so many seeds, from 0")


@pytest.fixture
def simulate(request: pytest.FixtureRequest) -> Simulate:
    """Simulate a state machine or client code of your own."""
    from quorate.simulation.user.runner import Simulate

    config = request.config
    file = os.path.relpath(request.path, config.invocation_params.dir)
    test = "::".join([file, *request.node.nodeid.split("::")[1:]])

    def fail(text: str) -> NoReturn:
        pytest.fail(text, pytrace=False)

    def repeat(seed: int) -> str:
        return f"pytest {shlex.quote(test)} --simulate-seed {seed}"

    # What tests print is captured, so this asks the terminal behind it.
    encoding = getattr(sys.__stdout__, "encoding", None) or ""
    return Simulate(fail, repeat, _seeds(config), ascii_only=encoding.lower().replace("-", "") != "utf8")


@pytest.fixture
def quorate_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """An empty `quorate.Server` in this process, for clients of etcd and of ZooKeeper.

    During the test, `quorate.Client()` without an address connects to it.
    """
    from quorate.testing.server import Server

    with Server() as server:
        _redirect_clients(monkeypatch, server.address)
        yield server


@pytest.fixture
def quorate_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Three new node processes that can be killed, started again and cut off from each other.

    During the test, `quorate.Client()` without an address connects to them.
    """
    from quorate.testing.cluster import Cluster

    with Cluster() as cluster:
        _redirect_clients(monkeypatch, cluster.address)
        yield cluster


def _redirect_clients(monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    from quorate.testing.environment import client_environment

    for name, value in client_environment(address).items():
        monkeypatch.setenv(name, value)


def _seeds(config: pytest.Config) -> list[int] | None:
    """Those of the command line."""
    seed, count = config.getoption("simulate_seed"), config.getoption("simulate_seeds")
    if seed is not None:
        return [seed]
    return None if count is None else list(range(count))
