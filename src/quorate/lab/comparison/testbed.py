"""A simulated cluster for protocol benchmarks, with traffic counters, leader placement and client helpers.

All times are the simulator's true time, in seconds.
"""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from itertools import count
from random import Random
from typing import Any, Final, ParamSpec, TypeVar

from quorate.consensus.api.replica import ConsensusProtocol, NodeId
from quorate.consensus.registry import PROTOCOLS
from quorate.lab.comparison.profiles import NetworkProfile, ProtocolVariant
from quorate.lab.comparison.recorder import ConsensusRecorder
from quorate.net.grpc.client.channel import Channel
from quorate.net.wire.etcd.etcd_pb2 import PutRequest, RangeRequest
from quorate.node.config.config import ReplicationConfig, StorageConfig
from quorate.services.etcd.common.config import EtcdConfig
from quorate.services.etcd.service import create_service
from quorate.services.sharded import AnyService
from quorate.simulation.harness.cluster import (
    CLIENT_PORT,
    PEER_PORT,
    ClusterSettings,
    SimulatedCluster,
    client_host,
    node_host,
)
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.simulation.runtime.machine import Machine
from quorate.simulation.runtime.scheduler import Simulation

T = TypeVar("T")
P = ParamSpec("P")
Address = tuple[str, int]

POLL_INTERVAL_S: Final = 0.01
LEADER_TIMEOUT_S: Final = 120.0
"""Far longer than any election takes. A wait that exceeds this would never end."""
WARMUP_S: Final = 3.0
"""Time for the links to connect and for the leader's round-trip measurements to reach the other nodes."""
MAX_PAUSE_S: Final = 0.1
VALUE: Final = b"v" * 100
PUT_METHOD: Final = "/etcdserverpb.KV/Put"
RANGE_METHOD: Final = "/etcdserverpb.KV/Range"


class NoLeaderError(Exception):
    """The cluster has no stable leader although it should, which indicates a bug in the cluster or the benchmark."""


@dataclass(frozen=True, slots=True)
class BenchmarkConfig:
    """The protocol variant, cluster size, network profile and seed of a benchmark run."""

    variant: ProtocolVariant
    nodes: int
    profile: NetworkProfile
    seed: str


class ClusterTestbed:
    """A simulated cluster for one benchmark run, which counts the traffic between its nodes.

    Create it with `running_testbed`.
    """

    def __init__(self, config: BenchmarkConfig, services: Sequence[AnyService] = ()) -> None:
        self.config = config
        self.simulation = Simulation(config.seed)
        self.recorder = ConsensusRecorder()
        self.bytes_between_nodes = 0
        protocol = config.variant.build(config.nodes)
        self._protocols: Mapping[str, ConsensusProtocol] = {**PROTOCOLS, protocol.name: protocol}
        self.cluster = SimulatedCluster(
            self.simulation,
            ClusterSettings(
                config.nodes,
                services or [create_service(EtcdConfig())],
                config.variant.protocol,
                replication=ReplicationConfig(),
                storage=StorageConfig(segment_bytes=1 << 20),
            ),
            protocols=self._protocols_for,
        )
        self.simulation.network.on_send = self._count_bytes
        self._client_ids = count()
        self._apply_profile()

    def _protocols_for(self, node: NodeId) -> Mapping[str, ConsensusProtocol]:
        return self.recorder.wrap_protocols(self._protocols, node, self.cluster.machine(node).true_s)

    def _count_bytes(self, source: Address, target: Address, size_bytes: int) -> None:
        if PEER_PORT in (source[1], target[1]):
            self.bytes_between_nodes += size_bytes

    # --- Network ---------------------------------------------------------------------------------------

    def _apply_profile(self) -> None:
        profile, nodes = self.config.profile, range(self.config.nodes)
        for node in nodes:
            self.cluster.disks[node].sync_s = profile.sync_s
            for other in nodes:
                if other != node:
                    quality = self.simulation.network.link(node_host(node), node_host(other))
                    quality.delay_s = profile.delay_s(node, other)
                    quality.loss = profile.loss
        slow = nodes[-1]
        if profile.slow_sync_s is not None:
            self.cluster.disks[slow].sync_s = profile.slow_sync_s
        for other in nodes[:-1]:
            for endpoints in ((slow, other), (other, slow)):
                quality = self.simulation.network.link(*map(node_host, endpoints))
                quality.delay_factor = profile.slow_delay_factor

    def boot_client(self, node: NodeId) -> Machine:
        """Boot a client machine with a lossless link to `node`. In the `STEPS` profile, the link has no delay."""
        host = client_host(next(self._client_ids))
        profile = self.config.profile
        delay_s = (0.0, 0.0) if profile.sync_s == (0.0, 0.0) else profile.same_site_s
        for endpoints in ((host, node_host(node)), (node_host(node), host)):
            self.simulation.network.link(*endpoints).delay_s = delay_s
        return self.simulation.boot(host, host)

    def round_trip_s(self, node: NodeId, other: NodeId) -> float:
        """Return the mean round-trip time between two nodes, ignoring packet loss."""
        if node == other:
            return 0.0
        links = [
            self.simulation.network.link(node_host(source), node_host(target))
            for source, target in ((node, other), (other, node))
        ]
        return sum(sum(link.delay_s) / 2 * link.delay_factor for link in links)

    def farthest_from(self, node: NodeId) -> NodeId:
        """Return the node with the longest round trip from `node`, excluding the slow node."""
        healthy = [other for other in self.cluster.initial_members if not self._is_slow(other)]
        return max(healthy, key=lambda other: self.round_trip_s(node, other))

    def _is_slow(self, node: NodeId) -> bool:
        return self.config.profile.slow_sync_s is not None and node == self.config.nodes - 1

    # --- Time ------------------------------------------------------------------------------------------

    def advance(self, duration_s: float) -> None:
        self.simulation.run_until(self.simulation.now_s + duration_s)

    def wait_for(self, condition: Callable[[], bool], timeout_s: float = LEADER_TIMEOUT_S) -> None:
        """Advance the simulation until `condition` holds. Raise `NoLeaderError` after `timeout_s`."""
        deadline_s = self.simulation.now_s + timeout_s
        while not condition():
            if self.simulation.now_s >= deadline_s:
                raise NoLeaderError(f"{self.config} timed out after {timeout_s:g} s: {self.cluster.describe()}")
            self.advance(POLL_INTERVAL_S)

    def run(self, machine: Machine, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on `machine`, advancing the simulation until it finishes."""
        return self.simulation.run(machine, coroutine)

    # --- Cluster ---------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start all nodes, make node 0 the leader, and let the cluster warm up."""
        for node in self.cluster.initial_members:
            self.cluster.start(node)
        self.make_leader(0)
        self.advance(WARMUP_S)
        self.make_leader(0)

    def is_converged(self) -> bool:
        """Return whether all nodes are running, follow the same ready leader, and have applied as much as it has."""
        leader = self.cluster.leader()
        members = self.cluster.initial_members
        if leader is None or any(self.cluster.group(node) is None for node in members):
            return False
        groups = [self.cluster.group(node) for node in members]
        return all(group is not None and group.leadership.leader == leader for group in groups) and (
            min(map(self.cluster.applied_index, members)) >= self.cluster.applied_index(leader)
        )

    def make_leader(self, node: NodeId) -> None:
        """Transfer the leadership to `node` and wait for the others to catch up, or raise `NoLeaderError`."""
        deadline_s = self.simulation.now_s + LEADER_TIMEOUT_S
        while self.simulation.now_s < deadline_s:
            self.wait_for(self.is_converged)
            leader = self.cluster.leader()
            if leader == node:
                return
            assert leader is not None
            group = self.cluster.group(leader)
            assert group is not None
            transfer = self.cluster.nodes[leader].leader_transfer.transfer(
                group, "request", "requested by the protocol comparison", node
            )
            self.run(self.cluster.machine(leader), transfer)
            self.advance(0.1)
        raise NoLeaderError(f"node {node} did not become the leader: {self.cluster.describe()}")

    def leader(self) -> NodeId:
        """Wait until the cluster has converged, and return the leader's ID."""
        self.wait_for(self.is_converged)
        leader = self.cluster.leader()
        assert leader is not None
        return leader

    def leader_term(self, node: NodeId) -> int | None:
        """Return the term in which `node` leads, or `None` if it is not a ready leader."""
        group = self.cluster.group(node)
        return group.leadership.term if group is not None and group.is_ready_leader() else None


@contextmanager
def running_testbed(config: BenchmarkConfig, services: Sequence[AnyService] = ()) -> Iterator[ClusterTestbed]:
    """Start a cluster with node 0 as the leader, and kill all its machines when the context exits.

    The nodes run `services`, or etcd by default. The testbed places and observes the leader of the first service.
    """
    testbed = ClusterTestbed(config, services)
    try:
        testbed.start()
        yield testbed
    finally:
        for host in list(testbed.simulation.machines):
            testbed.simulation.kill(host)


def deterministic(measure: Callable[P, T]) -> Callable[P, T]:
    """Decorate a benchmark so that its result depends only on its arguments, not on garbage collection."""

    @wraps(measure)
    def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
        with isolated_run():
            result = measure(*args, **kwargs)
            gc.collect()  # Finalize the testbeds' garbage while still inside `isolated_run`.
        return result

    return wrapper


# --- Requests -----------------------------------------------------------------------------------------------


def put_request(key: bytes, value: bytes = VALUE) -> tuple[str, bytes]:
    """Return the gRPC method and body of a put."""
    return PUT_METHOD, PutRequest(key=key, value=value).SerializeToString()


def range_request(key: bytes, *, serializable: bool = False, end: bytes = b"") -> tuple[str, bytes]:
    """Return the gRPC method and body of a read of one key, or of a range if `end` is given."""
    return RANGE_METHOD, RangeRequest(key=key, range_end=end, serializable=serializable).SerializeToString()


async def connect(node: NodeId) -> Channel:
    channel = Channel(node_host(node), CLIENT_PORT)
    await channel.connect()
    return channel


async def send_sequentially(
    machine: Machine, channel: Channel, requests: Sequence[tuple[str, bytes]], random: Random
) -> list[float]:
    """Send the requests one at a time and return their latencies in seconds. Raise `GrpcError` if one fails.

    A random pause precedes each request, so that one lost packet delays few requests and the requests do not
    synchronize with the heartbeats.
    """
    latencies_s = []
    for method, message in requests:
        await asyncio.sleep(random.uniform(0.0, MAX_PAUSE_S))
        start_s = machine.loop.time()
        await channel.unary(method, message, 60.0)
        latencies_s.append(machine.loop.time() - start_s)
    return latencies_s


async def send_concurrently(channels: Sequence[Channel], requests: Sequence[tuple[str, bytes]], writers: int) -> None:
    """Send the requests from `writers` concurrent tasks, each of which keeps one request in flight."""
    remaining = iter(requests)

    async def write(channel: Channel) -> None:
        for method, message in remaining:
            await channel.unary(method, message, 60.0)

    await asyncio.gather(*(write(channels[index % len(channels)]) for index in range(writers)))
