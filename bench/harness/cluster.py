"""Starts ZooKeeper and Quorate clusters on loopback for benchmarks, and wraps the ZooKeeper load generator.

The clusters are context managers that keep their data in a directory of the caller's choice, run their nodes as child
processes and stop them by process ID. Both systems sync before they acknowledge. ZooKeeper does so by default
(`forceSync=yes`, which is verified on the running server), and Quorate has no option to disable it.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeAlias

import msgspec

from quorate.common.compilation.finder import NODE
from quorate.net.port_reservation import PortReservation

BENCH_DIR = Path(__file__).parents[1]
JAR_DIR = Path("/usr/share/java")
"""The directory in which Debian's `zookeeper` package and its dependencies install their jars."""
LOG4J_DIR = Path("/etc/zookeeper/conf")
START_TIMEOUT_S = 180.0
"""Long enough for a restart with millions of keys."""
STOP_TIMEOUT_S = 20.0
SNAPSHOT_TIMEOUT_S = 600.0
IDLE_TIMEOUT_S = 30.0
"""The maximum time to wait for background work left over from an earlier load."""
IDLE_CPU_FRACTION = 0.15
"""A cluster without load uses less than this fraction of a core."""
PEER_PORT_OFFSET, ADMIN_PORT_OFFSET = 1000, 2000
"""The offsets of a node's peer and admin ports from its client port."""
PROXY_PORT_OFFSET = 3000
DNS_PORT_OFFSET = 4000


CA_ENV_VAR = "BENCH_AUTHORITY"
"""The environment variable that holds the path of the CA certificate if clients use TLS. Children inherit it."""
BUILD_ENV_VAR = "BENCH_BUILD"
"""If this environment variable is "compiled" or "uncompiled", Quorate's nodes must run that build."""


class BenchmarkError(Exception):
    """The benchmark cannot continue. The user sees only the message, without a traceback."""


class MissingSoftwareError(BenchmarkError):
    """A program that the benchmark needs, such as etcd or ZooKeeper, is not installed."""


class ZkLoadResult(msgspec.Struct, frozen=True):
    """The throughput, latencies and errors reported by `zkload`.

    `cpu_share` is the generator's own CPU use as a fraction of one core.
    """

    operation: str
    connections: int
    window: int
    ops: int
    seconds: float
    ops_per_second: float
    p50_us: float
    p90_us: float
    p99_us: float
    p99_9_us: float
    max_us: float
    cpu_share: float
    disconnects: int
    unanswered: int
    errors: dict[str, int]

    def failures(self) -> str:
        """Return a description of all failures, or an empty string if there were none."""
        parts = [f"{count} x error {code}" for code, count in self.errors.items()]
        if self.disconnects:
            parts.append(f"{self.disconnects} disconnects")
        if self.unanswered:
            parts.append(f"{self.unanswered} unanswered")
        return ", ".join(parts)


class ZkLoadGenerator:
    """Compiles and runs `zkload.c`, the load generator for the ZooKeeper protocol."""

    def __init__(self, directory: Path) -> None:
        compiler = shutil.which("cc")
        if compiler is None:
            raise BenchmarkError("no C compiler: the load generator needs `cc` (Debian: apt install gcc libc6-dev)")
        self._program = directory / "zkload"
        subprocess.run([compiler, "-O2", "-o", self._program, BENCH_DIR / "loadgen" / "zkload.c"], check=True)

    def start(self, endpoints: Iterable[str], **options: object) -> subprocess.Popen[str]:
        """Start the generator. `options` are the command-line options of `zkload` without the leading dashes."""
        arguments = [text for name, value in options.items() for text in (f"--{name}", str(value))]
        return subprocess.Popen([self._program, *arguments, *endpoints], stdout=subprocess.PIPE, text=True)

    def finish(self, process: subprocess.Popen[str]) -> ZkLoadResult:
        """Wait for the generator and return its result. If it fails, it prints why and this raises `BenchmarkError`."""
        output, _ = process.communicate()
        if process.returncode != 0:
            raise BenchmarkError("the load generator failed")
        return msgspec.json.decode(output, type=ZkLoadResult)

    def run(self, endpoints: Iterable[str], **options: object) -> ZkLoadResult:
        return self.finish(self.start(endpoints, **options))


# --- Querying nodes ----------------------------------------------------------------------------


def send_four_letter_word(endpoint: str, word: str) -> str:
    """Send a ZooKeeper four-letter command and return the response. Raise `OSError` on failure."""
    host, _, port = endpoint.rpartition(":")
    with socket.create_connection((host, int(port)), timeout=5) as connection:
        connection.sendall(word.encode())
        chunks = iter(lambda: connection.recv(65536), b"")
        return b"".join(chunks).decode()


def zookeeper_mode(endpoint: str) -> str | None:
    """Return "leader", "follower" or "standalone", or None if the node is not serving."""
    try:
        response = send_four_letter_word(endpoint, "srvr")
    except OSError:
        return None
    modes = [line.removeprefix("Mode: ") for line in response.splitlines() if line.startswith("Mode: ")]
    return modes[0] if modes else None


ModeGetter: TypeAlias = Callable[[str], str | None]
"""Returns the mode of the node at an endpoint, or None if it is not serving."""


def wait_for_modes(
    endpoints: Sequence[str], check_alive: Callable[[], None], get_mode: ModeGetter = zookeeper_mode
) -> dict[str, str]:
    """Wait until all nodes serve and one leads, and return the mode of each endpoint.

    Raises:
        BenchmarkError: This did not happen within `START_TIMEOUT_S`.
    """
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        check_alive()
        modes = {endpoint: get_mode(endpoint) for endpoint in endpoints}
        serving = {endpoint: mode for endpoint, mode in modes.items() if mode is not None}
        if len(serving) == len(endpoints) and not {"leader", "standalone"}.isdisjoint(serving.values()):
            return serving
        time.sleep(0.05)
    raise BenchmarkError(f"no leader after {START_TIMEOUT_S:g} s; modes: {modes}")


class Cluster(Protocol):
    """The interface of a benchmark cluster: a context manager that starts its nodes on entry and stops them on exit."""

    name: str
    endpoints: list[str]

    def __enter__(self) -> Cluster: ...

    def __exit__(self, *exc_info: object) -> None: ...

    def modes(self) -> dict[str, str]:
        """Wait for a leader, and return "leader", "follower" or "standalone" for each endpoint."""
        ...


def last_zxid(endpoint: str) -> int:
    """Return the zxid of the last transaction that a node has applied, or -1 if it is not serving."""
    try:
        response = send_four_letter_word(endpoint, "srvr")
    except OSError:
        return -1
    zxids = [line.removeprefix("Zxid: ") for line in response.splitlines() if line.startswith("Zxid: ")]
    return int(zxids[0], 16) if zxids else -1


def wait_caught_up(cluster: Cluster) -> dict[str, str]:
    """Wait until every node serves and has reached the currently highest zxid, and return the modes."""
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        modes = cluster.modes()
        target_zxid = max(last_zxid(endpoint) for endpoint in cluster.endpoints)
        while time.monotonic() < deadline:
            if all(last_zxid(endpoint) >= target_zxid for endpoint in cluster.endpoints):
                return modes
            time.sleep(0.05)
    raise BenchmarkError(f"{cluster.name}: a node has not caught up after {START_TIMEOUT_S:g} s")


def wait_idle() -> None:
    """Wait until all child processes are nearly idle and dirty pages are flushed.

    This keeps work left over from an earlier load, such as a snapshot, out of the next measurement.
    """
    os.sync()
    deadline = time.monotonic() + IDLE_TIMEOUT_S
    before = children_cpu_seconds()
    while time.monotonic() < deadline:
        time.sleep(0.5)
        now = children_cpu_seconds()
        if now - before < 0.5 * IDLE_CPU_FRACTION:
            break
        before = now
    os.sync()


def children_cpu_seconds() -> float:
    """Return the total CPU time of this process's running children."""
    files = Path("/proc/self/task").glob("*/children")
    return sum(cpu_seconds(int(child)) for children in files for child in children.read_text().split())


def cpu_seconds(process_id: int) -> float:
    """Return the CPU time of a process. Raise `OSError` if it no longer exists."""
    return sum(user_and_kernel_seconds(process_id))


def worker_cpu_seconds(node_process_id: int) -> float:
    """Return the CPU time of a node's running child processes."""
    children = subprocess.run(["pgrep", "-P", str(node_process_id)], capture_output=True).stdout.split()
    return sum(cpu_seconds(int(child)) for child in children)


def user_and_kernel_seconds(process_id: int) -> tuple[float, float]:
    # The command name may contain any character, so split after it. utime and stime are then at indexes 11 and 12.
    fields = Path(f"/proc/{process_id}/stat").read_text().rpartition(")")[2].split()
    ticks_per_s = os.sysconf("SC_CLK_TCK")
    return int(fields[11]) / ticks_per_s, int(fields[12]) / ticks_per_s


def stop_process(process: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM, and SIGKILL if the process does not exit within `STOP_TIMEOUT_S`."""
    if process.poll() is None:
        process.terminate()
    try:
        process.wait(STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


# --- Certificates ------------------------------------------------------------------------------


def make_certificates(directory: Path, nodes: int) -> None:
    """Create a CA and certificates for local nodes, and make all benchmark clients use TLS from now on."""
    node_args = (["node", str(node), "127.0.0.1"] for node in range(nodes))
    for args in (["authority", "bench"], *node_args):
        command = [sys.executable, "-m", "quorate", "certs", *args, "--dir", str(directory)]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    os.environ[CA_ENV_VAR] = str(directory / "ca.pem")


# --- ZooKeeper ---------------------------------------------------------------------------------

ZOO_CFG = """\
tickTime=2000
initLimit=10
syncLimit=5
dataDir={data}
clientPort={client_port}
clientPortAddress={client_host}
admin.enableServer=false
4lw.commands.whitelist=*
maxClientCnxns=0
"""


class ZooKeeperCluster:
    """A ZooKeeper ensemble on loopback, run from Debian's package.

    It uses default settings, except for ports and directories, no admin server, no connection limit and all four-letter
    commands enabled.
    """

    def __init__(self, directory: Path, nodes: int = 3) -> None:
        self.name = "ZooKeeper"
        self._java = shutil.which("java")
        if self._java is None or not (JAR_DIR / "zookeeper.jar").exists():
            raise MissingSoftwareError("ZooKeeper or Java is not installed: scripts/install-peers.sh installs them")
        self._directory = directory
        self._reservation = PortReservation()
        base_port = self._reservation.take_block(nodes, (0, PEER_PORT_OFFSET, ADMIN_PORT_OFFSET))
        self._ports = [base_port + i for i in range(nodes)]
        self.endpoints = [f"127.0.0.1:{port}" for port in self._ports]
        self.processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> ZooKeeperCluster:
        try:
            for i in range(len(self._ports)):
                self.processes.append(self._start(i))
            self.modes()
            for endpoint in self.endpoints:
                self._check_durable(endpoint)
        except BaseException:
            self.__exit__()
            raise
        return self

    def start_node(self, index: int) -> None:
        """Wait for a node's process to exit, then restart it with its existing data."""
        self.processes[index].wait()
        self.processes[index] = self._start(index)

    def _start(self, index: int) -> subprocess.Popen[bytes]:
        number, port = index + 1, self._ports[index]
        servers = "".join(
            f"server.{i}=127.0.0.1:{port + PEER_PORT_OFFSET}:{port + ADMIN_PORT_OFFSET}\n"
            for i, port in enumerate(self._ports, 1)
        )
        directory = self._directory / f"zookeeper-{number}"
        data_dir = directory / "data"
        data_dir.mkdir(parents=True, exist_ok=True)
        (data_dir / "myid").write_text(f"{number}\n")
        settings = directory / "zoo.cfg"
        common = ZOO_CFG.format(data=data_dir, client_host="127.0.0.1", client_port=port)
        settings.write_text(common + (servers if len(self._ports) > 1 else ""))
        arguments = [
            str(self._java),
            "-cp",
            f"{LOG4J_DIR}:{JAR_DIR / 'zookeeper.jar'}",
            f"-Dzookeeper.log.dir={directory}",
            "-Dzookeeper.root.logger=INFO,ROLLINGFILE",
            "-Dzookeeper.jmx.log4j.disable=true",
            "org.apache.zookeeper.server.quorum.QuorumPeerMain",
            str(settings),
        ]
        with (directory / "console.log").open("ab") as console:
            return subprocess.Popen(arguments, stdout=console, stderr=subprocess.STDOUT)

    def _check_durable(self, endpoint: str) -> None:
        """Check that no system property has disabled `forceSync`, which is on by default."""
        for line in send_four_letter_word(endpoint, "envi").splitlines():
            if "forceSync" in line and not line.endswith("=yes"):
                raise BenchmarkError(f"ZooKeeper at {endpoint} does not sync its log: {line}")
        for process in self.processes:
            command_line = Path(f"/proc/{process.pid}/cmdline").read_bytes()
            if b"forceSync" in command_line or "JDK_JAVA_OPTIONS" in os.environ or "JAVA_TOOL_OPTIONS" in os.environ:
                raise BenchmarkError("a Java option may have disabled ZooKeeper's sync; unset it")

    def modes(self) -> dict[str, str]:
        def check_alive() -> None:
            for number, process in enumerate(self.processes, 1):
                if process.poll() is not None:
                    console = (self._directory / f"zookeeper-{number}" / "console.log").read_text()
                    raise BenchmarkError(f"ZooKeeper server {number} exited with code {process.returncode}:\n{console}")

        return wait_for_modes(self.endpoints, check_alive)

    def __exit__(self, *exc_info: object) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            stop_process(process)


# --- Quorate -----------------------------------------------------------------------------------


def check_build(process_id: int) -> None:
    """Raise `BenchmarkError` if the libraries that a node has loaded contradict `BUILD_ENV_VAR`."""
    if expected := os.environ.get(BUILD_ENV_VAR):
        mapped_files = Path(f"/proc/{process_id}/maps").read_text()
        actual = "compiled" if any(f"/{library}." in mapped_files for library in NODE.libraries()) else "uncompiled"
        if actual != expected:
            raise BenchmarkError(f"a node runs the {actual} build, expected {expected}; see `quorate compile --check`")


class QuorateNodes:
    """A Quorate cluster of separate `quorate node` processes that can be killed and restarted individually.

    The nodes run one service with default settings. `get_mode` queries the mode of a node of that service, and
    `settings` returns extra text to append to a node's `node.toml`. With `is_proxied`, the nodes reach each other at
    the keys of `proxy_routes`, and the caller must forward those ports to the values.
    """

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        service: str = "zookeeper",
        get_mode: ModeGetter = zookeeper_mode,
        settings: Callable[[int], str] = lambda node: "",
        is_proxied: bool = False,
        protocol: str | None = None,
    ) -> None:
        self.name = "Quorate"
        self.interpreter = [sys.executable]
        """The command that starts Python."""
        self.program = ["-m", "quorate"]
        """The interpreter's arguments that run the `quorate` command."""
        self._get_mode = get_mode
        member_offset = PROXY_PORT_OFFSET if is_proxied else PEER_PORT_OFFSET
        self._reservation = PortReservation()
        base_port = self._reservation.take_block(
            nodes, (0, PEER_PORT_OFFSET, ADMIN_PORT_OFFSET, DNS_PORT_OFFSET, member_offset)
        )
        self.endpoints = [f"127.0.0.1:{base_port + i}" for i in range(nodes)]
        self.proxy_routes = {base_port + member_offset + i: base_port + PEER_PORT_OFFSET + i for i in range(nodes)}
        self.processes: list[subprocess.Popen[bytes]] = []
        # The nodes stop when the write end is closed, which the kernel does if the benchmark is killed.
        self._stop_read_fd, self._stop_write_fd = os.pipe()
        self._node_dirs = [directory / f"quorate-{i}" for i in range(nodes)]
        members = "".join(f'{i} = "127.0.0.1:{base_port + member_offset + i}"\n' for i in range(nodes))
        protocol_setting = "" if protocol is None else f'protocol = "{protocol}"\n'
        for i, node_dir in enumerate(self._node_dirs):
            node_dir.mkdir(parents=True)
            dns = f'dns = "127.0.0.1:{base_port + DNS_PORT_OFFSET + i}"\n' if service == "consul" else ""
            (node_dir / "node.toml").write_text(
                f'cluster = "bench"\nnode = {i}\ndata = "data"\nservices = ["{service}"]\n{protocol_setting}'
                f'[listen]\n{service} = "127.0.0.1:{base_port + i}"\nadmin = '
                f'"127.0.0.1:{base_port + ADMIN_PORT_OFFSET + i}"\n'
                f'peer = "127.0.0.1:{base_port + PEER_PORT_OFFSET + i}"\n'
                f"{dns}[members]\n{members}{settings(i)}"
            )

    def __enter__(self) -> QuorateNodes:
        try:
            self.processes = [self._start(i) for i in range(len(self._node_dirs))]
            self.modes()
            for process in self.processes:
                check_build(process.pid)
        except BaseException:
            self.__exit__()
            raise
        return self

    def _start(self, index: int) -> subprocess.Popen[bytes]:
        directory = self._node_dirs[index]
        command = [*self.interpreter, *self.program, "node", "--config", str(directory / "node.toml")]
        command += ["--stop-with-fd", str(self._stop_read_fd)]
        with (directory / "node.log").open("ab") as log:
            return subprocess.Popen(command, stdout=log, stderr=log, pass_fds=(self._stop_read_fd,))

    def start_node(self, index: int) -> None:
        """Wait for a node's process to exit, then restart it with its existing data."""
        self.processes[index].wait()
        self.processes[index] = self._start(index)

    def data_dir(self, index: int) -> Path:
        return self._node_dirs[index] / "data"

    def modes(self) -> dict[str, str]:
        def check_alive() -> None:
            for process, directory in zip(self.processes, self._node_dirs, strict=True):
                if process.poll() is not None:
                    log = (directory / "node.log").read_text()[-4000:]
                    raise BenchmarkError(
                        f"{directory.name} exited with code {process.returncode}; its log ends with:\n{log}"
                    )

        return wait_for_modes(self.endpoints, check_alive, self._get_mode)

    def __exit__(self, *exc_info: object) -> None:
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            stop_process(process)
        os.close(self._stop_write_fd)
        os.close(self._stop_read_fd)


class QuorateCluster:
    """A Quorate cluster started with `quorate up`, as a user would run it, using the benchmark's interpreter."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        arguments: Sequence[str] = (),
        service: str = "zookeeper",
        get_mode: ModeGetter = zookeeper_mode,
    ) -> None:
        self.name = "Quorate"
        self._service = service
        self._get_mode = get_mode
        self.directory = directory / "quorate"
        self._output = directory / "quorate-up.log"
        self._nodes = nodes
        self._arguments = arguments
        self._reservation = PortReservation()
        self._base_port = self._reservation.take_block(nodes, (0, PEER_PORT_OFFSET, ADMIN_PORT_OFFSET))
        self.endpoints = [f"127.0.0.1:{self._base_port + i}" for i in range(nodes)]
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> QuorateCluster:
        self.start()
        return self

    def start(self) -> None:
        """Start all nodes with any existing data, and wait for a leader."""
        command = [sys.executable, "-m", "quorate", "up", "--nodes", str(self._nodes), "--data", str(self.directory)]
        command += ["--services", self._service, f"--{self._service}-port", str(self._base_port)]
        command += [
            "--peer-port",
            str(self._base_port + PEER_PORT_OFFSET),
            "--admin-port",
            str(self._base_port + ADMIN_PORT_OFFSET),
        ]
        command += ["--no-restart", *self._arguments]
        with self._output.open("ab") as output:
            self._process = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT)
        try:
            self.modes()
        except BaseException:
            self.stop()
            raise

    def modes(self) -> dict[str, str]:
        def check_alive() -> None:
            if self._process is None or self._process.poll() is not None:
                raise BenchmarkError(f"quorate up exited; its output was:\n{self._output.read_text()}")

        return wait_for_modes(self.endpoints, check_alive, self._get_mode)

    def stop(self) -> None:
        if self._process is not None:
            if self._process.poll() is None:
                self._process.send_signal(signal.SIGINT)
            stop_process(self._process)

    def __exit__(self, *exc_info: object) -> None:
        self.stop()

    def status(self, node: int = 0) -> dict[str, Any]:
        """Return the status document from a node's admin listener."""
        return self.admin_request(node, "GET", "/status")

    def process_id(self, node: int) -> int:
        """Return a node's process ID, found among the children of `quorate up`.

        Raise `BenchmarkError` if there is none.
        """
        assert self._process is not None
        for text in Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split():
            if f"/node-{node}/".encode() in Path(f"/proc/{text}/cmdline").read_bytes():
                return int(text)
        raise BenchmarkError(f"node {node} has no process")

    def kill(self) -> None:
        """Send SIGKILL to all nodes, then stop `quorate up`."""
        for node in range(self._nodes):
            os.kill(self.process_id(node), signal.SIGKILL)
        self.stop()

    def admin_request(self, node: int, method: str, path: str) -> dict[str, Any]:
        """Send a request to a node's admin listener and return the JSON response. Raise `BenchmarkError` on failure."""
        return admin_request(self.endpoints[node], method, path, self.directory / "operators")


def admin_request(endpoint: str, method: str, path: str, token_file: Path | None = None) -> dict[str, Any]:
    """Call the admin API of the node that serves clients at `endpoint`. Raise `BenchmarkError` on failure."""
    url = f"http://127.0.0.1:{int(endpoint.rpartition(':')[2]) + ADMIN_PORT_OFFSET}{path}"
    headers = {"Content-Type": "application/json"}
    try:
        if token_file is not None:
            headers["Authorization"] = f"Bearer {token_file.read_text().strip()}"
        request = urllib.request.Request(url, method=method, headers=headers)
        with urllib.request.urlopen(request, timeout=30) as response:
            body = response.read()
    except OSError as error:
        raise BenchmarkError(f"{method} {url}: {error}") from error
    document = json.loads(body or b"{}")
    if not isinstance(document, dict):
        raise BenchmarkError(f"{method} {url}: expected an object, got {body[:100]!r}")
    return document


def start_snapshot(endpoint: str) -> Callable[[], bool]:
    """Ask a node for a snapshot of its first group, and return a function that tells whether it is complete."""
    index = admin_request(endpoint, "GET", "/status")["groups"][0]["applied_index"]

    def is_complete() -> bool:
        if time.monotonic() > deadline:
            raise BenchmarkError(f"no snapshot within {SNAPSHOT_TIMEOUT_S:g} s")
        return bool(admin_request(endpoint, "GET", "/status")["groups"][0]["snapshot_index"] >= index)

    deadline = time.monotonic() + SNAPSHOT_TIMEOUT_S
    admin_request(endpoint, "POST", "/snapshot")
    return is_complete


@contextlib.contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn a `BenchmarkError` into a message and exit code: 2 if software is missing, otherwise 1.

    SIGTERM is handled like Ctrl-C, so that `timeout` and `kill` also stop all servers.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    except BenchmarkError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2 if isinstance(error, MissingSoftwareError) else 1)
