"""Runs HashiCorp Vault servers in high-availability mode."""

from __future__ import annotations

import contextlib
import json
import urllib.request
from collections.abc import Iterator
from http.client import HTTPException
from pathlib import Path
from typing import Any

from quorate.net.port_reservation import PortReservation
from tests.support.deadlines import scaled
from tests.support.e2e.cluster import Process, eventually
from tests.support.programs import require_program

TIMEOUT_S = scaled(120)


class Vault(Process):
    """One Vault server process, and a client of its HTTP API."""

    def __init__(self, program: str, directory: Path, ports: list[int], backends: dict[str, Any]) -> None:
        port, cluster_port = ports
        super().__init__(directory / f"vault-{port}.log")
        self.url = f"http://127.0.0.1:{port}"
        self.token = ""
        listener = {"address": f"127.0.0.1:{port}", "cluster_address": f"127.0.0.1:{cluster_port}", "tls_disable": True}
        config = {
            **backends,
            "listener": {"tcp": listener},
            "api_addr": self.url,
            "cluster_addr": f"https://127.0.0.1:{cluster_port}",
            "disable_mlock": True,
            "disable_cache": True,  # so that every read reaches the storage
        }
        config_path = directory / f"vault-{port}.json"
        config_path.write_text(json.dumps(config))
        self.spawn([program, "server", f"-config={config_path}"])

    def try_call(self, path: str, body: object = None) -> Any:
        """Send a GET, or a POST if there is a body. Return the response, or None if the request failed."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}/v1/{path}", data, {"X-Vault-Token": self.token})
        try:
            with urllib.request.urlopen(request, timeout=scaled(30)) as response:
                return json.load(response) if response.status == 200 else {"status": response.status}
        except OSError, HTTPException:
            return None

    def call(self, path: str, body: object = None) -> Any:
        """Retry a request until it succeeds, as Vault's clients do during a failover."""
        return eventually(lambda: self.try_call(path, body), f"Vault responds to {path}", TIMEOUT_S, every_s=0.2)


@contextlib.contextmanager
def unsealed_vaults(directory: Path, backends: list[dict[str, Any]]) -> Iterator[list[Vault]]:
    """Run one server for each of the given backend configurations, with a key-value secrets engine at `secret/`."""
    program = require_program("vault")
    reservation = PortReservation()
    vaults = [Vault(program, directory, reservation.take(2), sections) for sections in backends]
    try:
        keys = vaults[0].call("sys/init", {"secret_shares": 1, "secret_threshold": 1})
        for vault in vaults:
            vault.token = keys["root_token"]
            assert not vault.call("sys/unseal", {"key": keys["keys"][0]})["sealed"]
        find_active(vaults).call("sys/mounts/secret", {"type": "kv"})
        yield vaults
    finally:
        for vault in vaults:
            vault.close()
        reservation.release()


def find_active(vaults: list[Vault]) -> Vault:
    """Wait until exactly one server is active, and return it. The health check of a standby fails with HTTP 429."""

    def check() -> Vault | None:
        active = [vault for vault in vaults if vault.try_call("sys/health")]
        return active[0] if len(active) == 1 else None

    return eventually(check, "one Vault server is active", TIMEOUT_S, every_s=0.2)
