"""A small simulated cluster with fault injection, for testing faults."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from random import Random
from typing import ClassVar

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ZooKeeperError
from quorate.consensus.api.replica import ConsensusProtocol
from quorate.services.zookeeper.service import ZOOKEEPER
from quorate.simulation.faults import FAULTS
from quorate.simulation.harness.cluster import ClusterSettings, SimulatedCluster, client_host, node_host
from quorate.simulation.harness.world import World
from quorate.simulation.invariants.observer import InvariantObserver
from quorate.simulation.runtime.message_faults import MessageFaults
from quorate.simulation.runtime.plan import Injection
from quorate.simulation.runtime.scheduler import Simulation
from quorate.simulation.runtime.violation import Violation


class FaultHarness:
    """A running cluster with invariant checks, plus client hosts that are initially idle."""

    simulations: ClassVar[list[Simulation]] = []
    """The current test's simulations, which a fixture in tests/simulation/conftest.py cleans up."""

    def __init__(
        self, nodes: int = 3, clients: int = 2, seed: int | str = "stage", spares: int = 0, protocol: str = "raft"
    ) -> None:
        self.simulation = Simulation(seed)
        self.simulations.append(self.simulation)
        self.violations: list[Violation] = []
        self.message_faults = MessageFaults(Random(f"{seed}/mailbox"))
        self.observer = InvariantObserver(range(nodes), self.violations.append, self.message_faults)
        settings = ClusterSettings(nodes, [ZOOKEEPER], protocol, spares=spares)
        self.cluster = self._create_cluster(settings)
        self.world = World(
            self.simulation,
            self.cluster,
            self.observer,
            clients,
            self.violations.append,
            message_faults=self.message_faults,
        )
        self.writes_done = 0
        self.world.start()
        for client in range(clients):
            self.simulation.boot(client_host(client), f"client-{client}")

    def _create_cluster(self, settings: ClusterSettings) -> SimulatedCluster:
        return SimulatedCluster(self.simulation, settings, protocols=self._protocols)

    def _protocols(self, node: int) -> Mapping[str, ConsensusProtocol]:
        machine = self.simulation.machines[node_host(node)]
        return self.observer.protocols(
            node,
            machine.true_s,
            lambda peer, items: self.cluster.nodes[node].on_messages(peer, items),
        )

    # --- time ---------------------------------------------------------------------------------

    def advance(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def wait_for(self, condition: Callable[[], object], within_s: float = 20.0) -> None:
        deadline_s = self.simulation.now_s + within_s
        while not condition():
            assert self.simulation.now_s < deadline_s, (
                f"condition not met within {within_s} s: {self.cluster.describe()}"
            )
            self.advance(0.02)

    def wait_for_leader(self) -> int:
        self.wait_for(lambda: self.cluster.leader() is not None)
        leader = self.cluster.leader()
        assert leader is not None
        return leader

    def follower(self) -> int:
        leader = self.wait_for_leader()
        return next(node for node in self.cluster.initial_members if node != leader)

    # --- faults and load ----------------------------------------------------------------------

    def inject(self, fault: str, target: str = "", amount: float = 0.0, for_s: float = 1e6) -> None:
        injection = Injection(fault, self.simulation.now_s, for_s, target, amount)
        self.world.inject(FAULTS[fault], injection)

    def count(self, name: str) -> int:
        return self.world.coverage[name]

    def start_writer(self, client: int, size_bytes: int = 20, pause_s: float = 0.02) -> None:
        """Start a client that writes continuously and reconnects after errors."""
        machine = self.simulation.machines[client_host(client)]
        self.simulation.start(machine, self._write_forever(client, size_bytes, pause_s))

    async def _write_forever(self, client: int, size_bytes: int, pause_s: float) -> None:
        random = Random(f"{self.simulation.seed}/{client}")
        attempt = 0
        while True:
            attempt += 1
            zookeeper = ZooKeeperClient(self.cluster.client_addresses(), random, 8000)
            try:
                await zookeeper.start()
                path = f"/client-{client}-{attempt}"
                await zookeeper.create(path, b"")
                while True:
                    await zookeeper.set(path, bytes(size_bytes))
                    self.writes_done += 1
                    await asyncio.sleep(pause_s)
            except ZooKeeperError:
                await zookeeper.close()
                await asyncio.sleep(0.1)

    def writes_within(self, duration_s: float) -> int:
        before = self.writes_done
        self.advance(duration_s)
        return self.writes_done - before

    def cut_links(self) -> set[tuple[str, str]]:
        """Return the (source, target) host pairs whose link is cut."""
        network = self.simulation.network
        return {link for link, quality in network.links.items() if not network.is_open(*link) and quality.cuts}


def host_pairs(side_a: list[int], side_b: list[int]) -> set[tuple[str, str]]:
    """Return the links in both directions between every node of `side_a` and every node of `side_b`."""
    return {(node_host(a), node_host(b)) for x, y in ((side_a, side_b), (side_b, side_a)) for a in x for b in y}
