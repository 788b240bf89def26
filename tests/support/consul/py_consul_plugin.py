"""A pytest plugin that replaces the Docker fixtures of py-consul's test suite. No assertion is changed.

Every test gets a new Quorate server. Those in `CLIENT_AGENT_TESTS` reach it through a client agent.
"""

from __future__ import annotations

import contextlib
import importlib
import uuid
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import NamedTuple

import pytest

from tests.support.consul.client_agents import client_agent
from tests.support.consul.servers import Agent, quorate_server

SHORT_SLEEP_S = 0.15
SLEEP_FACTOR = 20
CLIENT_AGENT_TESTS = ("test_agent_leave", "test_agent_token_set", "test_service_multi_check")
"""A server refuses to leave, to store tokens, and to probe its own listener."""


class Instance(NamedTuple):
    port: int
    version: str


def _describe(agent: Agent) -> Instance:
    return Instance(int(agent.address.rpartition(":")[2]), agent.get("agent/self")["Config"]["Version"])


@contextlib.contextmanager
def _agent_for(test: str, directory: Path, acl: dict[str, str] | None = None) -> Iterator[Agent]:
    with quorate_server(directory, acl=acl) as server:
        if test not in CLIENT_AGENT_TESTS:
            yield server
            return
        with client_agent(directory / "host", [server.address]) as agent:
            agent.wait_until_joined()
            yield replace(agent.api, token=server.token)


def _with_longer_sleeps(module: ModuleType) -> SimpleNamespace:
    def sleep(seconds: float) -> object:
        return module.sleep(seconds * SLEEP_FACTOR if seconds < SHORT_SLEEP_S else seconds)

    return SimpleNamespace(**{**vars(module), "sleep": sleep})


@pytest.fixture(autouse=True)
def stretch_short_delays(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lengthen a test's shortest sleeps and TTLs, and keep their order.

    Some tests assume that two requests take less than 20 ms. No durable server can promise that on a busy machine.
    """
    for name in ("time", "asyncio"):
        if module := getattr(request.module, name, None):
            monkeypatch.setattr(request.module, name, _with_longer_sleeps(module))
    # A plain import would make the type checker read `bench/consul.py`, which has the same module name.
    check = importlib.import_module("consul").Check
    ttl_check = check.ttl
    monkeypatch.setattr(check, "ttl", lambda ttl: ttl_check("1s" if ttl == "100ms" else ttl))


@pytest.fixture
def consul_instance(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Instance]:
    with _agent_for(request.node.name, tmp_path) as agent:
        # In the suite's containers, checks reach the agent itself at the default port.
        check = importlib.import_module("consul").Check
        http_check, port = check.http, f":{_describe(agent).port}"
        monkeypatch.setattr(
            check, "http", lambda url, *args, **options: http_check(url.replace(":8500", port), *args, **options)
        )
        yield _describe(agent)


@pytest.fixture
def consul_port(consul_instance: Instance) -> Instance:
    return consul_instance


@pytest.fixture
def acl_consul_instance(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[Instance, str]]:
    token = str(uuid.uuid4())
    with _agent_for(request.node.name, tmp_path, acl={"default_policy": "allow", "token": token}) as agent:
        yield _describe(agent), token
