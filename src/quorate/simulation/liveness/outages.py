"""Generates the outages of the liveness phase, chooses a healthy core for each, and injects the faults around it.

A *healthy core* is a set of nodes that reach each other, have working disks, and include a quorum of every group.
It is unrelated to the role of a core node.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from itertools import permutations
from random import Random
from typing import Final, get_args

from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.simulation.faults.hung_disk import THREADED_SYNC_S, can_serve_without
from quorate.simulation.harness.cluster import node_host
from quorate.simulation.harness.fault_state import Undo
from quorate.simulation.harness.world import World
from quorate.simulation.liveness.shard_outages import SHARD_OUTAGE_S, SHARD_OUTAGE_WEIGHTS
from quorate.simulation.runtime.plan import MAX_CORE_FAULTS_S, Outage, OutageKind

OUTAGE_KINDS: Final[tuple[OutageKind, ...]] = tuple(
    kind for kind in get_args(OutageKind) if kind not in SHARD_OUTAGE_WEIGHTS
)
SLOW_KINDS: Final = ("slow-links", "slow-disks", "slow-restart")
ROUND_TRIPS_MS: Final = (1, 1, 20, 80, 80, 150)
ZONES: Final = 3
OUTAGE_S: Final = 25.0
"""Outlasts the timeouts of requests, leases, sessions and transactions."""
LONG_OUTAGE_S: Final = 630.0
"""Also outlasts those of idle connections, snapshot transfers, replica rebuilds, blocking queries and cooldowns."""
LONG_OUTAGE_PERIOD: Final = 40
"""One of this many consecutive seeds has a long outage."""
LONG_SHARD_OUTAGE_PROBABILITY: Final = 0.1
CORE_FAULTS_PROBABILITY: Final = 0.25
RESTART_AFTER_S: Final = 6.0
"""For how long a node misses writes before a slow restart."""


def generate_outages(seed: int) -> tuple[Outage, ...]:
    """Return one or two outages. Consecutive seeds cycle through the kinds, so that a short campaign has them all."""
    random = Random(f"{seed}/outages")
    kinds = [OUTAGE_KINDS[seed % len(OUTAGE_KINDS)], *random.sample(OUTAGE_KINDS, random.choice([0, 0, 0, 1]))]
    kinds.sort(key=lambda kind: kind in SLOW_KINDS)  # An outage after a slow one would need a long warm-up.
    is_long = (seed + 1) % LONG_OUTAGE_PERIOD == 0
    return tuple(
        Outage(
            kind,
            LONG_OUTAGE_S if is_long and position == 0 else OUTAGE_S,
            "leader" if random.random() < 0.7 else "follower",
            core_faults_s=MAX_CORE_FAULTS_S if random.random() < CORE_FAULTS_PROBABILITY else 0.0,
        )
        for position, kind in enumerate(kinds)
    )


def generate_shard_outage(seed: int) -> Outage:
    """Return the additional outage of a sharded run. See `shard_outages`."""
    random = Random(f"{seed}/shard outage")
    (kind,) = random.choices([*SHARD_OUTAGE_WEIGHTS], [*SHARD_OUTAGE_WEIGHTS.values()])
    return Outage(kind, LONG_OUTAGE_S if random.random() < LONG_SHARD_OUTAGE_PROBABILITY else SHARD_OUTAGE_S)


class OutageFaults:
    """The healthy core of one outage, and the faults of the other nodes.

    Args:
        world: A cluster whose members are all up.
        outage: The kind of fault, and its first target.
        members: The cluster's members.
        clients: The hosts of the probes.
    """

    def __init__(self, world: World, outage: Outage, members: Sequence[int], clients: Sequence[str]) -> None:
        self._world = world
        self._outage = outage
        self._members = members
        self._clients = clients
        self._random = Random(f"{world.simulation.seed}/{outage.kind}")
        self._undos: list[Undo] = []
        self._details: list[str] = []
        leaders = [world.leader(group) for group in self._shuffled(world.service_groups())]
        self._leaders = [node for node in (*leaders, world.leader(CLUSTER_GROUP)) if node is not None]
        self.faulty = self._choose_faulty()
        """The nodes outside the core. There are none if some quorum needs every node."""
        self._initial_replicas = self._placed_replicas()

    @property
    def core(self) -> list[int]:
        return [node for node in self._members if node not in self.faulty]

    def __str__(self) -> str:
        details = f" ({'; '.join(self._details)})" if self._details else ""
        return f"{self._outage.kind} of nodes {self.faulty}{details}"

    def _shuffled(self, items: Sequence[int]) -> list[int]:
        return self._random.sample(items, len(items))

    def _choose_faulty(self) -> list[int]:
        kind, cluster = self._outage.kind, self._world.cluster
        candidates = self._shuffled(self._members)
        candidates.sort(key=lambda node: node in self._leaders[:1], reverse=self._outage.target == "leader")
        if kind == "silent-zone":
            candidates = [node for node in candidates if cluster.zone(node) == cluster.zone(candidates[0])]
        elif kind == "client-partition":
            # The nodes still form every quorum, so one node that hosts every service is enough for the clients.
            candidates.remove(next(node for node in reversed(candidates) if node not in cluster.data_nodes))
            return sorted(candidates[: self._random.randint(1, 4)])
        is_single = kind == "broken-link" or (kind != "silent-zone" and self._random.random() < 0.3)
        faulty: list[int] = []
        for node in candidates:
            if not (is_single and faulty) and can_serve_without(self._world, [*faulty, node]):
                faulty.append(node)
        return sorted(faulty)

    def _placed_replicas(self) -> set[tuple[int, int]]:
        """Return the group and the node of each shard replica, including the targets of unfinished moves."""
        replica_sets = self._world.operator.latest_directory().replica_sets()
        return {(group, node) for group, replica_set in replica_sets.items() for node in replica_set.replica_ids}

    def disturb_core(self) -> list[Undo]:
        """Crash nodes and cut links of the core, so that it later has to elect leaders and catch up on its own."""
        crashed = self._random.sample(self.core, self._random.choice([1, 1, len(self.core)]))
        links = [link for link in permutations(map(node_host, self.core), 2) if self._random.random() < 0.3]
        return [self._world.fault_state.cut(links), *(self._world.crash(node, power_loss=True) for node in crashed)]

    def start(self) -> None:
        """Inject the faults, except on nodes that have received a replica since the core was chosen.

        Faults in the core can outlast the rebuild delay. A shard's quorum may then need the node of a rebuilt replica.
        """
        receivers = {node for _, node in self._placed_replicas() - self._initial_replicas}
        self.faulty = [node for node in self.faulty if node not in receivers]
        for node in self.faulty:
            self._inject(node)

    def end(self) -> None:
        while self._undos:
            self._undos.pop()()

    def _inject(self, node: int) -> None:
        """Start the fault of one node.

        Faults of single links spare the clients, because they leave several cores, of which only one must serve.
        """
        world, random, host = self._world, self._random, node_host(node)
        peers = [node_host(other) for other in self._members if other != node]
        everyone = [*peers, *self._clients, *(agent.host for agent in world.agents)]
        match self._outage.kind:
            case "silent-nodes":
                self._cut(host, everyone)
            case "silent-zone":
                self._cut(host, [other for other in everyone if other not in map(node_host, self.faulty)])
            case "isolation":
                self._cut(host, peers)
            case "client-partition":
                self._cut(host, self._clients)
            case "one-way-partition":
                can_send, others = random.random() < 0.5, random.choice([peers, everyone])
                self._details.append(f"{node} cannot {'receive' if can_send else 'send'}")
                self._undos.append(world.fault_state.cut((each, host) if can_send else (host, each) for each in others))
            case "partial-partition":
                self._cut_from_nodes(node, random.sample(self.core, random.randint(1, max(1, len(self.core) - 1))))
            case "broken-link":
                preferred = [*self._leaders, *self._shuffled(self.core)]
                self._cut_from_nodes(node, [other for other in preferred if other in self.core][:1])
            case "slow-links":
                self._delay(node, everyone, random.uniform(0.2, 2.0))
            case "slow-disks":
                sync_s = random.uniform(0.2, 2.0)
                self._details.append(f"{node} syncs in up to {sync_s:.1f} s")
                self._undos.append(world.fault_state.slow_syncs(node, sync_s))
                self._detect_loop_stalls(node)
            case "hung-disks":
                self._hang_disk(node)
            case "slow-restart":
                self._delay(node, peers, random.uniform(0.6, 1.0))
                restart = world.crash(node, power_loss=True)
                world.simulation.after(RESTART_AFTER_S, restart)
                self._undos.append(restart)
            case unknown:
                raise AssertionError(f"{unknown} spares no healthy core")

    def _cut(self, host: str, others: Iterable[str]) -> None:
        self._undos.append(self._world.fault_state.cut(_both_ways(host, others)))

    def _cut_from_nodes(self, node: int, others: list[int]) -> None:
        self._details.append(f"{node} is cut off from {sorted(others)}")
        self._cut(node_host(node), map(node_host, others))

    def _delay(self, node: int, others: Iterable[str], delay_s: float) -> None:
        self._details.append(f"the packets of {node} take up to {delay_s:.1f} s")
        for link in _both_ways(node_host(node), others):
            factor = delay_s / self._world.simulation.network.link(*link).delay_s[1]
            self._undos.append(self._world.fault_state.delay_packets(*link, factor))

    def _detect_loop_stalls(self, node: int) -> None:
        """Start the monitor that a real node always runs, because a sync that blocks the event loop is noticed there.

        Its timer would slow down the rest of a simulation.
        """
        cluster = self._world.cluster
        monitor = cluster.nodes[node].loop_lag

        async def start() -> None:
            monitor.start(cpu_clock=lambda: 0.0)

        self._world.simulation.start(cluster.machine(node), start())
        self._undos.append(monitor.stop)

    def _hang_disk(self, node: int) -> None:
        """Hang a disk until the node restarts. If it is slow first, the node syncs in a thread and keeps responding."""
        world, machine = self._world, self._world.cluster.machine(node)

        def hang() -> None:
            if machine.alive:
                world.until_restart(node, world.fault_state.hang_syncs(node, math.inf))

        world.until_restart(node, world.fault_state.slow_syncs(node, THREADED_SYNC_S))
        world.simulation.after(self._random.choice([0.0, 2.0]), hang)
        self._undos.append(lambda: world.crash(node)())


def _both_ways(host: str, others: Iterable[str]) -> list[tuple[str, str]]:
    return [link for other in others for link in ((host, other), (other, host))]
