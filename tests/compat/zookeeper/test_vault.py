"""Runs HashiCorp Vault in high-availability mode, with its data in a Quorate cluster, protected by digest ACLs."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import OPEN_ACL_UNSAFE, make_digest_acl_credential

from tests.support.e2e.cluster import Cluster, PortReservation, eventually
from tests.support.e2e.conda_programs import find_program
from tests.support.fixtures.process_cluster import MakeCluster

USER, PASSWORD = "vault", "vault-password"
KEYRING = "/vault/core/_keyring"
TIMEOUT_S = 120

pytestmark = [pytest.mark.thorough, pytest.mark.processes]


class Vault:
    """One Vault server process, and a client of its HTTP API."""

    def __init__(self, program: str, directory: Path, ports: list[int], endpoints: list[str]) -> None:
        port, cluster_port = ports
        self.url = f"http://127.0.0.1:{port}"
        self.token = ""
        storage = {
            "address": ",".join(endpoints),
            "path": "vault/",
            "auth_info": f"digest:{USER}:{PASSWORD}",
            "znode_owner": f"digest:{make_digest_acl_credential(USER, PASSWORD)}",
        }
        listener = {"address": f"127.0.0.1:{port}", "cluster_address": f"127.0.0.1:{cluster_port}", "tls_disable": True}
        config = {
            "storage": {"zookeeper": storage},
            "listener": {"tcp": listener},
            "api_addr": self.url,
            "cluster_addr": f"https://127.0.0.1:{cluster_port}",
            "disable_mlock": True,
            "disable_cache": True,  # so that every read reaches the storage
        }
        config_path, self.log_path = directory / f"vault-{port}.json", directory / f"vault-{port}.log"
        config_path.write_text(json.dumps(config))
        with self.log_path.open("wb") as log:
            command = [program, "server", f"-config={config_path}"]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def try_call(self, path: str, body: object = None) -> Any:
        """Send a GET, or a POST if there is a body. Return the response, or None if the request failed."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/v1/{path}", data, {"X-Vault-Token": self.token})
        try:
            with urllib.request.urlopen(request, timeout=30) as response:
                return json.load(response) if response.status == 200 else {"status": response.status}
        except (OSError, HTTPException):
            return None

    def call(self, path: str, body: object = None) -> Any:
        """Retry a request until it succeeds, as Vault's clients do during a failover."""
        return eventually(lambda: self.try_call(path, body), f"Vault responds to {path}", TIMEOUT_S, every_s=0.2)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


@pytest.fixture
def cluster(make_cluster: MakeCluster) -> Cluster:
    """A cluster with the default settings, which raise Vault's session timeout of one second as ZooKeeper's do."""
    return make_cluster().start()


@pytest.fixture
def vaults(cluster: Cluster, tmp_path: Path) -> Iterator[list[Vault]]:
    """Three unsealed Vault servers with a key-value secrets engine at `secret/`."""
    program = find_program("vault")
    reservation = PortReservation()
    endpoints = [node.address for node in cluster.nodes]
    vaults = [Vault(program, tmp_path, reservation.take(2), endpoints) for _ in range(3)]
    try:
        keys = vaults[0].call("sys/init", {"secret_shares": 1, "secret_threshold": 1})
        for vault in vaults:
            vault.token = keys["root_token"]
            assert not vault.call("sys/unseal", {"key": keys["keys"][0]})["sealed"]
        find_active(vaults).call("sys/mounts/secret", {"type": "kv"})
        yield vaults
    finally:
        for vault in vaults:
            vault.kill()
            print(vault.log_path.read_text(errors="replace")[-3000:])
        reservation.release()


def find_active(vaults: list[Vault]) -> Vault:
    """Wait until exactly one server is active, and return it. The health check of a standby fails with HTTP 429."""

    def check() -> Vault | None:
        active = [vault for vault in vaults if vault.try_call("sys/health")]
        return active[0] if len(active) == 1 else None

    return eventually(check, "one Vault server is active", TIMEOUT_S, every_s=0.2)


def assert_keyring_is_protected(cluster: Cluster) -> None:
    nodes = [node for node in cluster.nodes if node.is_running()]
    owner = cluster.client(nodes)
    owner.add_auth("digest", f"{USER}:{PASSWORD}")
    owner.sync(KEYRING)
    keyring = owner.get(KEYRING)
    assert keyring[0]
    for node in nodes:
        anonymous, impostor = cluster.client([node]), cluster.client([node])
        impostor.add_auth("digest", f"{USER}:wrong-password")
        for client in (anonymous, impostor):
            with pytest.raises(NoAuthError):
                client.get(KEYRING)
            with pytest.raises(NoAuthError):
                client.set(KEYRING, b"overwritten")
            with pytest.raises(NoAuthError):
                client.delete(KEYRING)
            with pytest.raises(NoAuthError):
                client.set_acls(KEYRING, OPEN_ACL_UNSAFE)
            transaction = client.transaction()
            transaction.delete(KEYRING)
            assert [type(result) for result in transaction.commit()] == [NoAuthError]
            client.stop()
    owner.sync(KEYRING)
    assert owner.get(KEYRING) == keyring
    owner.stop()


def test_vault_fails_over_and_its_keyring_stays_protected(cluster: Cluster, vaults: list[Vault]) -> None:
    first = find_active(vaults)
    first.call("secret/first", {"value": "1"})
    assert_keyring_is_protected(cluster)

    first.kill()
    second = find_active(vaults)
    assert second.call("secret/first")["data"] == {"value": "1"}
    second.call("secret/second", {"value": "2"})

    cluster.leader().kill()
    cluster.leader()
    # Vault steps down if its connection breaks, so either remaining server may be active now.
    find_active(vaults).call("secret/third", {"value": "3"})
    find_active(vaults).kill()
    last = find_active(vaults)
    assert [last.call(f"secret/{name}")["data"]["value"] for name in ("first", "second", "third")] == ["1", "2", "3"]
    assert_keyring_is_protected(cluster)
