"""Tests in which real clients authenticate with SASL and with certificates."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from kazoo.client import KazooClient
from kazoo.security import CREATOR_ALL_ACL

import quorate
from tests.support.e2e.cluster import READY_TIMEOUT_S
from tests.support.programs import require_modules

ZKCLI = Path("/usr/share/zookeeper/bin/zkCli.sh")


@pytest.fixture
def sasl_server(tmp_path: Path) -> Iterator[str]:
    users = tmp_path / "users"
    users.touch(0o600)
    users.write_text("bob bob-password\n")
    settings = {"zookeeper.sasl_users_file": str(users), "zookeeper.require_authentication": ["sasl"]}
    with quorate.Server(settings=settings) as server:
        yield server.zookeeper


@contextmanager
def connect(hosts: str, **options: Any) -> Iterator[KazooClient]:
    client = KazooClient(hosts, **options)
    try:
        client.start(READY_TIMEOUT_S)
        yield client
    finally:
        client.stop()
        client.close()


def test_kazoo_authenticates_with_sasl(sasl_server: str) -> None:
    require_modules("puresasl")
    options = {"mechanism": "DIGEST-MD5", "username": "bob", "password": "bob-password"}
    with connect(sasl_server, sasl_options=options) as bob:
        bob.create("/a", acl=CREATOR_ALL_ACL)
        assert [tuple(entry.id) for entry in bob.get_acls("/a")[0]] == [("sasl", "bob")]


@pytest.mark.needs("java", ZKCLI)
@pytest.mark.parametrize("password", ["bob-password", "wrong"])
def test_java_client_authenticates_with_sasl(sasl_server: str, tmp_path: Path, password: str) -> None:
    jaas = tmp_path / "client.conf"
    module = "org.apache.zookeeper.server.auth.DigestLoginModule"
    jaas.write_text(f'Client {{ {module} required username="bob" password="{password}"; }};')
    result = subprocess.run(
        [ZKCLI, "-server", sasl_server, "whoami"],
        env={"PATH": "/usr/bin:/bin", "CLIENT_JVMFLAGS": f"-Djava.security.auth.login.config={jaas}"},
        capture_output=True,
        text=True,
        timeout=READY_TIMEOUT_S,
        check=False,
    )
    assert ("state:AuthFailed" if password == "wrong" else "sasl: bob") in result.stdout
