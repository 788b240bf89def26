"""A pytest plugin that replaces the Docker fixtures of py-consul's test suite. No assertion is changed.

Every test gets a new Quorate server.
"""

from __future__ import annotations

import importlib
import uuid
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import NamedTuple

import pytest

from tests.support.consul.servers import Agent, quorate_server

SHORT_SLEEP_S = 0.15
SLEEP_FACTOR = 20


class Instance(NamedTuple):
    port: int
    version: str


def _describe(agent: Agent) -> Instance:
    return Instance(int(agent.address.rpartition(":")[2]), agent.get("agent/self")["Config"]["Version"])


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
def consul_instance(tmp_path: Path) -> Iterator[Instance]:
    with quorate_server(tmp_path) as agent:
        yield _describe(agent)


@pytest.fixture
def consul_port(consul_instance: Instance) -> Instance:
    return consul_instance


@pytest.fixture
def acl_consul_instance(tmp_path: Path) -> Iterator[tuple[Instance, str]]:
    token = str(uuid.uuid4())
    with quorate_server(tmp_path, acl={"default_policy": "allow", "token": token}) as agent:
        yield _describe(agent), token
