"""An in-process cluster of ZooKeeper frontends that share a `FakeLog`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from quorate.net.wire.admin import GroupStatus
from quorate.services.api import AuditSink, FrontendConfig
from quorate.services.common.quota import StorageQuota
from quorate.services.settings import ClientLimits
from quorate.services.zookeeper.config import ZooKeeperConfig
from quorate.services.zookeeper.frontend import ZooKeeperFrontend
from quorate.services.zookeeper.server.write_batcher import PendingExpiry
from quorate.services.zookeeper.store.commands import expire_session
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.simulation.runtime.scheduler import Simulation
from tests.support.deadlines import scaled
from tests.support.fake_log import FakeGroup, FakeLog
from tests.support.node.status_documents import group_status

T = TypeVar("T")

TICK_S = 0.05
SETTINGS = ZooKeeperConfig(min_session_timeout_ms=1_000, four_letter_commands=("*",))


class Node:
    """The store, group and frontend of one node."""

    def __init__(self, cluster: FakeEnsemble, node_id: int, config: FrontendConfig) -> None:
        self.store = ZooKeeperStore()
        self.group = FakeGroup(cluster, node_id)
        self.frontend = ZooKeeperFrontend(self.store, self.group, config, SETTINGS)
        cluster.add_replica(self.group, self.store, self.frontend)

    @property
    def port(self) -> int:
        return self.frontend.listener.port

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"


class FakeEnsemble(FakeLog):
    """A set of ZooKeeper frontends whose shared log is controlled by the test.

    Create it on the event loop that will run it. `async with` starts and stops the frontends.
    """

    def __init__(
        self,
        size: int = 1,
        *,
        audit: AuditSink | None = None,
        lease_margin_ms: int = 800,
        quota_bytes: int = 2 << 30,
        **limits: int,
    ) -> None:
        super().__init__(leader=1, tick_s=TICK_S, yields_between_steps=True)
        self.nodes: dict[int, Node] = {}
        for node_id in range(1, size + 1):
            self.nodes[node_id] = Node(
                self,
                node_id,
                FrontendConfig(
                    "127.0.0.1",
                    0,
                    "127.0.0.1:9",
                    ClientLimits(**limits),
                    lease_margin_ms,
                    audit=audit,
                    quota=StorageQuota(quota_bytes),
                    data_dir="/var/lib/quorate",
                ),
            )

    async def __aenter__(self) -> FakeEnsemble:
        await self.start()
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self.stop()
        if exc[0] is None:
            assert not self.errors, self.errors

    @property
    def endpoints(self) -> list[str]:
        return [node.endpoint for node in self.nodes.values()]

    def describe(self, node_id: int) -> GroupStatus:
        others = [node for node in self.nodes if node != node_id]
        return group_status(voters=[node_id, *others], learners=[], caught_up=others, snapshot_bytes=0)

    def expire(self, session: int) -> None:
        """Submit the expiry of a session, as if it had timed out on the leader."""
        epoch = self.nodes[1].store.sessions[session].epoch
        self.submit(1, [expire_session(session, epoch)], [PendingExpiry(session)])

    def abort_connections(self) -> None:
        for node in self.nodes.values():
            for connection in list(node.frontend.connections):
                connection.transport.abort()


class ClusterThread:
    """Runs a `FakeEnsemble` on an event loop in a separate thread, for blocking clients such as kazoo."""

    def __init__(self, size: int = 1, **limits: Any) -> None:
        self._size = size
        self._limits = limits
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self.cluster: FakeEnsemble

    def __enter__(self) -> ClusterThread:
        self._thread.start()
        self.cluster = self.run(self._open())
        return self

    def __exit__(self, *exc: object) -> None:
        self.run(self.cluster.__aexit__(*exc))
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    @property
    def hosts(self) -> str:
        return ",".join(self.cluster.endpoints)

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(scaled(30))

    def call(self, function: Callable[..., T], *args: Any) -> T:
        """Call `function` on the cluster's thread and return its result."""

        async def work() -> T:
            return function(*args)

        return self.run(work())

    async def _open(self) -> FakeEnsemble:
        return await FakeEnsemble(self._size, **self._limits).__aenter__()


def on_simulated_loop(work: Callable[[], Coroutine[Any, Any, T]], seed: int = 1) -> T:
    """Run `work` to completion in simulated time, on a single simulated machine."""
    simulation = Simulation(seed)
    machine = simulation.boot("127.0.0.1")

    async def main() -> T:
        return await work()

    return simulation.run(machine, main())
