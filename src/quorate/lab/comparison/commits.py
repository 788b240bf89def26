"""Simulated benchmark of a protocol's messages and bytes per write, write and read latency, and throughput."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random

from quorate.consensus.api.replica import NodeId
from quorate.lab.comparison.testbed import (
    BenchmarkConfig,
    ClusterTestbed,
    NoLeaderError,
    connect,
    deterministic,
    put_request,
    range_request,
    running_testbed,
    send_concurrently,
    send_sequentially,
)
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import Code, GrpcError
from quorate.net.wire.etcd.etcd_pb2 import LeaseGrantRequest
from quorate.simulation.runtime.machine import Machine

LEADER: NodeId = 0
IDLE_SAMPLE_S = 8.0
KEY = b"key"
WRITERS = 64
MAX_ATTEMPTS = 10
GRANT_LEASE = "/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest(TTL=86_400).SerializeToString()


@dataclass(frozen=True, slots=True)
class Latencies:
    """Median and 99th percentile latency of sequential requests in a protocol benchmark, in milliseconds."""

    p50_ms: float
    p99_ms: float


@dataclass(frozen=True, slots=True)
class CommitBenchmarkResult:
    """Traffic, latency and throughput measured for one consensus protocol variant on one simulated network.

    Latencies are measured by two clients: one next to the leader, and one next to the farthest follower. The last node
    of the "slow-node" profile is never chosen as that follower.
    """

    quorum_round_trip_ms: float
    """Round trip from the leader to the node that completes its quorum, or 0 if the leader alone is a quorum."""
    messages: float
    """Messages between nodes per sequential write at the leader, excluding heartbeats."""
    message_bytes: float
    """Bytes between nodes per such write of a 100-byte value, including framing but not heartbeats or keep-alives."""
    idle_messages_per_s: float
    """Heartbeats and their responses in a service that has a lease but no requests."""
    write_at_leader: Latencies
    write_at_follower: Latencies
    """Includes forwarding each write to the leader."""
    read_at_leader: Latencies
    """Linearizable reads."""
    read_at_follower: Latencies
    stale_read: Latencies
    """Serializable reads, which the follower serves from its local state."""
    writes_per_s: float
    """Throughput of 64 writers at the leader, each with one write in flight. CPU time is only roughly simulated."""
    loaded_messages: float
    """Messages per write under that load, where many writes are batched into one entry."""
    loaded_bytes: float


@dataclass(frozen=True, slots=True)
class CommitWorkload:
    """The number of requests that the benchmark of a consensus protocol's latency and throughput sends."""

    requests: int = 120
    """Number of sequential requests of each type."""
    loaded_writes: int = 2000


def quantile(sorted_values: Sequence[float], fraction: float) -> float:
    """Return the smallest value such that at least `fraction` of the values are less than or equal to it."""
    return sorted_values[max(0, math.ceil(fraction * len(sorted_values)) - 1)]


def summarize_latencies(latencies_s: Sequence[float]) -> Latencies:
    ordered = sorted(latencies_s)
    return Latencies(quantile(ordered, 0.5) * 1000, quantile(ordered, 0.99) * 1000)


@deterministic
def measure_commits(config: BenchmarkConfig, workload: CommitWorkload) -> CommitBenchmarkResult:
    """Measure the cost of writes and reads under one stable leader.

    Lossy links can cause an election, whose traffic would distort the result. The benchmark then retries with another
    seed.

    Raises:
        NoLeaderError: The leader changed in every attempt.
    """
    for attempt in range(MAX_ATTEMPTS):
        attempt_config = replace(config, seed=f"{config.seed}/{attempt}") if attempt else config
        with running_testbed(attempt_config) as testbed:
            result = _try_measure(testbed, workload)
        if result is not None:
            return result
    raise NoLeaderError(f"{config}: the leadership changed in each of {MAX_ATTEMPTS} trials")


def _try_measure(testbed: ClusterTestbed, workload: CommitWorkload) -> CommitBenchmarkResult | None:
    """Run the benchmark once. Return `None` if the leader changed during the run."""
    term = testbed.leader_term(LEADER)
    try:
        result = _CommitBenchmark(testbed, workload).run()
    except GrpcError as error:
        if error.code is not Code.UNAVAILABLE:
            raise
        return None
    return result if term is not None and testbed.leader_term(LEADER) == term else None


class _CommitBenchmark:
    """Measures a consensus protocol's traffic, write and read latency, and throughput on a simulated cluster."""

    def __init__(self, testbed: ClusterTestbed, workload: CommitWorkload) -> None:
        self._testbed = testbed
        self._workload = workload
        self._random = Random(f"{testbed.config.seed}/commits")
        # A lease keeps the group awake. A sleeping group sends no heartbeats, so their rate could not be subtracted.
        self._measure_latencies(self._connect(LEADER), [GRANT_LEASE])
        self._idle_messages_per_s, self._idle_bytes_per_s = self._measure_idle_traffic()

    def _measure_idle_traffic(self) -> tuple[float, float]:
        messages, size_bytes = self._traffic_totals()
        self._testbed.advance(IDLE_SAMPLE_S)
        end_messages, end_bytes = self._traffic_totals()
        return (end_messages - messages) / IDLE_SAMPLE_S, (end_bytes - size_bytes) / IDLE_SAMPLE_S

    def _traffic_totals(self) -> tuple[int, int]:
        return self._testbed.recorder.messages.total(), self._testbed.bytes_between_nodes

    def run(self) -> CommitBenchmarkResult:
        testbed, count = self._testbed, self._workload.requests
        follower = testbed.farthest_from(LEADER)
        leader_client, follower_client = self._connect(LEADER), self._connect(follower)
        # Warm up: the first write on a connection sends state that later requests only refer to.
        self._measure_latencies(leader_client, [put_request(KEY)] * 3)
        self._measure_latencies(follower_client, [put_request(KEY)] * 3)
        messages, size_bytes, writes = self._measure_sequential_writes(leader_client, count)
        writes_at_follower = self._measure_latencies(follower_client, [put_request(KEY)] * count)
        loaded_messages, loaded_bytes, writes_per_s = self._measure_under_load(leader_client)
        return CommitBenchmarkResult(
            quorum_round_trip_ms=self._quorum_round_trip_s() * 1000,
            messages=messages,
            message_bytes=size_bytes,
            idle_messages_per_s=self._idle_messages_per_s,
            write_at_leader=writes,
            write_at_follower=writes_at_follower,
            read_at_leader=self._measure_latencies(leader_client, [range_request(KEY)] * count),
            read_at_follower=self._measure_latencies(follower_client, [range_request(KEY)] * count),
            stale_read=self._measure_latencies(follower_client, [range_request(KEY, serializable=True)] * count),
            writes_per_s=writes_per_s,
            loaded_messages=loaded_messages,
            loaded_bytes=loaded_bytes,
        )

    def _quorum_round_trip_s(self) -> float:
        nodes, sizes = (
            self._testbed.cluster.initial_members,
            self._testbed.config.variant.sizes(self._testbed.config.nodes),
        )
        quorum_size = sizes[1] if sizes is not None else len(nodes) // 2 + 1
        # The leader counts toward the quorum, with a round trip of 0.
        return sorted(self._testbed.round_trip_s(LEADER, node) for node in nodes)[quorum_size - 1]

    def _connect(self, node: NodeId) -> tuple[Machine, Channel]:
        machine = self._testbed.boot_client(node)
        return machine, self._testbed.run(machine, connect(node))

    def _measure_latencies(self, client: tuple[Machine, Channel], requests: Sequence[tuple[str, bytes]]) -> Latencies:
        machine, channel = client
        return summarize_latencies(
            self._testbed.run(machine, send_sequentially(machine, channel, requests, self._random))
        )

    def _measure_sequential_writes(self, client: tuple[Machine, Channel], count: int) -> tuple[float, float, Latencies]:
        """Return the messages per write, the bytes per write, and the latencies."""
        messages, size_bytes = self._traffic_totals()
        start_s = self._testbed.simulation.now_s
        latencies = self._measure_latencies(client, [put_request(KEY)] * count)
        return *self._traffic_per_write(messages, size_bytes, start_s, count), latencies

    def _traffic_per_write(self, messages: int, size_bytes: int, start_s: float, count: int) -> tuple[float, float]:
        """Return the messages and bytes per write since the given totals were taken, minus the idle traffic."""
        end_messages, end_bytes = self._traffic_totals()
        elapsed_s = self._testbed.simulation.now_s - start_s
        return (
            (end_messages - messages - self._idle_messages_per_s * elapsed_s) / count,
            (end_bytes - size_bytes - self._idle_bytes_per_s * elapsed_s) / count,
        )

    def _measure_under_load(self, client: tuple[Machine, Channel]) -> tuple[float, float, float]:
        """Return the messages per write, the bytes per write, and the writes per second with concurrent writers."""
        machine, channel = client
        count = self._workload.loaded_writes
        messages, size_bytes = self._traffic_totals()
        start_s = self._testbed.simulation.now_s
        self._testbed.run(machine, send_concurrently([channel], [put_request(KEY)] * count, WRITERS))
        elapsed_s = self._testbed.simulation.now_s - start_s
        return *self._traffic_per_write(messages, size_bytes, start_s, count), count / elapsed_s
