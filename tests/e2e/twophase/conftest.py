"""Provides database servers for tests that do not damage them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.databases import DatabaseServer, MariaDbServer, MySqlServer, PostgreSqlServer


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Repeat the tests with MySQL in `make soak`. A fixture with `params` would not work with `getfixturevalue`."""
    if "mariadb" in metafunc.fixturenames:
        servers = [MariaDbServer, pytest.param(MySqlServer, marks=pytest.mark.soak)]
        metafunc.parametrize("mariadb", servers, indirect=True)


@pytest.fixture(scope="module")
def postgresql() -> Iterator[DatabaseServer]:
    with PostgreSqlServer() as server:
        yield server


@pytest.fixture(scope="module")
def mariadb(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    with getattr(request, "param", MariaDbServer)() as server:
        yield server
