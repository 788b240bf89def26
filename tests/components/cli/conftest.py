"""Fixtures that provide a server for the commands that connect to a cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import quorate


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    """A server shared by all tests in a module, so each test must use its own key and lock names."""
    with quorate.Server() as running:
        yield running


@pytest.fixture(params=["keys", "znodes"])
def url(request: pytest.FixtureRequest, server: quorate.Server) -> str:
    """The server's etcd or ZooKeeper URL. The commands must behave the same with both."""
    return server.address if request.param == "keys" else f"zookeeper://{server.zookeeper}/chroot"
