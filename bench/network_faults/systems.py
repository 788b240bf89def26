"""Runs five nodes of Quorate, etcd or ZooKeeper with default timing, on separate hosts in three zones."""

from __future__ import annotations

import abc
import contextlib
import json
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from harness.cluster import (
    BENCH_DIR,
    JAR_DIR,
    START_TIMEOUT_S,
    ZOO_CFG,
    BenchmarkError,
    MissingSoftwareError,
    zookeeper_mode,
)
from network_faults.network import Host, Network

NODE_ZONES = "aabbc"
LEADER_ZONE, CLIENT_ZONE = "a", "b"
ETCD_PORT, ZOOKEEPER_PORT, OBJECTS_PORT, PEER_PORT, ADMIN_PORT = 2379, 2181, 8000, 3181, 4181


def _fetch(host: Host, port: int, path: str, body: bytes | None = None) -> bytes:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{host.ip}:{port}{path}", body, timeout=5) as response:
        return bytes(response.read())


class System(abc.ABC):
    """The nodes of one system, and the network between them and the clients."""

    name: str
    ports: tuple[int, ...]
    """The ports of the APIs that the system serves."""

    def __init__(self, network: Network, directory: Path) -> None:
        self.network = network
        self.directory = directory
        *self.nodes, self.leader_zone_client, self.client = network.hosts
        self._processes: dict[Path, subprocess.Popen[bytes]] = {}

    @classmethod
    @contextlib.contextmanager
    def running(cls, round_trip_ms: float, parent: Path | None) -> Iterator[System]:
        """Run the nodes in a temporary directory below `parent`, and move the calling thread to the client's host."""
        with contextlib.ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-hosts-", dir=parent)))
            system = cls(stack.enter_context(Network(NODE_ZONES + LEADER_ZONE + CLIENT_ZONE, round_trip_ms)), directory)
            for host in system.nodes:
                log_path = directory / f"node-{host.index}.log"
                system._processes[log_path] = stack.enter_context(host.running(system._configure(host), log_path))
            yield system

    def addresses(self, port: int) -> list[str]:
        return [f"{host.ip}:{port}" for host in self.nodes]

    def urls(self, port: int) -> str:
        return ",".join(f"http://{address}" for address in self.addresses(port))

    def recover(self) -> None:
        """End all faults, and wait until every node serves. The leader is then `nodes[0]`, in `LEADER_ZONE`."""
        self.network.heal()
        leader = self._wait_for_leader()
        # ZooKeeper cannot transfer its leadership, so the zones move instead.
        self.nodes.sort(key=lambda host: host is not leader)
        for host, zone in zip(self.nodes, NODE_ZONES, strict=True):
            host.zone = zone
        self.network.heal()

    def _wait_for_leader(self) -> Host:
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            for log_path, process in self._processes.items():
                if process.poll() is not None:
                    raise BenchmarkError(f"a node of {self.name} exited:\n{log_path.read_text()[-4000:]}")
            with contextlib.suppress(OSError):
                if leader := self._find_leader():
                    return leader
            time.sleep(0.3)
        raise BenchmarkError(f"{self.name}: the nodes do not all serve after {START_TIMEOUT_S:g} s")

    @abc.abstractmethod
    def _configure(self, host: Host) -> list[str]:
        """Write a node's configuration, and return the command that starts it."""

    @abc.abstractmethod
    def _find_leader(self) -> Host | None:
        """Return the leader if all nodes serve. Otherwise return None or raise `OSError`."""


class Quorate(System):
    """Quorate with the etcd, ZooKeeper and objects services. One node leads all of them before a fault."""

    name = "Quorate"
    ports = (ETCD_PORT, ZOOKEEPER_PORT, OBJECTS_PORT)

    def _configure(self, host: Host) -> list[str]:
        members = "".join(f'{node.index} = "{node.ip}:{PEER_PORT}"\n' for node in self.nodes)
        ports = {"etcd": ETCD_PORT, "zookeeper": ZOOKEEPER_PORT, "objects": OBJECTS_PORT, "admin": ADMIN_PORT}
        listeners = "".join(f'{name} = "{host.ip}:{port}"\n' for name, port in ports.items())
        path = self.directory / f"node-{host.index}.toml"
        path.write_text(
            f'cluster = "bench"\nnode = {host.index}\ndata = "data-{host.index}"\ninsecure = true\n'
            f'services = ["etcd", "zookeeper", "objects"]\n[members]\n{members}[listen]\n{listeners}'
            f'[placement]\nzone = "{host.zone}"\n'
        )
        return [sys.executable, "-m", "quorate", "serve", str(BENCH_DIR / "bank" / "classes.py"), f"--config={path}"]

    def _find_leader(self) -> Host | None:
        for host in self.nodes:
            _fetch(host, ADMIN_PORT, "/readyz")
        leader = self.nodes[0]
        command = ["quorate", "leader", "transfer", f"--to={leader.index}", f"--endpoint={leader.ip}:{ADMIN_PORT}"]
        return None if subprocess.run([sys.executable, "-m", *command], capture_output=True).returncode else leader


class Etcd(System):
    """The `etcd` program on the path."""

    name = "etcd"
    ports = (ETCD_PORT,)

    def _configure(self, host: Host) -> list[str]:
        if shutil.which("etcd") is None:
            raise MissingSoftwareError("etcd is not installed: scripts/install-peers.sh installs it")
        members = ",".join(f"node-{node.index}=http://{node.ip}:{PEER_PORT}" for node in self.nodes)
        return [
            "etcd",
            f"--name=node-{host.index}",
            f"--data-dir={self.directory}/data-{host.index}",
            f"--initial-cluster={members}",
            f"--listen-peer-urls=http://{host.ip}:{PEER_PORT}",
            f"--initial-advertise-peer-urls=http://{host.ip}:{PEER_PORT}",
            f"--listen-client-urls=http://{host.ip}:{ETCD_PORT}",
            f"--advertise-client-urls=http://{host.ip}:{ETCD_PORT}",
        ]

    def _find_leader(self) -> Host | None:
        leader = None
        for host in self.nodes:
            _fetch(host, ETCD_PORT, "/health")
            status = json.loads(_fetch(host, ETCD_PORT, "/v3/maintenance/status", b"{}"))
            if status.get("leader") == status["header"]["member_id"]:
                leader = host
        return leader


class ZooKeeper(System):
    """ZooKeeper from Debian's package, with the timing of its sample configuration."""

    name = "ZooKeeper"
    ports = (ZOOKEEPER_PORT,)

    def _configure(self, host: Host) -> list[str]:
        jar = JAR_DIR / "zookeeper.jar"
        if shutil.which("java") is None or not jar.exists():
            raise MissingSoftwareError("ZooKeeper or Java is not installed: scripts/install-peers.sh installs them")
        data_dir = self.directory / f"data-{host.index}"
        data_dir.mkdir()
        (data_dir / "myid").write_text(f"{host.index + 1}\n")
        servers = "".join(f"server.{node.index + 1}={node.ip}:{PEER_PORT}:{ADMIN_PORT}\n" for node in self.nodes)
        path = self.directory / f"node-{host.index}.cfg"
        path.write_text(ZOO_CFG.format(data=data_dir, client_host=host.ip, client_port=ZOOKEEPER_PORT) + servers)
        return ["java", "-cp", str(jar), "org.apache.zookeeper.server.quorum.QuorumPeerMain", str(path)]

    def _find_leader(self) -> Host | None:
        modes = [zookeeper_mode(address) for address in self.addresses(ZOOKEEPER_PORT)]
        return self.nodes[modes.index("leader")] if all(modes) and modes.count("leader") == 1 else None
