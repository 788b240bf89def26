"""A server for the commands that use a cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import quorate


@pytest.fixture(scope="module")
def server() -> Iterator[quorate.Server]:
    """For all tests of a module, so each uses names of its own."""
    with quorate.Server() as running:
        yield running


@pytest.fixture(params=["keys", "znodes"])
def url(request: pytest.FixtureRequest, server: quorate.Server) -> str:
    """The commands must do the same with both."""
    return server.address if request.param == "keys" else f"zookeeper://{server.zookeeper}/chroot"
