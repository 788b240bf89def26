"""Starts a cluster of real Consul servers on loopback, and queries the Consul API of either system."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from harness.cluster import (
    ADMIN_PORT_OFFSET,
    BENCH_DIR,
    DNS_PORT_OFFSET,
    PEER_PORT_OFFSET,
    PROXY_PORT_OFFSET,
    BenchmarkError,
    MissingSoftwareError,
    stop_process,
    wait_for_modes,
)
from quorate.net.port_reservation import PortReservation

MAX_CONNECTIONS = 100_000
MANAGEMENT_TOKEN = "11111111-2222-3333-4444-555555555555"
"""The secret that benchmarks configure if they enable ACLs."""


def call(endpoint: str, path: str, body: object = None, token: str = "") -> Any:
    """Send a GET to a path under /v1/, or a PUT if there is a body, and return the JSON response."""
    method, data = ("GET", None) if body is None else ("PUT", json.dumps(body).encode())
    request = urllib.request.Request(f"http://{endpoint}/v1/{path}", data, {"X-Consul-Token": token}, method=method)
    with urllib.request.urlopen(request, timeout=10) as response:
        return json.loads(response.read() or b"null")


def grant(endpoint: str, name: str, rules: object, token_path: str = "acl/token") -> str:
    """Create a policy with these rules, give it to a new token or the one at `token_path`, and return its secret."""
    call(endpoint, "acl/policy", {"Name": name, "Rules": json.dumps(rules)}, MANAGEMENT_TOKEN)
    return str(call(endpoint, token_path, {"Policies": [{"Name": name}]}, MANAGEMENT_TOKEN)["SecretID"])


def consul_mode(endpoint: str) -> str | None:
    """Return the role of a server of either system, or None if it is not serving."""
    try:
        call(endpoint, "kv/?keys&separator=/&consistent")
        leader_port = call(endpoint, "status/leader").rpartition(":")[2]
    except OSError:
        return None
    port = int(endpoint.rpartition(":")[2])
    return "leader" if leader_port in (str(port + PEER_PORT_OFFSET), str(port + PROXY_PORT_OFFSET)) else "follower"


def consul_program() -> str:
    directories = [*map(str, (BENCH_DIR.parent / ".venv" / "conda").glob("*/bin")), *os.get_exec_path()]
    program = shutil.which("consul", path=os.pathsep.join(directories))
    if program is None:
        raise MissingSoftwareError("Consul is not installed: scripts/install-from-conda.sh installs it")
    return program


class ConsulCluster:
    """Consul servers with default settings, except for ports, the connection limit and the timing for production."""

    def __init__(self, directory: Path, nodes: int = 3) -> None:
        self.name = "Consul"
        self._program = consul_program()
        self._directory = directory
        self._reservation = PortReservation()
        base_port = self._reservation.take_block(nodes, (0, PEER_PORT_OFFSET, ADMIN_PORT_OFFSET, DNS_PORT_OFFSET))
        self._ports = [base_port + i for i in range(nodes)]
        self.endpoints = [f"127.0.0.1:{port}" for port in self._ports]
        self.processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> ConsulCluster:
        try:
            for port in self._ports:
                self.processes.append(self._start(port))
            self.modes()
        except BaseException:
            self.__exit__()
            raise
        return self

    def start_node(self, index: int) -> None:
        """Wait for a node's process to exit, then restart it with its existing data."""
        self.processes[index].wait()
        self.processes[index] = self._start(self._ports[index])

    def _start(self, port: int) -> subprocess.Popen[bytes]:
        directory = self._directory / f"consul-{port}"
        directory.mkdir(exist_ok=True)
        ports = {"http": port, "server": port + PEER_PORT_OFFSET, "serf_lan": port + ADMIN_PORT_OFFSET}
        settings = {
            "server": True,
            "node_name": directory.name,
            "data_dir": str(directory / "data"),
            "bind_addr": "127.0.0.1",
            "bootstrap_expect": len(self._ports),
            "retry_join": [f"127.0.0.1:{self._ports[0] + ADMIN_PORT_OFFSET}"],
            "retry_interval": "1s",
            "ports": {**ports, "serf_wan": -1, "dns": port + DNS_PORT_OFFSET},
            "limits": {"http_max_conns_per_client": MAX_CONNECTIONS},
            "performance": {"raft_multiplier": 1},
            "disable_update_check": True,
        }
        (directory / "consul.json").write_text(json.dumps(settings))
        command = [self._program, "agent", "-config-file", str(directory / "consul.json")]
        with (directory / "consul.log").open("wb") as log:
            return subprocess.Popen(command, stdout=log, stderr=log)

    def modes(self) -> dict[str, str]:
        def check_alive() -> None:
            for port, process in zip(self._ports, self.processes, strict=True):
                if process.poll() is not None:
                    log = (self._directory / f"consul-{port}" / "consul.log").read_text()[-4000:]
                    raise BenchmarkError(f"Consul exited with code {process.returncode}; its log ends with:\n{log}")

        return wait_for_modes(self.endpoints, check_alive, consul_mode)

    def __exit__(self, *exc_info: object) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            stop_process(process)


def acl_settings(directory: Path) -> str:
    """Write `MANAGEMENT_TOKEN` to a file in `directory`, and return the section that enables ACLs on Quorate."""
    directory.mkdir(parents=True, exist_ok=True)
    file = directory.absolute() / "management.token"
    file.touch(0o600)
    file.write_text(MANAGEMENT_TOKEN)
    return f'[consul]\nacl_enabled = true\nacl_management_token_file = "{file}"\n'
