"""A pytest plugin that provides the `simulate`, `quorate_server`, `quorate_objects` and `quorate_cluster` fixtures.

See docs/guides/simulate-your-code.md for `simulate`, and docs/guides/testing.md for the others. pytest imports this
module at startup wherever Quorate is installed, so the rest of Quorate is imported only when a test requests a fixture.
"""

from __future__ import annotations

import os
import pkgutil
import shlex
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder
from itertools import takewhile
from types import ModuleType
from typing import TYPE_CHECKING, Any, NoReturn

import pytest

if TYPE_CHECKING:
    from quorate.client.objects.client import Objects
    from quorate.lab.simulation.user.runner import Simulate
    from quorate.testing.cluster import Cluster
    from quorate.testing.server import Server

__all__ = ["quorate_cluster", "quorate_objects", "quorate_server", "simulate"]


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("quorate", "simulation (quorate)")
    group.addoption(
        "--simulate-seed", type=int, metavar="N", help="run `simulate` with this seed, to reproduce a failure"
    )
    group.addoption("--simulate-seeds", type=int, metavar="N", help="run `simulate` with seeds 0 to N-1")


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    finder = _StandardLibraryFirst()
    sys.meta_path.insert(0, finder)
    early_config.add_cleanup(lambda: sys.meta_path.remove(finder) if finder in sys.meta_path else None)


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "quorate(**options): arguments of the `quorate_server` fixture's quorate.Server")


@pytest.fixture
def simulate(request: pytest.FixtureRequest) -> Simulate:
    """Return a callable that runs your state machine or client code in the deterministic simulator."""
    from quorate.lab.simulation.user.runner import Simulate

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
def quorate_server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """Provide an empty in-process `quorate.Server` that accepts etcd, ZooKeeper, Consul and DNS clients.

    During the test, `quorate.Client()` without an address connects to it, and `CONSUL_HTTP_ADDR` names it.

    Pass arguments to the server with a marker on the test, its class or its module, such as
    `@pytest.mark.quorate(objects=[Stock])`. If there are objects, `quorate.Objects()` connects to it too.
    """
    from quorate.testing.server import Server

    options = _server_options(request)
    with Server(**options) as server:
        _redirect_clients(monkeypatch, server.address, server.consul, server.objects if options.get("objects") else "")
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
def quorate_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """Provide a new cluster of three node processes that can be killed, restarted and partitioned.

    During the test, `quorate.Client()` without an address connects to it, and `CONSUL_HTTP_ADDR` names it.
    """
    from quorate.testing.cluster import Cluster

    with Cluster() as cluster:
        _redirect_clients(monkeypatch, cluster.address, cluster.consul[0])
        yield cluster


def _server_options(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Merge the test's `quorate` markers. The closest one takes precedence."""
    options: dict[str, Any] = {}
    for marker in request.node.iter_markers("quorate"):
        if marker.args:
            pytest.fail("pytest.mark.quorate takes only keyword arguments, such as objects=[Stock]", pytrace=False)
        options = {**marker.kwargs, **options}
    return options


def _redirect_clients(
    monkeypatch: pytest.MonkeyPatch, address: str, consul_address: str, objects_url: str = ""
) -> None:
    from quorate.testing.environment import client_environment

    for name, value in client_environment(address, consul_address, objects_url).items():
        monkeypatch.setenv(name, value)


def _seeds_from_options(config: pytest.Config) -> list[int] | None:
    """Return the seeds selected on the command line, or None if no option was given."""
    seed, count = config.getoption("simulate_seed"), config.getoption("simulate_seeds")
    if seed is not None:
        return [seed]
    return None if count is None else list(range(count))


class _StandardLibraryFirst:
    """An import hook that hides a user's `queue.py` or `secrets.py` while a module of Quorate is being imported.

    pytest puts the directories of tests before the standard library. The hook leaves all other imports as they are, so
    the tests can still import and patch their own modules.
    """

    def __init__(self) -> None:
        self._standard_modules: dict[str, ModuleType] = {}
        """The standard modules that Quorate has imported, and whose names in `sys.modules` belong to the user."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(("quorate.", "prometheus_client.")):  # A server imports the latter on first use.
            return None
        earlier = takewhile(lambda entry: entry != os.path.dirname(os.__file__), sys.path)
        directories = [entry for entry in earlier if _standard_names_in(os.path.abspath(entry))]
        spec = PathFinder.find_spec(name, path) if directories else None
        if spec is not None and spec.loader is not None:
            vars(spec.loader)["exec_module"] = self._hide(directories)(spec.loader.exec_module)
        return spec

    @contextmanager
    def _hide(self, directories: list[str]) -> Iterator[None]:
        names = {name for entry in directories for name in _standard_names_in(os.path.abspath(entry))}
        names = {name for name in names if name not in sys.modules or not _is_standard(sys.modules[name])}

        def remove_modules() -> dict[str, ModuleType]:
            return {name: sys.modules.pop(name) for name in [*sys.modules] if name.partition(".")[0] in names}

        user_modules, search_path = remove_modules(), sys.path
        sys.path = sorted(search_path, key=lambda entry: entry in directories)
        sys.modules.update({n: module for n, module in self._standard_modules.items() if n.partition(".")[0] in names})
        try:
            yield
        finally:
            self._standard_modules.update(remove_modules())
            sys.modules.update(user_modules)
            sys.path = search_path


@cache
def _standard_names_in(directory: str) -> frozenset[str]:
    """Return the names of the standard library that the Python files and packages in a directory also have."""
    return sys.stdlib_module_names.intersection(
        found.name
        for found in pkgutil.iter_modules([directory])
        if found.ispkg or os.path.isfile(os.path.join(directory, f"{found.name}.py"))
    )


def _is_standard(module: ModuleType) -> bool:
    file = getattr(module, "__file__", None) or ""
    return not file.endswith(".py") or file.startswith(os.path.dirname(os.__file__))
