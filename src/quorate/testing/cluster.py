"""A local three-process cluster for tests, whose nodes can be killed, restarted and partitioned."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from quorate.common.duration import convert_settings
from quorate.common.forks import temporary_directory
from quorate.common.platforms import IS_POSIX, NEEDS_POSIX
from quorate.common.runtime.loop_thread import LoopThread
from quorate.common.security.local_token import LOCAL_TOKEN_FILE
from quorate.common.user_files import absolute_path
from quorate.errors import CannotStart
from quorate.net.port_reservation import loopback_ports
from quorate.node.config.config import NodeConfig, make_config, render_config
from quorate.node.security.bearer_tokens import TokenFile
from quorate.services.objects.workers.code_check import find_start_failure
from quorate.services.registry import listeners_of
from quorate.testing.environment import client_environment
from quorate.testing.proxy import PartitionProxy

HOST: Final = "127.0.0.1"
NODES: Final = range(3)
TIMEOUT_S: Final = 60.0
"""Generous, because an operation that takes a second on an idle machine can take this long on a busy one."""
POLL_INTERVAL_S: Final = 0.02


class Cluster:
    """A local cluster of three node processes, for testing how an application handles failures.

    The nodes are numbered 0, 1 and 2 and serve etcd, ZooKeeper, Consul and DNS clients. Their data is stored in
    temporary directories and survives a restart of the node. The nodes never outlive this process.

    Each service has its own leader, so some methods take a `service`: "etcd", which `quorate.Client` also uses,
    "zookeeper", "consul", or "objects" if the cluster serves objects.

    Example:
        ```python
        from quorate.testing.cluster import Cluster

        with Cluster() as cluster, quorate.Client(cluster.address) as client:
            client.put("greeting", "hello")
            cluster.kill_leader()
            cluster.wait_ready()
            assert client.get("greeting").text == "hello"
        ```
    """

    def __init__(
        self, *, objects: str | os.PathLike[str] | None = None, settings: Mapping[str, Any] | None = None
    ) -> None:
        """Configure the cluster. Use `with` to run it.

        Args:
            objects: A Python file whose object classes and transactions to serve, as with `quorate serve`.
            settings: Configuration values for all nodes by dotted name, such as
                `{"zookeeper.max_session_timeout_ms": 90_000}`.
        """
        self._code = None if objects is None else absolute_path(objects)
        self._services = ("etcd", "zookeeper", "consul", *(() if objects is None else ("objects",)))
        self._listeners = ("peer", "admin", *listeners_of(self._services))
        self._settings = convert_settings(settings or {})
        self._nodes: list[_NodeProcess] = []
        self._isolated: set[int] = set()
        self._proxy = PartitionProxy()
        self._thread: LoopThread | None = None
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        """Start the nodes and wait until all three are serving.

        Raises:
            CannotStart: A node exited during startup or cannot load `objects`, or the system is Windows.
            TimeoutError: The cluster was not ready within a minute.
        """
        if not IS_POSIX:
            raise CannotStart(f"a cluster of node processes {NEEDS_POSIX}")
        if self._nodes:
            raise RuntimeError("a Cluster can be used only once; create a new one")
        with ExitStack() as stack:
            directory = stack.enter_context(temporary_directory())
            ports = stack.enter_context(loopback_ports(len(self._listeners) * len(NODES)))
            thread = self._thread = LoopThread("quorate-testing", asyncio.SelectorEventLoop)
            stack.callback(thread.close)
            stack.callback(lambda: thread.call(self._proxy.close()))
            # The nodes inherit the read end and stop at EOF, which they see however this process exits.
            read_fd, write_fd = os.pipe()
            stack.callback(os.close, read_fd)
            stack.callback(os.close, write_fd)
            for config in self._make_configs(directory, ports, thread):
                self._nodes.append(_NodeProcess(config, directory / f"node-{config.node}.toml", read_fd))
                stack.callback(self._nodes[-1].kill)
            for process in self._nodes:
                process.start()
            self.wait_ready()
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._thread is not None and not self._thread.is_inherited:
            self._stack.close()

    # --- Client addresses ------------------------------------------------------------------------------

    @property
    def addresses(self) -> Sequence[str]:
        """Each node's address for `quorate.Client` and etcd clients, as "127.0.0.1:PORT"."""
        return [str(node.config.listen["etcd"]) for node in self._nodes]

    @property
    def address(self) -> str:
        """All `addresses`, separated by commas, in the form that `quorate.Client` accepts."""
        return ",".join(self.addresses)

    @property
    def zookeeper(self) -> str:
        """The nodes' addresses for ZooKeeper clients, separated by commas."""
        return ",".join(str(node.config.listen["zookeeper"]) for node in self._nodes)

    @property
    def consul(self) -> Sequence[str]:
        """Each node's address for Consul clients, as "127.0.0.1:PORT"."""
        return [str(node.config.listen["consul"]) for node in self._nodes]

    @property
    def dns(self) -> Sequence[str]:
        """Each node's address for DNS queries about Consul services, as "127.0.0.1:PORT"."""
        return [str(node.config.listen["dns"]) for node in self._nodes]

    @property
    def objects(self) -> Sequence[str]:
        """Each node's URL for `quorate.Objects`, as "http://127.0.0.1:PORT". Empty if the cluster serves no objects."""
        return [f"http://{node.config.listen['objects']}" for node in self._nodes if self._code is not None]

    @property
    def console(self) -> str:
        """The URL of node 0's web console, as "http://127.0.0.1:PORT/"."""
        return f"http://{self._nodes[0].config.listen.admin}/"

    def _client_environment(self) -> dict[str, str | None]:
        admin_addresses = ",".join(str(node.config.listen.admin) for node in self._nodes)
        return client_environment(self.address, self.consul[0], ",".join(self.objects), admin_addresses)

    # --- Fault injection -------------------------------------------------------------------------------

    def leader(self, service: str = "etcd") -> int:
        """Wait until the cluster is ready, and return the leader's node number.

        Args:
            service: "etcd", "zookeeper", "consul" or "objects".

        Raises:
            TimeoutError: The cluster was not ready within a minute.
            CannotStart: A node exited unexpectedly.
        """
        return self.wait_ready()[service]

    def kill_leader(self, service: str = "etcd") -> int:
        """Wait until the cluster is ready, and then `kill` the leader.

        Args:
            service: "etcd", "zookeeper", "consul" or "objects".

        Returns:
            The number of the killed node.
        """
        node = self.leader(service)
        self.kill(node)
        return node

    def kill(self, node: int) -> None:
        """Crash a node with SIGKILL. Its data directory is kept.

        Args:
            node: The node's number: 0, 1 or 2.
        """
        self._nodes[node].kill()

    def start(self, node: int) -> None:
        """Restart a killed node. Call `wait_ready` to wait until it has caught up.

        Args:
            node: The node's number: 0, 1 or 2.

        Raises:
            RuntimeError: The node is already running.
        """
        self._nodes[node].start()

    def partition(self, service: str = "etcd") -> Partition:
        """Isolate the leader from the other two nodes.

        Clients can still reach every node. Call `wait_ready` to wait until the other nodes have elected a new leader.

        Args:
            service: "etcd", "zookeeper", "consul" or "objects".

        Returns:
            The partition, which lasts until `Partition.heal` is called or its `with` block ends.
        """
        return self.isolate(self.leader(service))

    def isolate(self, node: int) -> Partition:
        """Isolate a node from the other two nodes. Clients can still reach every node.

        Args:
            node: The node's number: 0, 1 or 2.

        Returns:
            The partition, which lasts until `Partition.heal` is called or its `with` block ends.
        """
        self._set_isolated({*self._isolated, node})
        return Partition(node, lambda: self._set_isolated(self._isolated - {node}))

    def wait_ready(self) -> dict[str, int]:
        """Wait until each service has a leader and all running nodes have caught up with it.

        Isolated nodes are ignored.

        Returns:
            The leader's node number for each service.

        Raises:
            TimeoutError: The cluster was not ready within a minute.
            CannotStart: A node exited unexpectedly.
        """
        deadline_s = time.monotonic() + TIMEOUT_S
        while (leaders := self._poll_leaders()) is None:
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"the nodes did not all catch up with a leader within {TIMEOUT_S:g} s")
            time.sleep(POLL_INTERVAL_S)
        return leaders

    # --- Internals -------------------------------------------------------------------------------------

    def _make_configs(self, directory: Path, ports: Sequence[int], thread: LoopThread) -> Iterator[NodeConfig]:
        """Yield each node's configuration. Each listener uses one of `ports`, and peers connect through a proxy."""
        node_ports = [ports[node :: len(NODES)] for node in NODES]
        proxy_ports = [thread.call(self._proxy.open(peer)) for peer, *_ in node_ports]
        objects = {} if self._code is None else {"objects": {"code": str(self._code)}}
        for node in NODES:
            listeners = zip(self._listeners, node_ports[node], strict=True)
            yield make_config(
                {
                    "cluster": "tested",
                    "node": node,
                    "data": str(directory / f"node-{node}"),
                    "members": {str(member): f"{HOST}:{port}" for member, port in enumerate(proxy_ports)},
                    "listen": {listener: f"{HOST}:{port}" for listener, port in listeners},
                    "services": list(self._services),
                    **objects,
                    "storage": {"segment_bytes": 1 << 20, "snapshot_threshold_bytes": 16 << 20},
                },
                self._settings,
            )

    def _set_isolated(self, nodes: set[int]) -> None:
        assert self._thread is not None, "the cluster is not running"
        self._isolated = nodes
        self._thread.call(self._proxy.set_isolated(nodes))

    def _poll_leaders(self) -> dict[str, int] | None:
        """Return each service's leader, or `None` if some running, connected node has not caught up with it."""
        nodes = [node for node in self._nodes if node.is_running() and node.config.node not in self._isolated]
        first_poll, second_poll = ([node.fetch_group_statuses() for node in nodes] for _ in range(2))
        leaders = {}
        for service in self._services:
            # Use the leader's earlier status as the target, since ongoing writes keep advancing its commit index.
            statuses = [groups[service] for groups in first_poll if service in groups]
            leader_status = next((group for group in statuses if group["role"] == "leader" and group["ready"]), None)
            if leader_status is None or not all(
                _has_caught_up(groups.get(service), leader_status) for groups in second_poll
            ):
                return None
            leaders[service] = leader_status["leader"]
        return leaders


class Partition:
    """A network partition that isolates one node of a test `Cluster` until it is healed.

    Example:
        ```python
        with cluster.partition() as partition:
            assert cluster.leader() != partition.node
        ```
    """

    def __init__(self, node: int, heal: Callable[[], None]) -> None:
        self.node: int = node
        """The number of the isolated node."""
        self._heal = heal

    def heal(self) -> None:
        """Reconnect the node. Call `Cluster.wait_ready` to wait until it has caught up."""
        self._heal()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.heal()


class _NodeProcess:
    """Starts, kills and queries the subprocess of one node of a test `Cluster`."""

    def __init__(self, config: NodeConfig, config_path: Path, stop_fd: int) -> None:
        self.config = config
        self._config_path = config_path
        self._stop_fd = stop_fd
        self._process: subprocess.Popen[bytes] | None = None
        """`None` before the node is started and after it is killed."""
        config_path.write_text(render_config(config), encoding="utf-8")

    def start(self) -> None:
        if self._process is not None:
            raise RuntimeError(f"node {self.config.node} is already running")
        # -P: a module in the current directory must not shadow the standard library.
        command = [sys.executable, "-P", "-m", "quorate", "node", "--config", str(self._config_path)]
        with self._log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, "--stop-with-fd", str(self._stop_fd)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(self._stop_fd,),
                # Keep Ctrl-C in the terminal from reaching the node. It is meant for the test runner.
                start_new_session=True,
            )

    def kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()

    def is_running(self) -> bool:
        """Return whether the node is running. Raise `CannotStart` if it exited without being killed."""
        if self._process is not None and self._process.poll() is not None:
            log_tail = self._log_path.read_text(encoding="utf-8", errors="replace")[-2000:]
            raise CannotStart(f"node {self.config.node} exited unexpectedly; its log ends with:\n{log_tail}")
        return self._process is not None

    def fetch_group_statuses(self) -> dict[str, dict[str, Any]]:
        """Return the node's group status for each service, or an empty dict if the node is still starting.

        Raises `CannotStart` if its first worker process cannot load the object code.
        """
        address, headers = self.config.listen.admin, {}
        configured = self.config.admin.operator_token_file or self.config.admin.observer_token_file
        with suppress(OSError):  # Without such a file, the node writes its own token at startup.
            tokens = TokenFile("", "", configured or self.config.data / LOCAL_TOKEN_FILE)
            headers["Authorization"] = f"Bearer {tokens.first_token()}"
        try:
            with closing(HTTPConnection(address.host, address.port, timeout=TIMEOUT_S)) as connection:
                connection.request("GET", "/status", headers=headers)
                status = json.load(connection.getresponse())
        except OSError, HTTPException, ValueError:
            return {}
        for router in status.get("routers", ()):
            if router["frontend"].get("code_hash") == 0 and not router["schemas"]["refusal"]:
                if router["frontend"]["workers_failing"]:
                    reason = find_start_failure(self._log_path)
                    raise CannotStart(f"node {self.config.node} cannot start a worker process:\n{reason}")
                return {}
        return {group["service"]: group for group in status.get("groups", ())}

    @property
    def _log_path(self) -> Path:
        return self._config_path.with_suffix(".log")


def _has_caught_up(group: dict[str, Any] | None, leader_status: dict[str, Any]) -> bool:
    """Return whether a node's status shows that it follows this leader and has caught up with it."""
    if group is None:
        return False
    same_leader = (group["leader"], group["term"]) == (leader_status["leader"], leader_status["term"])
    return same_leader and bool(group["serving"] and group["applied_index"] >= leader_status["commit_index"])
