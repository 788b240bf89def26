"""Three real nodes on this machine, which can be killed, started again and cut off from each other."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from quorate.errors import CannotStart
from quorate.node.config.config import NodeConfig, make_config, render_config
from quorate.statemachine.embedded import loopback_ports
from quorate.testing.loop_thread import LoopThread
from quorate.testing.proxy import Relays

HOST: Final = "127.0.0.1"
NODES: Final = range(3)
LIMIT_S: Final = 60.0
"""What takes a second on an idle machine may take this long on a busy one."""
LOOK_AGAIN_S: Final = 0.02


class Cluster:
    """Nodes 0, 1 and 2: three processes, with durable folders, that serve clients of etcd and of ZooKeeper.

        with Cluster() as cluster:
            client = quorate.Client(cluster.address)
            cluster.kill_leader()

    Each service has a leader, not always the same node.  So some calls take a `service`: "etcd", which is also that of
    `quorate.Client`, or "zookeeper".  The folders are temporary.  The nodes never outlive this process.
    """

    def __init__(self) -> None:
        self._nodes: list[_Process] = []
        self._cut_off: set[int] = set()
        self._relays = Relays()
        self._thread: LoopThread | None = None
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        """Return once all three serve.  Raises CannotStart."""
        if self._nodes:
            raise RuntimeError("a cluster can be used once: make another one")
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorate-")))
            ports = stack.enter_context(loopback_ports(4 * len(NODES)))
            thread = self._thread = LoopThread()
            stack.callback(thread.close)
            stack.callback(lambda: thread.call(self._relays.close()))
            # The nodes have the reading end: it closes when this process ends, however it ends.
            reading, writing = os.pipe()
            stack.callback(os.close, reading)
            stack.callback(os.close, writing)
            for config in self._configs(folder, ports, thread):
                self._nodes.append(_Process(config, folder / f"node-{config.node}.toml", reading))
                stack.callback(self._nodes[-1].kill)
            for process in self._nodes:
                process.start()
            self.wait_ready()
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._stack.close()

    # --- for clients -------------------------------------------------------------------------

    @property
    def addresses(self) -> Sequence[str]:
        """Where each node serves `quorate.Client` and etcd's clients, "127.0.0.1:PORT"."""
        return [str(node.config.listen.etcd) for node in self._nodes]

    @property
    def address(self) -> str:
        """All `addresses` with commas between them, as `quorate.Client` takes them."""
        return ",".join(self.addresses)

    @property
    def zookeeper(self) -> str:
        """Where the nodes serve ZooKeeper's clients, with commas between the addresses."""
        return ",".join(str(node.config.listen.zookeeper) for node in self._nodes)

    # --- what may happen to it ---------------------------------------------------------------

    def leader(self, service: str = "etcd") -> int:
        """The node that leads, as soon as the others follow it.  Raises as `wait_ready`."""
        return self.wait_ready()[service]

    def kill_leader(self, service: str = "etcd") -> int:
        """`kill` the node that leads; returns its number."""
        node = self.leader(service)
        self.kill(node)
        return node

    def kill(self, node: int) -> None:
        """End the node's process as a crash does (SIGKILL).  Its folder stays."""
        self._nodes[node].kill()

    def start(self, node: int) -> None:
        """Start a node again that was killed.  `wait_ready` waits until it has caught up."""
        self._nodes[node].start()

    def partition(self, service: str = "etcd") -> Partition:
        """Cut the leader off from the other two nodes, until `heal` or the end of the `with` block.

        Clients still reach all nodes.  The others elect a new leader: `wait_ready` waits for that.
        """
        node = self.leader(service)
        self._cut({*self._cut_off, node})
        return Partition(node, lambda: self._cut(self._cut_off - {node}))

    def wait_ready(self) -> dict[str, int]:
        """Wait until all nodes that run follow one leader of each service, and have caught up with it.

        Nodes that are cut off are not waited for.  Returns service -> leader.  Raises TimeoutError after a minute, and
        CannotStart where a node has ended by itself.
        """
        limit_s = time.monotonic() + LIMIT_S
        while (leaders := self._leaders()) is None:
            if time.monotonic() > limit_s:
                raise TimeoutError(f"after {LIMIT_S:g} s the nodes still do not all follow a leader")
            time.sleep(LOOK_AGAIN_S)
        return leaders

    # --- inside ------------------------------------------------------------------------------

    def _configs(self, folder: Path, ports: Sequence[int], thread: LoopThread) -> Iterator[NodeConfig]:
        """Each node listens on four of these ports; the others know the relay in front of the first one."""
        own = [ports[4 * node : 4 * node + 4] for node in NODES]
        relays = [thread.call(self._relays.open(peer)) for peer, *_ in own]
        for node in NODES:
            listeners = zip(("peer", "admin", "etcd", "zookeeper"), own[node], strict=True)
            yield make_config(
                {
                    "cluster": "tested",
                    "node": node,
                    "data": str(folder / f"node-{node}"),
                    "members": {str(member): f"{HOST}:{port}" for member, port in enumerate(relays)},
                    "listen": {listener: f"{HOST}:{port}" for listener, port in listeners},
                    "storage": {"segment_bytes": 1 << 20, "snapshot_threshold_bytes": 16 << 20},
                }
            )

    def _cut(self, nodes: set[int]) -> None:
        assert self._thread is not None, "the cluster does not run"
        self._cut_off = nodes
        self._thread.call(self._relays.cut_off(nodes))

    def _leaders(self) -> dict[str, int] | None:
        """None where not all nodes follow them yet."""
        nodes = [node for node in self._nodes if node.runs() and node.config.node not in self._cut_off]
        before, now = ([node.groups() for node in nodes] for _ in range(2))
        leaders = {}
        for service in ("etcd", "zookeeper"):
            # Of a moment ago, since writes may go on.
            known = [groups[service] for groups in before if service in groups]
            led = next((group for group in known if group["role"] == "leader" and group["ready"]), None)
            if led is None or not all(_follows(groups.get(service), led) for groups in now):
                return None
            leaders[service] = led["leader"]
        return leaders


class Partition:
    """One node is cut off from the others."""

    def __init__(self, node: int, heal: Callable[[], None]) -> None:
        self.node = node
        """The one that is cut off."""
        self._heal = heal

    def heal(self) -> None:
        """Connect the node again.  `Cluster.wait_ready` waits until it has caught up."""
        self._heal()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.heal()


class _Process:
    """One node."""

    def __init__(self, config: NodeConfig, file: Path, stop_with: int) -> None:
        self.config = config
        self._file = file
        self._stop_with = stop_with
        self._process: subprocess.Popen[bytes] | None = None
        """None before it is started, and once it was killed."""
        file.write_text(render_config(config), encoding="utf-8")

    def start(self) -> None:
        if self._process is not None:
            raise RuntimeError(f"node {self.config.node} runs already")
        command = [sys.executable, "-m", "quorate", "node", "--config", str(self._file)]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [*command, "--stop-with-fd", str(self._stop_with)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(self._stop_with,),
                # Ctrl-C in the terminal is for the tests.
                start_new_session=True,
            )

    def kill(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.wait()

    def runs(self) -> bool:
        """False where it was killed.  Raises CannotStart where it ended by itself."""
        if self._process is not None and self._process.poll() is not None:
            last = self._log.read_text(encoding="utf-8", errors="replace")[-2000:]
            raise CannotStart(f"node {self.config.node} has ended by itself; its last words:\n{last}")
        return self._process is not None

    def groups(self) -> dict[str, dict[str, Any]]:
        """What it says of each service's group; empty where it does not answer."""
        address = self.config.listen.admin
        try:
            with closing(HTTPConnection(address.host, address.port, timeout=LIMIT_S)) as connection:
                connection.request("GET", "/status")
                status = json.load(connection.getresponse())
        except (OSError, HTTPException, ValueError):
            return {}
        return {group["service"]: group for group in status["groups"]}

    @property
    def _log(self) -> Path:
        return self._file.with_suffix(".log")


def _follows(group: dict[str, Any] | None, led: dict[str, Any]) -> bool:
    """Whether a node, by what it says, has caught up with this leader."""
    if group is None:
        return False
    same = (group["leader"], group["term"]) == (led["leader"], led["term"])
    return same and bool(group["serving"] and group["applied_index"] >= led["commit_index"])
