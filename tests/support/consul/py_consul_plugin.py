"""A pytest plugin that replaces the Docker fixtures of py-consul's test suite. The tests are not changed.

Every test gets a new server, of the kind that the environment variable CONSUL_SERVER names: `consul` or `quorate`.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.consul.servers import SERVERS, Agent


class Instance(NamedTuple):
    port: int
    version: str


def _describe(agent: Agent) -> Instance:
    return Instance(int(agent.address.rpartition(":")[2]), agent.get("agent/self")["Config"]["Version"])


@pytest.fixture
def consul_instance(tmp_path: Path) -> Iterator[Instance]:
    with SERVERS[os.environ["CONSUL_SERVER"]](tmp_path) as agent:
        yield _describe(agent)


@pytest.fixture
def consul_port(consul_instance: Instance) -> Instance:
    return consul_instance


@pytest.fixture
def acl_consul_instance(tmp_path: Path) -> Iterator[tuple[Instance, str]]:
    token = str(uuid.uuid4())
    with SERVERS[os.environ["CONSUL_SERVER"]](tmp_path, acl={"default_policy": "allow", "token": token}) as agent:
        yield _describe(agent), token
