"""Fixtures that run a test once for each service in the registry."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from quorate.services.registry import SERVICES
from tests.support.conformance.driver import Driver, StartDriver
from tests.support.conformance.drivers import running_drivers
from tests.support.fixtures.process_cluster import CLUSTERS


@pytest.fixture(params=SERVICES)
def service(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def node_settings() -> Mapping[str, Any]:
    """The additional configuration of the shared node. A test module may override this fixture."""
    return {}


@pytest.fixture(scope="module")
def drivers(
    tmp_path_factory: pytest.TempPathFactory, node_settings: Mapping[str, Any]
) -> Iterator[Mapping[str, Driver]]:
    """The drivers of one node that runs every service, and that the tests of a module share."""
    with running_drivers(tmp_path_factory.mktemp("conformance"), [*SERVICES], node_settings) as running:
        yield running


@pytest.fixture
def driver(drivers: Mapping[str, Driver], service: str, request: pytest.FixtureRequest) -> Iterator[Driver]:
    """The driver of one service of the shared node. Its clients are closed after the test."""
    request.node.stash[CLUSTERS] = [drivers[service].cluster]
    yield drivers[service]
    drivers[service].close_clients()


@pytest.fixture
def start_driver(tmp_path: Path, service: str, request: pytest.FixtureRequest) -> Iterator[StartDriver]:
    """Starts a node that runs only this service, for a test that measures or damages the whole process."""
    with ExitStack() as stack:

        def start(settings: Mapping[str, Any]) -> Driver:
            started = stack.enter_context(running_drivers(tmp_path, [service], settings))[service]
            request.node.stash[CLUSTERS] = [started.cluster]
            return started

        yield start
