"""The harness for real processes: `Process` runs any server, and `Cluster` runs Quorate nodes and their clients.

Nodes are started as users start them: `python -m quorate node --config FILE`. Each node holds the read end of a pipe
whose write end belongs to the test process (`--stop-with-fd`), so no node outlives a killed test run. To save time,
`make integration` forks most nodes and commands instead: see `fork_server`.

Set QUORATE_TEST_PROTOCOL=paxos (or raft, zab, or a list as accepted by `quorate up --protocol`) to run every cluster on
that protocol instead of the defaults.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Any, TypeVar

from kazoo.client import KazooClient
from kazoo.handlers.threading import KazooTimeoutError
from kazoo.retry import KazooRetry

from quorate.__main__ import runs_node
from quorate.common.security.local_token import LOCAL_TOKEN_FILE
from quorate.net.port_reservation import PortReservation
from quorate.node.config.config import NodeConfig, make_config, render_config
from quorate.services.registry import listeners_of
from tests.support.deadlines import scaled
from tests.support.e2e import fork_server
from tests.support.process_state import resident_bytes

READY_TIMEOUT_S = scaled(60.0)
"""Timeout for operations that take well under a second on an idle machine, with a wide margin for a busy one."""

LOAD_PAUSE_S = 0.02
"""The pause between the requests of a background client. Without it, the load would take all CPU time, and slow down
the operation under test. A test that needs a request in flight at every moment does not pause."""

LOG_TAIL_CHARACTERS = 6000

PROTOCOL = os.environ.get("QUORATE_TEST_PROTOCOL")

SMALL_STORAGE = {"storage": {"segment_bytes": 1 << 16, "snapshot_threshold_bytes": 1 << 17}}
"""The smallest allowed WAL settings, which cause snapshots and segment rotation after a few hundred writes."""

Value = TypeVar("Value")


def pause(seconds: float) -> None:
    """Sleep. Use this only between polls, or when the test is about elapsed time."""
    threading.Event().wait(seconds)


def eventually(
    check: Callable[[], Value | None], description: str, within_s: float = READY_TIMEOUT_S, every_s: float | None = None
) -> Value:
    """Poll `check` and return its first truthy result.

    By default, the interval grows from 0.02 s to 0.25 s, because polling takes CPU time from the nodes.
    On timeout, raise an AssertionError that includes `description`.
    """
    start_s = time.monotonic()
    while True:
        value = check()
        if value:
            return value
        elapsed_s = time.monotonic() - start_s
        assert elapsed_s < within_s, f"timed out after {within_s:g} s waiting until: {description}"
        pause(every_s or min(0.02 + elapsed_s / 8, 0.25))


class Process:
    """A program that appends its output to a log file. It can be started again after it has exited."""

    def __init__(self, log_path: Path) -> None:
        self.log_path = log_path
        self._process: subprocess.Popen[bytes] | fork_server.ForkedProcess | None = None

    def spawn(self, command: Sequence[str | Path], **options: Any) -> None:
        """Start the program without waiting for it. `options` are those of `subprocess.Popen`."""
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options)

    @property
    def process(self) -> subprocess.Popen[bytes] | fork_server.ForkedProcess:
        assert self._process is not None, f"the process of {self.log_path} was never started"
        return self._process

    @property
    def pid(self) -> int:
        return self.process.pid

    def is_running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def assert_running(self) -> None:
        assert self.is_running(), f"the process of {self.log_path} has exited:\n{self.log_tail()}"

    def send(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)

    def kill(self) -> None:
        """If the process is running, send SIGKILL and wait for it to exit."""
        if self.is_running():
            self.send(signal.SIGKILL)
            self.process.wait()

    def stop(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Signal the process to stop, and return its exit code."""
        self.send(number)
        return self.exit_code()

    def exit_code(self, within_s: float = READY_TIMEOUT_S) -> int:
        """Wait for the process to exit, and return its exit code."""
        return self.process.wait(within_s)

    def close(self) -> None:
        """Kill the process, and print the end of its log for the report of a failed test."""
        self.kill()
        print(self.log_tail())

    def log_text(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def log_tail(self) -> str:
        return self.log_text()[-LOG_TAIL_CHARACTERS:]

    def wait_for_log(self, text: str, since: int = 0, within_s: float = READY_TIMEOUT_S) -> str:
        """Wait for a log line that contains `text` after character offset `since`, and return the first one."""

        def check() -> str | None:
            was_running = self.is_running()
            found = next((line for line in self.log_text()[since:].splitlines() if text in line), None)
            assert found or was_running, f"the process has exited without logging {text!r}:\n{self.log_tail()}"
            return found

        return eventually(check, f"{self.log_path} contains {text!r}", within_s)


@contextlib.contextmanager
def background(command: Sequence[str | Path], log_path: Path, **options: Any) -> Iterator[Process]:
    """Run a program with an empty log until the block ends. `options` are those of `subprocess.Popen`."""
    log_path.write_bytes(b"")
    with contextlib.closing(Process(log_path)) as process:
        process.spawn(command, **options)
        yield process


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The fields of a node's `/status` response that tests use."""

    role: str
    leader: int | None
    term: int
    ready: bool
    applied_index: int
    commit_index: int
    snapshot_index: int
    disk_full: bool
    raw: Mapping[str, Any]

    def leadership_number(self) -> int:
        """Return the Raft term, the ZAB epoch or the round of the Paxos ballot."""
        _, _, number = self.raw["groups"][0]["term_label"].partition(" ")
        return int(number.partition(".")[0])


class Node(Process):
    """One node process and its directory."""

    def __init__(self, config: NodeConfig, directory: Path, wrapper: Sequence[str]) -> None:
        super().__init__(directory / "node.log")
        self.config = config
        self.node = config.node
        self.directory = directory
        self.data = config.data
        self.wrapper = tuple(wrapper)
        self.config_path = directory / "node.toml"
        self.paused = False
        self.source: Path | None = None
        """Source directory of another release to run, or None to run the code under test."""
        self.python: Path | None = None
        """The interpreter of an environment in which another release is installed."""
        self.variables: dict[str, str] = {}
        """Additional environment variables."""
        directory.mkdir(parents=True, exist_ok=True)
        self.config_path.write_text(render_config(config))

    @property
    def address(self) -> str:
        return str(self.config.listen["zookeeper"])

    @property
    def peer(self) -> str:
        """The address at which other nodes reach this node."""
        return str(self.config.listen.peer)

    @property
    def pid(self) -> int:
        """The id of the node's own process, even if a wrapper such as strace started it."""
        if not self.wrapper:
            return self.process.pid
        return int(self.require_status().raw["pid"])

    def start(self, stop_fd: int) -> None:
        assert not self.is_running(), f"node {self.node} is already running"
        arguments = ["node", "--config", str(self.config_path), "--stop-with-fd"]
        if fork_server.is_enabled() and not (self.wrapper or self.variables or self.source or self.python):
            with self.log_path.open("ab") as log:
                fds = [log.fileno(), log.fileno(), stop_fd]
                self._process = fork_server.server_for_node(self.node).start([*arguments, "3"], fds)
            return
        self.spawn(
            [*self.wrapper, self.python or sys.executable, "-m", "quorate", *arguments, str(stop_fd)],
            pass_fds=(stop_fd,),
            start_new_session=True,
            env=os.environ | self.variables | ({} if self.source is None else {"PYTHONPATH": str(self.source)}),
        )

    def kill(self) -> None:
        super().kill()
        self.paused = False

    def suspend(self) -> None:
        self.send(signal.SIGSTOP)
        self.paused = True

    def resume(self) -> None:
        self.send(signal.SIGCONT)
        self.paused = False

    def shut_down(self) -> None:
        """Terminate the process at the end of a test, whatever its state."""
        if not self.is_running():
            return
        if not self.wrapper:
            self.process.terminate()
        # A wrapped node exits because its pipe was closed, and the wrapper exits with it.
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(scaled(10))
        self.process.kill()
        self.process.wait()

    def get(self, path: str, timeout_s: float = READY_TIMEOUT_S) -> bytes:
        """Return the body at `path` on the admin listener, as an operator. Raises `OSError` or `HTTPException`."""
        request = urllib.request.Request(f"http://{self.config.listen.admin}{path}")
        with contextlib.suppress(FileNotFoundError, IndexError):
            tokens = self.config.admin.operator_token_file or self.data / LOCAL_TOKEN_FILE
            request.add_header("authorization", f"Bearer {tokens.read_text().split()[-1]}")
        with urllib.request.urlopen(request, timeout=timeout_s) as response:
            return bytes(response.read())

    def get_json(self, path: str) -> Any:
        """Return the JSON at `path` on the admin listener, or None if the node does not respond."""
        try:
            return json.loads(self.get(path, scaled(5)))
        except OSError, HTTPException, ValueError:
            return None

    def status(self) -> NodeStatus | None:
        """Return the node's status, or None if it does not respond."""
        raw = self.get_json("/status")
        if raw is None:
            return None
        # A node that is forming or joining a cluster has no groups yet.
        group = next(iter(raw["groups"]), dict.fromkeys(("applied_index", "commit_index", "snapshot_index"), 0))
        return NodeStatus(
            role=raw["role"],
            leader=raw["leader"],
            term=raw["term"],
            ready=raw["ready"],
            applied_index=group["applied_index"],
            commit_index=group["commit_index"],
            snapshot_index=group["snapshot_index"],
            disk_full=raw["disk_full"],
            raw=raw,
        )

    def require_status(self) -> NodeStatus:
        return eventually(self.status, f"node {self.node} responds on its admin listener")

    def resident_bytes(self) -> int:
        """Return the resident set size of the process."""
        assert isinstance(self.process, subprocess.Popen), "to measure memory, use the fixture `new_interpreters`"
        return resident_bytes(self.pid)

    def peak_resident_bytes(self) -> int:
        """Return the largest resident set size that the process has had."""
        return int(Path(f"/proc/{self.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10

    def segments(self) -> list[Path]:
        """Return the WAL segment files, oldest first."""
        return sorted((self.data / "log").glob("*.segment"))


class Cluster:
    """A set of node processes on this machine. `close` stops any that are still running."""

    def __init__(
        self,
        directory: Path,
        nodes: int = 3,
        settings: Mapping[str, Any] | None = None,
        *,
        name: str = "tested",
        data_directories: Mapping[int, Path] | None = None,
        wrapper: Callable[[int], Sequence[str]] = lambda node: (),
        services: Sequence[str] = ("zookeeper",),
        spare_services: Sequence[str] = (),
        protocol: str | None = PROTOCOL,
        host: str = "127.0.0.1",
    ) -> None:
        """Configure the nodes without starting them.

        `settings` holds configuration sections shared by all nodes. `wrapper` returns a prefix for a node's command
        line. `spare_services` get a port, but are not enabled.
        """
        self._host = host
        self._reservation = PortReservation()
        peers = {str(node): f"{self._host}:{port}" for node, port in enumerate(self._reservation.take(nodes))}
        self.directory = directory
        self.name = name
        self._settings = settings or {}
        self._services = services
        self._listeners = [*listeners_of([*services, *spare_services]), "admin"]
        self._protocol = protocol
        self._clients: list[Any] = []
        self._closed = False
        self._pipe_read_fd, self._pipe_write_fd = os.pipe()
        self.nodes: list[Node] = []
        """Current members, and nodes that are about to join."""
        self.removed_nodes: list[Node] = []
        """Nodes that were removed from the cluster."""
        for node in range(nodes):
            self._make_node(node, peers, (data_directories or {}).get(node), wrapper(node))

    # --- nodes -------------------------------------------------------------------------------

    def _make_node(
        self,
        node: int,
        peers: Mapping[str, str],
        data: Path | None,
        wrapper: Sequence[str] = (),
        join: bool = False,
        role: str = "core",
    ) -> Node:
        ports = self._reservation.take(len(self._listeners))
        listeners = zip(self._listeners, ports, strict=True)
        directory = self.directory / f"node-{node}"
        settings = {
            "cluster": self.name,
            "node": node,
            "role": role,
            "data": str(data or directory / "data"),
            "members": peers,
            "services": [*self._services],
            "listen": {listener: f"{self._host}:{port}" for listener, port in listeners},
            # Without `join = false`, a single node first waits 1.5 s for the members of an existing cluster.
            **({"join": join} if join or len(peers) == 1 else {}),
            **({"protocol": self._protocol} if self._protocol is not None else {}),
            **self._settings,
        }
        self.nodes.append(Node(make_config(settings), directory, wrapper))
        return self.nodes[-1]

    def new_node(self, node: int, role: str = "core") -> Node:
        """Configure a joining node with an empty directory and the current members, without starting it."""
        peers = {str(member.node): member.peer for member in self.nodes}
        [port] = self._reservation.take(1)
        return self._make_node(node, {**peers, str(node): f"{self._host}:{port}"}, None, join=True, role=role)

    def node(self, number: int) -> Node:
        """Return the node with the given id."""
        return next(node for node in self.nodes if node.node == number)

    def mark_removed(self, node: Node) -> None:
        """Record that the node is no longer a member."""
        self.nodes.remove(node)
        self.removed_nodes.append(node)

    def command(self, *arguments: str, within_s: float = READY_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
        """Run `quorate ARGUMENTS --endpoint ...` with the admin listeners of all running nodes."""
        endpoints = [
            text for node in self.nodes if node.is_running() for text in ("--endpoint", str(node.config.listen.admin))
        ]
        return quorate(*arguments, *endpoints, within_s=within_s)

    def members(self) -> Mapping[str, Any] | None:
        """Return the newest `GET /members` response among the running nodes, or None if no member responds."""
        responses = [
            members for node in self.nodes if node.is_running() and (members := node.get_json("/members")) is not None
        ]
        # A node that is forming or joining reports version 0 and the members from its configuration.
        newest = max(responses, key=lambda members: int(members["version"]), default=None)
        return newest if newest is not None and newest["version"] else None

    def wait_until_joined(self, number: int) -> None:
        """Wait until every group has recorded the incarnation of an added node, which the next change requires."""

        def check() -> bool:
            members = self.members()
            if members is None or members["pending_groups"]:
                return False
            return any(m["node"] == number and m["incarnation"] for m in members["members"])

        eventually(check, f"node {number} has joined")

    def wait_settled(self, voters: Sequence[int], learners: Sequence[int] = ()) -> Node:
        """Wait until every group has exactly these members and every node has caught up. Return the leader."""

        def check() -> Node | None:
            leader = self._find_leader()
            members = leader.get_json("/members") if leader is not None else None
            if leader is None or members is None or members["pending_groups"]:
                return None
            is_voter = {member["node"]: member["voter"] for member in members["members"] if not member["leaving"]}
            if is_voter != {**dict.fromkeys(voters, True), **dict.fromkeys(learners, False)}:
                return None
            groups = leader.require_status().raw["groups"]
            return leader if all(sorted(group["voters"]) == sorted(voters) for group in groups) else None

        eventually(check, f"every group has voters {list(voters)} and learners {list(learners)}")
        return self.wait_ready()

    def start(self) -> Cluster:
        """Start all nodes and wait until they have a leader."""
        for node in self.nodes:
            self.start_node(node)
        self.wait_ready()
        exited = [node.node for node in self.nodes if not node.is_running()]
        assert not exited, f"nodes {exited} did not start: {self.nodes[exited[0]].log_text()}"
        eventually(self._all_know_members, "every node knows the members")
        return self

    def _all_know_members(self) -> bool:
        statuses = [node.status() for node in self.nodes]
        return all(status is not None and status.raw["membership"]["version"] > 0 for status in statuses)

    def start_node(self, node: Node) -> None:
        node.start(self._pipe_read_fd)

    def leader(self) -> Node:
        """Wait for a leader that is ready and followed by a majority, and return it."""
        return eventually(self._find_leader, "a majority follows a leader")

    def _find_leader(self) -> Node | None:
        statuses = {
            node.node: status for node in self.nodes if node.is_running() and (status := node.status()) is not None
        }
        for number, status in statuses.items():
            if status.role != "leader" or not status.ready:
                continue
            voters = status.raw["groups"][0]["voters"]
            followers = [s for n, s in statuses.items() if n in voters and same_leadership(s, status)]
            if 2 * len(followers) > len(voters):
                return self.node(number)
        return None

    def followers(self) -> list[Node]:
        leader = self.leader()
        return [node for node in self.nodes if node is not leader and node.is_running()]

    def wait_ready(self) -> Node:
        """Wait until every running node follows the same leader and has applied all committed entries.

        Return the leader.
        """

        def check() -> Node | None:
            leader = self._find_leader()
            leader_status = leader.status() if leader is not None else None
            if leader is None or leader_status is None:
                return None
            # Query the other nodes after the leader, so that ongoing writes cannot make this wait forever.
            statuses = [node.status() for node in self.nodes if node.is_running()]
            caught_up = all(
                status is not None
                and status.leader == leader.node
                and status.applied_index >= leader_status.commit_index
                and all(group["serving"] for group in status.raw["groups"])
                for status in statuses
            )
            return leader if caught_up else None

        return eventually(check, "every running node follows the leader and has caught up")

    def close(self) -> None:
        """Stop all clients and nodes. This method is idempotent."""
        if self._closed:
            return
        self._closed = True
        for client in self._clients:
            close_client(client)
        # Closing the pipe is enough to stop the nodes, but signaling each one is faster.
        os.close(self._pipe_write_fd)
        nodes = [*self.nodes, *self.removed_nodes]
        for node in nodes:
            if node.is_running() and node.paused:
                node.resume()
        for node in nodes:
            node.shut_down()
        os.close(self._pipe_read_fd)
        self._reservation.release()

    # --- clients -----------------------------------------------------------------------------

    def client(
        self, nodes: Sequence[Node] | None = None, *, timeout_s: float = 10.0, client_class: Any = KazooClient
    ) -> Any:
        """Return a kazoo client connected to `nodes` (by default, all). It reconnects quickly and indefinitely."""
        hosts = ",".join(node.address for node in nodes or self.nodes)
        client = client_class(
            hosts=hosts,
            timeout=timeout_s,
            connection_retry=KazooRetry(max_tries=-1, delay=0.02, backoff=1, max_delay=0.05),
            command_retry=KazooRetry(max_tries=-1, delay=0.02, backoff=1, max_delay=0.05, deadline=READY_TIMEOUT_S),
        )
        self._clients.append(client)
        client.start(timeout=READY_TIMEOUT_S)
        return client


def same_leadership(first: NodeStatus, second: NodeStatus) -> bool:
    return (first.leader, first.term) == (second.leader, second.term)


def quorate(*arguments: str, within_s: float = READY_TIMEOUT_S) -> subprocess.CompletedProcess[str]:
    """Run the CLI in a subprocess, as a user would."""
    if fork_server.is_enabled() and not runs_node([*arguments]):
        return fork_server.run_command(arguments, 2 * within_s)
    command = [sys.executable, "-m", "quorate", *arguments]
    return subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=2 * within_s, check=False
    )


def succeed(result: subprocess.CompletedProcess[str]) -> str:
    """Assert that the command exited with code 0, and return its stdout."""
    assert result.returncode == 0, f"exit code {result.returncode}: {result.stdout}\n{result.stderr}"
    return result.stdout


def fail(result: subprocess.CompletedProcess[str]) -> str:
    """Assert that the command exited with code 1 and without a traceback, and return its stderr."""
    assert result.returncode == 1, f"exit code {result.returncode}: {result.stdout}\n{result.stderr}"
    assert "Traceback" not in result.stderr, result.stderr
    return result.stderr


def close_client(client: Any) -> None:
    """Close a client whose cluster may already have stopped."""
    with contextlib.suppress(KazooTimeoutError):
        client.stop()
    client.close()


@contextlib.contextmanager
def running(target: Callable[[threading.Event], None], count: int = 1) -> Iterator[threading.Event]:
    """Run `target(stopping)` in `count` threads.

    On exit, set `stopping`, join the threads and raise their first error.
    """
    stopping = threading.Event()
    failures: list[BaseException] = []

    def run() -> None:
        try:
            target(stopping)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=run, daemon=True) for _ in range(count)]
    for thread in threads:
        thread.start()
    try:
        yield stopping
    finally:
        stopping.set()
        for thread in threads:
            thread.join(READY_TIMEOUT_S)
    assert not any(thread.is_alive() for thread in threads), "a thread did not stop on request"
    if failures:
        raise failures[0]
