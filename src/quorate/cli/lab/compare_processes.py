"""Benchmarks a real three-node cluster of each protocol on this machine, for `quorate compare`.

All clusters run at the same time, and each round loads them one after another. A change in the machine's speed then
affects all of them, so ratios within a round are more reliable than absolute rates. The nodes run under the same
supervisor as in `quorate up`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from quorate.cli.common.admin_client import ANONYMOUS, AdminRequestError, fetch_status
from quorate.cli.common.cluster_dir import write_node_config
from quorate.cli.run.supervisor import NodeLaunchSpec, Supervisor
from quorate.lab.comparison.commits import WRITERS, Latencies, summarize_latencies
from quorate.lab.comparison.jobs import ComparisonOptions
from quorate.lab.comparison.profiles import parse_variant
from quorate.lab.comparison.testbed import put_request, range_request
from quorate.net.grpc.client.channel import Channel
from quorate.net.grpc.status import GrpcError, NotSentError
from quorate.net.port_reservation import PortReservation
from quorate.net.wire.admin import NodeStatus
from quorate.node.config.address import Address
from quorate.node.config.config import make_config

REAL_NODE_COUNT: Final = 3
HOST: Final = "127.0.0.1"
KEY: Final = b"key"
CONNECTIONS: Final = 4
LOAD_DURATION_S: Final = 1.2
SEQUENTIAL_WRITE_DURATION_S: Final = 0.5
SEQUENTIAL_READ_DURATION_S: Final = 0.2
WARM_UP_S: Final = 0.3
READY_TIMEOUT_S: Final = 60.0
FAILOVER_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.05
RETRY_DELAY_S: Final = 0.002
SETTLE_DELAY_S: Final = 0.5
"""The delay between the cluster's recovery and the next kill."""


class RealClusterError(Exception):
    """A benchmark cluster did not start, accept a connection or recover in time."""


@dataclass(frozen=True, slots=True)
class RealBenchmarkSize:
    """The number of load rounds and leader kills with which `quorate compare` benchmarks real node processes."""

    rounds: int = 5
    kills: int = 5


@dataclass(frozen=True, slots=True)
class RealBenchmarkResults:
    """The throughput, latency and failover times that `quorate compare` measured for one protocol on real nodes.

    Each ratio divides this protocol's value by that of the `reference` protocol in the same round.
    """

    protocol: str
    reference: str
    writes_per_s: float
    """The median over all rounds."""
    writes_ratios: tuple[float, ...]
    sequential_write: Latencies
    sequential_write_ratios: tuple[float, ...]
    """The ratios of the median latencies."""
    sequential_read: Latencies
    without_leader_s: tuple[float, ...]
    """The failover times, in ascending order."""

    @property
    def median_without_leader_s(self) -> float:
        return statistics.median(self.without_leader_s)

    @staticmethod
    def format_ratios(ratios: Sequence[float]) -> str:
        return f"{statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})"


@dataclass(slots=True)
class _RoundResult:
    """The write throughput and sequential latencies of one real cluster in one round of `quorate compare`."""

    writes_per_s: float
    write_latencies_s: list[float]
    read_latencies_s: list[float]


def real_protocols(options: ComparisonOptions) -> list[str]:
    """Return the protocols that can run on real nodes. Custom quorum sizes only apply to `options.nodes` nodes."""
    variants = map(parse_variant, options.variants)
    return [
        variant.title(REAL_NODE_COUNT)
        for variant in variants
        if variant.explicit_sizes is None or options.nodes == REAL_NODE_COUNT
    ]


def measure_real(
    protocols: Sequence[str], size: RealBenchmarkSize, directory: Path, progress: Callable[[str, int, int], None]
) -> list[RealBenchmarkResults]:
    """Run the benchmark, blocking until it finishes. The nodes use a temporary directory under `directory`.

    Raises:
        RealClusterError: A cluster did not start or recover in time.
    """
    with tempfile.TemporaryDirectory(prefix="quorate-compare-", dir=directory) as data_dir, asyncio.Runner() as runner:
        return runner.run(_measure(protocols, size, Path(data_dir), progress))


async def _measure(
    protocols: Sequence[str], size: RealBenchmarkSize, data_dir: Path, progress: Callable[[str, int, int], None]
) -> list[RealBenchmarkResults]:
    async with contextlib.AsyncExitStack() as stack:
        clusters = [
            await stack.enter_async_context(run_cluster(protocol, _make_directory(data_dir / str(number))))
            for number, protocol in enumerate(protocols)
        ]
        rounds: dict[str, list[_RoundResult]] = {protocol: [] for protocol in protocols}
        failovers_s: dict[str, list[float]] = {protocol: [] for protocol in protocols}
        for number in range(size.rounds):
            progress(f"real nodes: round {number + 1} of {size.rounds} under load", number, size.rounds)
            for cluster in _rotate(clusters, number):
                rounds[cluster.protocol].append(await _measure_round(cluster))
        for number in range(size.kills):
            progress(f"real nodes: kill {number + 1} of {size.kills}", number, size.kills)
            for cluster in _rotate(clusters, number):
                failovers_s[cluster.protocol].append(await _measure_failover(cluster))
    reference_rounds = rounds[protocols[0]]
    return [
        _summarize(protocol, protocols[0], rounds[protocol], reference_rounds, failovers_s[protocol])
        for protocol in protocols
    ]


def _rotate(clusters: Sequence[_BenchmarkCluster], number: int) -> list[_BenchmarkCluster]:
    """Rotate the clusters by `number`, so that each round starts with a different one."""
    shift = number % len(clusters)
    return [*clusters[shift:], *clusters[:shift]]


def _summarize(
    protocol: str,
    reference: str,
    rounds: Sequence[_RoundResult],
    reference_rounds: Sequence[_RoundResult],
    failovers_s: Sequence[float],
) -> RealBenchmarkResults:
    pairs = list(zip(rounds, reference_rounds, strict=True))
    return RealBenchmarkResults(
        protocol=protocol,
        reference=reference,
        writes_per_s=statistics.median(result.writes_per_s for result in rounds),
        writes_ratios=tuple(result.writes_per_s / reference_result.writes_per_s for result, reference_result in pairs),
        sequential_write=summarize_latencies(
            [latency_s for result in rounds for latency_s in result.write_latencies_s]
        ),
        sequential_write_ratios=tuple(
            statistics.median(result.write_latencies_s) / statistics.median(reference_result.write_latencies_s)
            for result, reference_result in pairs
        ),
        sequential_read=summarize_latencies([latency_s for result in rounds for latency_s in result.read_latencies_s]),
        without_leader_s=tuple(sorted(failovers_s)),
    )


# --- Measurements ----------------------------------------------------------------------------------


async def _measure_round(cluster: _BenchmarkCluster) -> _RoundResult:
    leader = await cluster.wait_for_leader()
    async with contextlib.AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(open_channel(cluster.clients[leader])) for _ in range(CONNECTIONS)]
        await _measure_latencies(WARM_UP_S, channels[0], put_request(KEY))
        write_latencies_s = await _measure_latencies(SEQUENTIAL_WRITE_DURATION_S, channels[0], put_request(KEY))
        read_latencies_s = await _measure_latencies(SEQUENTIAL_READ_DURATION_S, channels[0], range_request(KEY))
        started_s = time.perf_counter()
        writers = [
            _measure_latencies(LOAD_DURATION_S, channels[number % CONNECTIONS], put_request(KEY))
            for number in range(WRITERS)
        ]
        written = sum(len(latencies_s) for latencies_s in await asyncio.gather(*writers))
        return _RoundResult(written / (time.perf_counter() - started_s), write_latencies_s, read_latencies_s)


async def _measure_latencies(duration_s: float, channel: Channel, request: tuple[str, bytes]) -> list[float]:
    """Send `request` sequentially for `duration_s` seconds, and return each latency in seconds."""
    method, message = request
    latencies_s = []
    now_s = time.perf_counter()
    deadline_s = now_s + duration_s
    while now_s < deadline_s:
        await channel.unary(method, message, FAILOVER_TIMEOUT_S)
        started_s, now_s = now_s, time.perf_counter()
        latencies_s.append(now_s - started_s)
    return latencies_s


async def _measure_failover(cluster: _BenchmarkCluster) -> float:
    """Kill the leader with SIGKILL, and return the seconds until a write sent after the signal succeeds."""
    leader = await cluster.wait_for_leader()
    follower = (leader + 1) % REAL_NODE_COUNT
    await asyncio.sleep(SETTLE_DELAY_S)
    async with open_channel(cluster.clients[follower]) as channel:
        await channel.unary(*put_request(KEY), FAILOVER_TIMEOUT_S)
        process_id = cluster.supervisor.process_id(leader)
        assert process_id is not None
        started_s = time.perf_counter()
        os.kill(process_id, signal.SIGKILL)
        while time.perf_counter() - started_s < FAILOVER_TIMEOUT_S:
            try:
                await channel.unary(*put_request(KEY), FAILOVER_TIMEOUT_S)
            except GrpcError:
                await asyncio.sleep(RETRY_DELAY_S)
            else:
                return time.perf_counter() - started_s
    raise RealClusterError(
        f"{cluster.protocol}: no write succeeded within {FAILOVER_TIMEOUT_S:g} s of killing the leader; see "
        f"{cluster.directory}"
    )


@contextlib.asynccontextmanager
async def open_channel(address: Address) -> AsyncIterator[Channel]:
    channel = Channel(*address)
    await _retry_until_timeout(READY_TIMEOUT_S, channel.connect, f"cannot connect to {address}")
    try:
        yield channel
    finally:
        await channel.close()


async def _retry_until_timeout(timeout_s: float, attempt: Callable[[], Awaitable[None]], error_message: str) -> None:
    deadline_s = time.perf_counter() + timeout_s
    while True:
        try:
            await attempt()
            return
        except NotSentError as error:
            if time.perf_counter() > deadline_s:
                raise RealClusterError(f"{error_message}: {error}") from error
        await asyncio.sleep(POLL_INTERVAL_S)


# --- Cluster lifecycle -----------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _BenchmarkCluster:
    """A cluster of local node processes that `quorate compare` runs to benchmark one consensus protocol."""

    protocol: str
    directory: Path
    clients: tuple[Address, ...]
    admins: tuple[Address, ...]
    supervisor: Supervisor

    async def wait_for_leader(self) -> int:
        """Wait until all nodes follow the same ready leader and have caught up, and return the leader's ID.

        Raises:
            RealClusterError: That did not happen within `READY_TIMEOUT_S` seconds.
        """
        deadline_s = time.perf_counter() + READY_TIMEOUT_S
        while time.perf_counter() < deadline_s:
            leader = await self._agreed_leader()
            if leader is not None:
                return leader
            await asyncio.sleep(POLL_INTERVAL_S)
        raise RealClusterError(f"{self.protocol}: no leader was elected within {READY_TIMEOUT_S:g} s")

    async def _agreed_leader(self) -> int | None:
        try:
            statuses = [(await fetch_status(admin, ANONYMOUS, 1.0)).status for admin in self.admins]
        except AdminRequestError:
            return None
        leaders = {status.leader for status in statuses}
        leader = leaders.pop()
        if leaders or leader is None or not statuses[leader].ready:
            return None
        leader_applied = _applied_index(statuses[leader])
        return leader if all(_applied_index(status) >= leader_applied for status in statuses) else None


def _applied_index(status: NodeStatus) -> int:
    return max((group.applied_index for group in status.groups[:1]), default=-1)


@contextlib.asynccontextmanager
async def run_cluster(protocol: str, directory: Path) -> AsyncIterator[_BenchmarkCluster]:
    """Start a cluster in a new directory and yield it once it has a leader. Stop all of its processes on exit."""
    reservation = PortReservation()
    ports = reservation.take(3 * REAL_NODE_COUNT)
    clients, peers, admins = (
        tuple(Address(HOST, port) for port in ports[start : start + REAL_NODE_COUNT])
        for start in range(0, 3 * REAL_NODE_COUNT, REAL_NODE_COUNT)
    )
    commands = []
    for node in range(REAL_NODE_COUNT):
        config = make_config(
            {
                "cluster": "compare",
                "node": node,
                "data": str((directory / f"node-{node}" / "data").absolute()),
                "protocol": protocol,
                "services": ["etcd"],
                "members": {str(member): str(address) for member, address in enumerate(peers)},
                "listen": {"etcd": str(clients[node]), "peer": str(peers[node]), "admin": str(admins[node])},
            }
        )
        file = write_node_config(directory, config)
        arguments = (sys.executable, "-P", "-m", "quorate", "node", "--config", str(file.absolute()))
        commands.append(NodeLaunchSpec(node, arguments, file.with_name("node.log")))
    supervisor = Supervisor(commands, restart=True, report=lambda line: None)
    supervisor_task = asyncio.create_task(supervisor.run())
    try:
        cluster = _BenchmarkCluster(protocol, directory, clients, admins, supervisor)
        await cluster.wait_for_leader()
        yield cluster
    finally:
        supervisor.stop()
        await supervisor_task
        reservation.release()


def _make_directory(directory: Path) -> Path:
    directory.mkdir()
    return directory
