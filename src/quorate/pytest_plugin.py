"""A pytest plugin that provides the `simulate`, `quorate_server`, `quorate_objects` and `quorate_cluster` fixtures.

See docs/guides/simulate-your-code.md for `simulate`, and docs/guides/testing.md for the others. pytest imports this
module at startup wherever Quorate is installed, so the rest of Quorate is imported only when a test requests a fixture.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, NoReturn

import pytest

if TYPE_CHECKING:
    from quorate.client.objects.client import Objects
    from quorate.simulation.user.runner import Simulate
    from quorate.testing.cluster import Cluster
    from quorate.testing.server import Server

__all__ = ["quorate_cluster", "quorate_objects", "quorate_server", "simulate"]


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("quorate", "Quorate")
    group.addoption(
        "--simulate-seed", type=int, metavar="N", help="run `simulate` with this seed, to reproduce a failure"
    )
    group.addoption("--simulate-seeds", type=int, metavar="N", help="run `simulate` with seeds 0 to N-1")
    group.addoption(
        "--quorate-no-timeouts",
        action="store_true",
        help="disable the timeouts of objects in `quorate_server`, so that a debugger can stop in their code",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "quorate(**options): arguments of the `quorate_server` fixture's quorate.Server")


@pytest.hookimpl(hookwrapper=True)  # Old versions of pytest, which load this plugin too, lack `wrapper`.
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Keep a test's other fixtures away from real clusters before its server starts, and after that has stopped."""
    if "_quorate_isolation" not in getattr(item, "fixturenames", ()):
        yield
        return
    from quorate.client.concurrency.redirection import DISABLED_SCHEME, redirect
    from quorate.testing.environment import client_environment, set_variables

    reason = "this test's server is not running; request quorate_server or quorate_cluster before using a client"
    address = DISABLED_SCHEME + reason
    variables = client_environment(address, address, address)
    original = {name: os.environ.get(name) for name in variables}
    set_variables(variables)
    try:
        with redirect(reason):
            yield
    finally:
        # A fixture of a wider scope may have set a variable for the later tests.
        set_variables({name: original[name] for name, value in variables.items() if os.environ.get(name) == value})


@pytest.fixture
def _quorate_isolation() -> None:
    """Mark the tests that use this plugin's fixtures. A project may have its own fixtures with the same names."""


@pytest.fixture
def simulate(request: pytest.FixtureRequest, _quorate_isolation: None) -> Simulate:
    """Return a callable that runs your state machine or client code in the deterministic simulator."""
    from quorate.simulation.user.runner import Simulate

    config = request.config
    file = os.path.relpath(request.path, config.invocation_params.dir)
    test_id = "::".join([file, *request.node.nodeid.split("::")[1:]])

    def fail(message: str) -> NoReturn:
        pytest.fail(message, pytrace=False)

    def replay_command(seed: int) -> str:
        return f"pytest {shlex.quote(test_id)} --simulate-seed {seed}"

    # pytest captures `sys.stdout`, so check the encoding of the real terminal.
    encoding = getattr(sys.__stdout__, "encoding", None) or ""
    ascii_only = encoding.lower().replace("-", "") != "utf8"
    return Simulate(fail, replay_command, _seeds_from_options(config), ascii_only)


@pytest.fixture
def quorate_server(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, _quorate_isolation: None
) -> Iterator[Server]:
    """Provide an empty in-process `quorate.Server` that accepts etcd, ZooKeeper, Consul and DNS clients.

    During the test, `quorate.Client()` without an address connects to it, and `CONSUL_HTTP_ADDR` names it.

    Pass arguments to the server with a marker on the test, its class or its module, such as
    `@pytest.mark.quorate(objects=[Stock])`. If there are objects, `quorate.Objects()` connects to it too.
    """
    from quorate.testing.environment import client_environment
    from quorate.testing.server import Server

    options = _server_options(request)
    with Server(**options) as server:
        objects_url = server.objects if options.get("objects") else ""
        with _redirect_clients(monkeypatch, client_environment(server.address, server.consul, objects_url)):
            yield server


@pytest.fixture
def quorate_objects(request: pytest.FixtureRequest, quorate_server: Server) -> Iterator[Objects]:
    """Provide a `quorate.Objects` client of `quorate_server`. The `quorate` marker must name the objects."""
    from quorate.client.objects.client import Objects

    if not _server_options(request).get("objects"):
        pytest.fail("quorate_objects needs a marker such as @pytest.mark.quorate(objects=[Stock])", pytrace=False)
    with Objects(quorate_server.objects) as objects:
        yield objects


@pytest.fixture
def quorate_cluster(monkeypatch: pytest.MonkeyPatch, _quorate_isolation: None) -> Iterator[Cluster]:
    """Provide a new cluster of three node processes that can be killed, restarted and partitioned.

    During the test, `quorate.Client()` without an address connects to it, and `CONSUL_HTTP_ADDR` names it.
    """
    from quorate.testing.cluster import Cluster

    with Cluster() as cluster, _redirect_clients(monkeypatch, cluster._client_environment()):
        yield cluster


def _server_options(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Merge the test's `quorate` markers. The closest one takes precedence."""
    options: dict[str, Any] = {}
    for marker in request.node.iter_markers("quorate"):
        if marker.args:
            pytest.fail("pytest.mark.quorate takes only keyword arguments, such as objects=[Stock]", pytrace=False)
        options = {**marker.kwargs, **options}
    return {"timeouts": not request.config.getoption("quorate_no_timeouts"), **options}


def _redirect_clients(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str | None]
) -> AbstractContextManager[None]:
    from quorate.client.concurrency.redirection import redirect

    for name, value in variables.items():
        if value is None:
            monkeypatch.delenv(name, raising=False)
        else:
            monkeypatch.setenv(name, value)
    return redirect()


def _seeds_from_options(config: pytest.Config) -> list[int] | None:
    """Return the seeds selected on the command line, or None if no option was given."""
    seed, count = config.getoption("simulate_seed"), config.getoption("simulate_seeds")
    if seed is not None:
        return [seed]
    return None if count is None else list(range(count))
