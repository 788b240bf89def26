"""A simulated cluster of complete nodes, with helpers to inject faults, change the membership and advance time."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Coroutine
from random import Random
from typing import Any, TypeVar

from quorate.node.config.config import ReplicationConfig
from quorate.node.config.protocols import CLUSTER_GROUP, format_protocols, parse_protocols
from quorate.node.membership.peer_admission import RemovedFromClusterError
from quorate.node.node import Node
from quorate.services.api import Service
from quorate.services.membership.commands import Add, Promote, Remove
from quorate.services.membership.frontend import ChangeRejectedError, OutcomeUnknownError
from quorate.services.membership.safety_check import assess_change
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.services.zookeeper.store.store import ZooKeeperStore
from quorate.simulation.harness.cluster import (
    CLIENT_PORT,
    ClusterSettings,
    SimulatedCluster,
    client_host,
    node_host,
)
from quorate.simulation.runtime.scheduler import Simulation

T = TypeVar("T")
PROTOCOL = os.environ.get("QUORATE_TEST_PROTOCOL") or format_protocols(parse_protocols(None, [ZOOKEEPER.name]))
"""The consensus protocols of the test clusters: the value of `QUORATE_TEST_PROTOCOL` if it is set, otherwise the
defaults.
"""


def endpoint_of(node: int) -> str:
    return f"{node_host(node)}:{CLIENT_PORT}"


class ZooKeeperCluster(SimulatedCluster):
    """A simulated cluster that runs the ZooKeeper service, plus one machine for all of its clients."""

    def __init__(
        self,
        count: int = 3,
        seed: int = 0,
        *,
        spares: int = 0,
        replication: ReplicationConfig | None = None,
        protocol: str = PROTOCOL,
    ) -> None:
        settings = ClusterSettings(count, [ZOOKEEPER], protocol, spares, replication or ReplicationConfig())
        super().__init__(Simulation(seed), settings, services=lambda node: [self._create_service(node)])
        self.random = Random(seed)
        self.stores: dict[int, ZooKeeperStore] = {}
        self.exit_errors: dict[int, BaseException] = {}
        """The error with which each node exited on its own. Only removal from the cluster is an expected reason."""
        self.on_exit = self._record_exit
        self._clients = self.simulation.boot(client_host(0), "client-0")

    def _create_service(self, node: int) -> Service:
        store = self.stores[node] = ZooKeeperStore()
        return Service(ZOOKEEPER.name, lambda: store, ZOOKEEPER.create_frontend)

    def _record_exit(self, node: int, error: BaseException, served: bool) -> None:
        if not isinstance(error, RemovedFromClusterError):
            raise error
        self.exit_errors[node] = error

    # --- nodes -------------------------------------------------------------------------------

    def start_and_wait(self, node: int) -> Node:
        """Start a node and wait until it has created its groups."""
        self.start(node)
        self.wait_for(lambda: node not in self.starting or None)
        return self.nodes[node]

    def start_all(self, timeout_s: float = 30.0) -> int:
        """Start all initial members, wait until they serve clients, and return the leader."""
        for node in self.initial_members:
            self.start(node)
        self.wait_for(lambda: all(self.is_serving(node) for node in self.initial_members) or None, timeout_s)
        return self.wait_for_leader(timeout_s)

    def is_serving(self, node: int) -> bool:
        """Return whether clients can connect to the node."""
        group = self.group(node)
        return group is not None and group.opened.is_set()

    def lose_power(self, node: int) -> None:
        self.kill(node, power_loss=True)

    def partition(self, node: int, peer: int) -> None:
        """Block the traffic between two nodes in both directions until `heal` is called."""
        self.simulation.network.cut(node_host(node), node_host(peer))
        self.simulation.network.cut(node_host(peer), node_host(node))

    def heal(self, node: int, peer: int) -> None:
        self.simulation.network.heal(node_host(node), node_host(peer))
        self.simulation.network.heal(node_host(peer), node_host(node))

    def close(self) -> None:
        """Stop all running nodes, and fail if any of them does not shut down."""
        for node in list(self.nodes):
            self.stop(node, lambda: None)
        self.wait_for(lambda: not self.nodes or None)

    # --- membership ------------------------------------------------------------------------------------------

    def change_membership(self, change: Add | Promote | Remove, *, timeout_s: float = 30.0) -> None:
        """Commit a membership change as `quorate member` does, and wait until every group has applied it."""
        version = self.wait_for(lambda: self._try_change(change), timeout_s)
        self.wait_for(lambda: self.is_settled(version) or None, timeout_s)

    def _try_change(self, change: Add | Promote | Remove) -> int | None:
        """Submit a change once. Return the new membership version, or `None` if the change must be retried."""
        leader = self.leader(CLUSTER_GROUP)
        if leader is None:
            return None
        node, versions = self.nodes[leader], list[int]()

        async def submit() -> None:
            assessment = assess_change(node.members, change, node.peer_status.working_nodes(), node.peer_status.lags())
            if assessment.rejection_reason(forced=True) is None and node.cluster_frontend is not None:
                with contextlib.suppress(ChangeRejectedError, OutcomeUnknownError):
                    outcome = await node.cluster_frontend.submit(change)
                    if outcome.problem is None:
                        versions.append(outcome.version)

        self.simulation.start(self.machine(leader), submit())
        self.pass_time(0.1)
        return versions[0] if versions else None

    def is_settled(self, version: int = 0) -> bool:
        """Return whether all members are running and all of their groups have committed the latest membership."""
        newest = max((node.members for node in self.nodes.values()), key=lambda store: store.version)
        if newest.version < version or newest.pending_groups() or any(m.auto_promote for m in newest.members.values()):
            return False
        serving = [node for node in newest.members if self.group(node) is not None]
        return len(serving) == len(newest.members) and all(
            group.replica.configuration() == newest.target_configuration()
            and group.replica.committed_config_version() == newest.version
            for node in serving
            for group in self.nodes[node].groups()
        )

    def voters(self) -> list[int]:
        """Return the voters of the service's group according to its leader."""
        return list(self.nodes[self.wait_for_leader()].groups()[0].replica.configuration().voters)

    # --- time --------------------------------------------------------------------------------

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the client machine and return its result."""
        return self.simulation.run(self._clients, work)

    def pass_time(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def wait_for(self, condition: Callable[[], T | None], timeout_s: float = 30.0) -> T:
        """Advance simulated time until `condition` returns a value other than `None`, and return that value."""
        deadline_s = self.simulation.now_s + timeout_s
        while (result := condition()) is None:
            assert self.simulation.now_s < deadline_s, f"still waiting after {timeout_s} s: {self.describe()}"
            self.pass_time(0.01)
        return result

    def wait_for_leader(self, timeout_s: float = 30.0) -> int:
        return self.wait_for(self.leader, timeout_s)

    # --- inspection ------------------------------------------------------------------------------------------

    def store_digests(self) -> set[object]:
        """Return the distinct store digests of the running nodes. There is exactly one if the stores are equal."""
        return {self.stores[node].digest() for node in self.nodes}


async def retry(attempt: Callable[[], Awaitable[T]], *errors: type[Exception], pause_s: float = 0.05) -> T:
    """Call `attempt` until it raises none of `errors`. The operation must be safe to repeat."""
    while True:
        with contextlib.suppress(*errors):
            return await attempt()
        await asyncio.sleep(pause_s)
