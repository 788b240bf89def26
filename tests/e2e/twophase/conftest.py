"""Provides database servers for tests that do not damage them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.databases import DatabaseServer, MariaDbServer, MySqlServer, PostgreSqlServer


@pytest.fixture(scope="module")
def postgresql() -> Iterator[DatabaseServer]:
    with PostgreSqlServer() as server:
        yield server


@pytest.fixture(scope="module", params=[MariaDbServer, pytest.param(MySqlServer, marks=pytest.mark.soak)])
def mariadb(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    """A MariaDB server. `make soak` repeats the tests with MySQL."""
    with request.param() as server:
        yield server
