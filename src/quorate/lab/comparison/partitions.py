"""Simulated benchmark of which nodes can serve writes and reads during a network partition (the CAP trade-off).

Each client can reach only the node next to it. The benchmark waits for the elections that the partition triggers, and
then sends these requests to every node:

- write: puts a key.
- linearizable read: either sees every write that was acknowledged before it began, or fails.
- serializable read: returns the node's local state, which is *stale* if it misses an acknowledged write.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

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
)
from quorate.net.grpc.status import GrpcError
from quorate.net.wire.etcd.etcd_pb2 import RangeResponse
from quorate.simulation.harness.cluster import node_host

SETTLE_TIME_S = 15.0
REQUEST_TIMEOUT_S = 10.0
"""Longer than the etcd frontend's own request timeout, so that the server fails a request before the client gives
up.
"""
PROPAGATION_TIME_S = 1.0
"""Time for a write to reach every node that it can reach."""
PREFIX = b"key/"
OLD_VALUE, NEW_VALUE = b"old", b"new"

Link: TypeAlias = tuple[NodeId, NodeId]
"""A one-way link, as (source, target)."""


@dataclass(frozen=True, slots=True)
class PartitionSide:
    """A named group of nodes that a benchmarked network partition affects in the same way."""

    name: str
    nodes: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class PartitionScenario:
    """A partition to benchmark: the sides and the links to cut in a cluster whose leader is node 0."""

    name: str
    sides: Callable[[int], list[PartitionSide]]
    """Returns the sides for a given cluster size."""
    cuts: Callable[[list[PartitionSide]], Iterable[Link]]
    nodes: int | None = None
    """The cluster size that the scenario requires, or `None` if any size works."""
    min_nodes: int = 3


def _links_between_sides(sides: list[PartitionSide]) -> Iterable[Link]:
    """Return all links between nodes on different sides."""
    return [
        (source, target)
        for side in sides
        for other_side in sides
        if side is not other_side
        for source in side.nodes
        for target in other_side.nodes
    ]


def _links_within_second_side(sides: list[PartitionSide]) -> Iterable[Link]:
    others = sides[1].nodes
    return [(source, target) for source in others for target in others if source != target]


def _all_links(sides: list[PartitionSide]) -> Iterable[Link]:
    nodes = [node for side in sides for node in side.nodes]
    return [(source, target) for source in nodes for target in nodes if source != target]


def _links_from_first_side(sides: list[PartitionSide]) -> Iterable[Link]:
    return [(source, target) for source in sides[0].nodes for target in sides[1].nodes]


def _links_to_first_side(sides: list[PartitionSide]) -> Iterable[Link]:
    return [(target, source) for source, target in _links_from_first_side(sides)]


def _split_with_leader(
    follower_count: Callable[[int], int], name: str, rest_name: str
) -> Callable[[int], list[PartitionSide]]:
    """Return a function that splits a cluster into the leader with `follower_count(nodes)` followers, and the rest."""

    def sides(nodes: int) -> list[PartitionSide]:
        boundary = 1 + follower_count(nodes)
        return [PartitionSide(name, tuple(range(boundary))), PartitionSide(rest_name, tuple(range(boundary, nodes)))]

    return sides


def _follower_and_rest(nodes: int) -> list[PartitionSide]:
    return [
        PartitionSide("central follower", (1,)),
        PartitionSide("others, with old leader", (0, *range(2, nodes))),
    ]


_LEADER_AND_REST = _split_with_leader(lambda _: 0, "leader", "others")

PARTITIONS = (
    PartitionScenario("leader cut off", _split_with_leader(lambda _: 0, "leader", "majority"), _links_between_sides),
    PartitionScenario(
        "leader in a minority",
        _split_with_leader(lambda nodes: (nodes - 1) // 2 - 1, "leader's side", "majority"),
        _links_between_sides,
        min_nodes=5,
    ),
    PartitionScenario(
        "minority cut off",
        _split_with_leader(lambda nodes: nodes // 2, "leader's majority", "minority"),
        _links_between_sides,
    ),
    PartitionScenario("star around the leader", _LEADER_AND_REST, _links_within_second_side),
    PartitionScenario("star around a follower", _follower_and_rest, _links_within_second_side),
    PartitionScenario("leader cannot send", _LEADER_AND_REST, _links_from_first_side),
    PartitionScenario("leader cannot receive", _LEADER_AND_REST, _links_to_first_side),
    PartitionScenario("every node isolated", _LEADER_AND_REST, _all_links),
    PartitionScenario(
        "two halves", _split_with_leader(lambda _: 1, "leader's half", "other half"), _links_between_sides, nodes=4
    ),
)


@dataclass(frozen=True, slots=True)
class SideResult:
    """The number of nodes on one side of a benchmarked network partition at which each request type succeeded."""

    side: str
    nodes: int
    writes: int
    linearizable_reads: int
    serializable_reads: int
    stale_reads: int
    """The number of serializable reads that were stale."""


@dataclass(frozen=True, slots=True)
class PartitionResult:
    """The measured availability of each side of a simulated network partition under one protocol variant."""

    partition: str
    nodes: int
    sides: tuple[SideResult, ...]


def scenarios_for(nodes: int) -> list[PartitionScenario]:
    """Return the scenarios that apply to a cluster of this size, plus those that have their own fixed size."""
    return [partition for partition in PARTITIONS if partition.nodes is not None or nodes >= partition.min_nodes]


class StaleReadError(Exception):
    """A linearizable read missed a previously acknowledged write. This is a bug, not a benchmark result."""


@deterministic
def measure_partition(config: BenchmarkConfig, partition: PartitionScenario) -> PartitionResult:
    """Partition a cluster and count the nodes on each side that serve writes and reads.

    `config.nodes` must be a size that the scenario supports.
    """
    with running_testbed(config) as testbed:
        sides = partition.sides(config.nodes)
        clients = _NodeClients(testbed)
        if len(clients.write(OLD_VALUE)) < config.nodes:
            raise NoLeaderError(f"{config}: some nodes could not write even before the partition")
        testbed.advance(PROPAGATION_TIME_S)
        for source, target in partition.cuts(sides):
            testbed.simulation.network.cut(node_host(source), node_host(target))
        testbed.advance(SETTLE_TIME_S)
        written = clients.write(NEW_VALUE)
        testbed.advance(PROPAGATION_TIME_S)
        linearizable = clients.read(serializable=False)
        serializable = clients.read(serializable=True)
    for node, values in linearizable.items():
        if not _is_fresh(values, written):
            raise StaleReadError(
                f"{config}, {partition.name}: node {node} read {values} after nodes {written} had written"
            )

    def side_result(side: PartitionSide) -> SideResult:
        readers = [node for node in side.nodes if node in serializable]
        return SideResult(
            side=side.name,
            nodes=len(side.nodes),
            writes=len([node for node in side.nodes if node in written]),
            linearizable_reads=len([node for node in side.nodes if node in linearizable]),
            serializable_reads=len(readers),
            stale_reads=len([node for node in readers if not _is_fresh(serializable[node], written)]),
        )

    return PartitionResult(partition.name, config.nodes, tuple(map(side_result, sides)))


def _is_fresh(values: Mapping[bytes, bytes], written: Iterable[NodeId]) -> bool:
    return all(values.get(_key_of(node)) == NEW_VALUE for node in written)


def _key_of(node: NodeId) -> bytes:
    """Return the key that this node's client writes. Separate keys keep the writes independent of each other."""
    return PREFIX + b"%d" % node


class _NodeClients:
    """One client per node, with which the partition benchmark sends a request to all nodes concurrently."""

    def __init__(self, testbed: ClusterTestbed) -> None:
        self._testbed = testbed
        self._machines = {node: testbed.boot_client(node) for node in range(testbed.config.nodes)}

    def write(self, value: bytes) -> list[NodeId]:
        """Write `value` through every node, and return the nodes that acknowledged it."""
        return list(self._send_to_all(lambda node: put_request(_key_of(node), value)))

    def read(self, *, serializable: bool) -> dict[NodeId, dict[bytes, bytes]]:
        """Read all keys through every node, and return the results of the nodes that responded."""
        end = PREFIX[:-1] + bytes([PREFIX[-1] + 1])
        responses = self._send_to_all(lambda _: range_request(PREFIX, serializable=serializable, end=end))
        return {
            node: {item.key: item.value for item in RangeResponse.FromString(response).kvs}
            for node, response in responses.items()
        }

    def _send_to_all(self, make_request: Callable[[NodeId], tuple[str, bytes]]) -> dict[NodeId, bytes]:
        """Send one request to each node, and return the successful responses by node."""
        responses: dict[NodeId, bytes] = {}

        async def send(node: NodeId) -> None:
            try:
                channel = await connect(node)
                try:
                    responses[node] = await channel.unary(*make_request(node), REQUEST_TIMEOUT_S)
                finally:
                    await channel.close()
            except GrpcError:
                return

        tasks = [self._testbed.simulation.start(machine, send(node)) for node, machine in self._machines.items()]
        self._testbed.wait_for(lambda: all(task.done() for task in tasks))
        for task in tasks:
            task.result()
        return dict(sorted(responses.items()))
