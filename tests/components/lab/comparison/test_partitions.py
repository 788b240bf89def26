"""Tests for the partition benchmark, which measures which nodes can still write and read during a network partition."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

import pytest

from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.membership import Configuration
from quorate.consensus.api.records import RecoveredState
from quorate.consensus.api.replica import (
    ConsensusProtocol,
    Effects,
    Event,
    ReadIndex,
    ReadIndexConfirmed,
    Replica,
    ReplicaConfig,
    Status,
)
from quorate.lab.comparison.partitions import (
    PARTITIONS,
    PartitionResult,
    SideResult,
    StaleReadError,
    measure_partition,
    scenarios_for,
)
from quorate.lab.comparison.profiles import PROFILES, VARIANTS, ProtocolVariant
from quorate.lab.comparison.testbed import BenchmarkConfig
from tests.support.marks import integration

pytestmark = pytest.mark.integration

BY_NAME = {partition.name: partition for partition in PARTITIONS}


def run_partition(variant: ProtocolVariant, name: str, nodes: int = 5) -> PartitionResult:
    partition = BY_NAME[name]
    return measure_partition(BenchmarkConfig(variant, partition.nodes or nodes, PROFILES["rack"], "0"), partition)


def is_fully_available(side: SideResult) -> bool:
    successes = (side.writes, side.linearizable_reads, side.serializable_reads)
    return successes == (side.nodes,) * 3 and not side.stale_reads


def serves_only_local_reads(side: SideResult, *, stale: bool) -> bool:
    return (side.writes, side.linearizable_reads, side.serializable_reads, side.stale_reads) == (
        0,
        0,
        side.nodes,
        side.nodes if stale else 0,
    )


@pytest.mark.parametrize(
    ("variant", "name"),
    [
        ("raft", "leader in a minority"),
        ("paxos", "leader cannot send"),
        *integration(("paxos", "leader cut off"), ("zab", "leader cut off"), ("zab", "leader cannot receive")),
    ],
)
def test_majority_stays_available_and_the_cut_off_leader_does_not(variant: str, name: str) -> None:
    leader, others = run_partition(VARIANTS[variant], name, nodes=BY_NAME[name].min_nodes).sides
    assert is_fully_available(others)
    assert serves_only_local_reads(leader, stale=True)


@pytest.mark.parametrize(
    ("variant", "name"),
    [
        ("raft", "two halves"),
        *integration(("paxos", "two halves"), ("zab", "two halves"), ("raft", "every node isolated")),
    ],
)
def test_writes_fail_on_all_sides_if_none_has_a_majority(variant: str, name: str) -> None:
    sides = run_partition(VARIANTS[variant], name, nodes=3).sides
    assert all(serves_only_local_reads(side, stale=False) for side in sides)


@pytest.mark.parametrize(
    ("variant", "name"),
    [
        ("zab", "star around a follower"),
        *integration(
            *((name, "star around a follower") for name in ("raft", "paxos")), ("raft", "star around the leader")
        ),
    ],
)
def test_cluster_stays_available_if_one_node_reaches_all_others(variant: str, name: str) -> None:
    """That node is or becomes the leader, and all other nodes can reach it."""
    assert all(map(is_fully_available, run_partition(VARIANTS[variant], name, nodes=5).sides))


def test_leadership_moves_to_the_central_follower_in_a_cluster_of_three() -> None:
    hub, others = run_partition(VARIANTS["raft"], "star around a follower", nodes=3).sides
    assert is_fully_available(hub)
    assert is_fully_available(others)


def test_flexible_quorums_keep_a_leader_in_a_minority_available() -> None:
    """The majority on the other side cannot elect a leader: an election quorum must intersect every write quorum."""
    leader, others = run_partition(VARIANTS["flexible"], "leader in a minority").sides
    assert is_fully_available(leader)
    assert serves_only_local_reads(others, stale=True)


def test_leader_in_a_minority_scenario_is_skipped_for_three_nodes() -> None:
    names = [partition.name for partition in scenarios_for(3)]
    assert "leader in a minority" not in names
    assert {"leader cut off", "minority cut off", "two halves"} <= set(names)


# --- detection of stale reads ------------------------------------------------------------------------


class UnsafeReadReplica:
    """A faulty replica that confirms every read index request without checking that it is up to date."""

    def __init__(self, replica: Replica) -> None:
        self.deadline_ms: Callable[[], int] = replica.deadline_ms
        self.status: Callable[[], Status] = replica.status
        self.configuration: Callable[[], Configuration] = replica.configuration
        self.configuration_at: Callable[[int], Configuration] = replica.configuration_at
        self.log_after: Callable[[int], RecoveredState] = replica.log_after
        self.entries_between = replica.entries_between
        self.committed_config_version: Callable[[], int] = replica.committed_config_version
        self.quorum_contact_ms: Callable[[], int | None] = replica.quorum_contact_ms
        self.uncommitted_bytes: Callable[[], int] = replica.uncommitted_bytes
        self._replica = replica

    def step(self, event: Event, now_ms: int) -> Effects:
        if isinstance(event, ReadIndex):
            return Effects(reads_confirmed=[ReadIndexConfirmed(event.read_id, 0)])
        return self._replica.step(event, now_ms)


@dataclass(frozen=True)
class UnsafeReadRaft(ProtocolVariant):
    """A Raft variant that uses `UnsafeReadReplica`."""

    def build(self, nodes: int) -> ConsensusProtocol:
        protocol = VARIANTS["raft"].build(nodes)

        def build(config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> Replica:
            return UnsafeReadReplica(protocol.build(config, recovered, random, now_ms))

        return replace(protocol, build=build)


def test_stale_linearizable_read_fails_the_benchmark() -> None:
    with pytest.raises(StaleReadError, match="leader cut off: node 0 read"):
        run_partition(UnsafeReadRaft("credulous", "raft"), "leader cut off", nodes=3)
