"""Provides database servers for tests that do not damage them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.support.databases import DatabaseServer, MariaDbServer, PostgreSqlServer


@pytest.fixture(scope="module")
def postgresql() -> Iterator[DatabaseServer]:
    with PostgreSqlServer() as server:
        yield server


@pytest.fixture(scope="module")
def mariadb() -> Iterator[DatabaseServer]:
    with MariaDbServer() as server:
        yield server
