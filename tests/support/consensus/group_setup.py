"""Helpers that set up a `SimCluster` for a test, and Hypothesis strategies for fuzzing a replica with events."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

import msgspec
from hypothesis import strategies as st

from quorate.consensus.api.membership import CONFIG_PREFIX, NO_CONFIGURATION, Configuration
from quorate.consensus.api.records import Entry
from quorate.consensus.api.replica import (
    ChangeMembers,
    ConsensusProtocol,
    Event,
    Message,
    NodeId,
    PeerDisconnected,
    Propose,
    ReadIndex,
    Receive,
    ReplicaConfig,
    SnapshotReceived,
    SnapshotSent,
    Tick,
    TransferLeadership,
    Wake,
)
from tests.support.consensus.sim_cluster import Envelope, SimCluster

# --- cluster setup -----------------------------------------------------------------------


def make_cluster(
    protocol: ConsensusProtocol, nodes: int, learners: tuple[NodeId, ...] = (), **limits: Any
) -> SimCluster:
    """Return a cluster with voters 1 to `nodes` and no leader."""
    voters = tuple(range(1, nodes + 1))
    initial = Configuration.make(1, dict.fromkeys(voters, ""), dict.fromkeys(learners, ""))
    configs = [ReplicaConfig(node, initial, **limits) for node in (*voters, *learners)]
    return SimCluster(protocol, configs, Random)


def settle(cluster: SimCluster, should_deliver: Callable[[Envelope], bool] = lambda envelope: True) -> None:
    """Persist records and deliver the messages that `should_deliver` accepts until the cluster is idle.

    Other messages are dropped.
    """
    while cluster.network or any(cluster.servers[node].unsynced for node in cluster.live_nodes()):
        for node in cluster.live_nodes():
            while cluster.servers[node].unsynced:
                cluster.persist(node)
        while cluster.network:
            envelope = cluster.network.pop(0)
            if should_deliver(envelope):
                cluster.deliver(envelope)


def elect(cluster: SimCluster, node: NodeId) -> None:
    """Make `node` the leader.

    If all logs are equal, ZAB elects the node with the highest id. The other protocols elect the first node to
    campaign.
    """
    cluster.tick(node)
    settle(cluster)
    assert cluster.leaders() == [node]


# --- random events -------------------------------------------------------------------------

BOUNDARY_NUMBERS = st.sampled_from([(1 << 62) - 1, 1 << 62, (1 << 63) - 1, (1 << 64) - 1, -(1 << 63)])
NUMBERS: st.SearchStrategy[int] = st.integers(-1, 6) | BOUNDARY_NUMBERS
CONFIGURATIONS = st.sampled_from(
    [
        b"",
        CONFIG_PREFIX,
        NO_CONFIGURATION.encode(),
        Configuration.make(2, {1: "", 2: ""}).encode(),
        Configuration.make(3, {4: "", 7: ""}, {1: ""}, {1: "", 2: ""}).encode(),
        Configuration(3, {2: ""}, {2: ""}).encode(),
    ]
)
TARGET_CONFIGURATIONS = st.sampled_from(
    [
        NO_CONFIGURATION,
        Configuration.make(2, {1: "", 2: ""}, {4: ""}),
        Configuration.make(2, {2: "", 3: ""}),
        Configuration(2, {1: "", 2: "x"}, {2: ""}, {1: ""}),
    ]
)
PEERS = st.integers(0, 4)


def entry_strategy(numbers: st.SearchStrategy[int]) -> st.SearchStrategy[Entry]:
    return st.builds(Entry, numbers, numbers, st.binary(max_size=2) | CONFIGURATIONS)


def event_strategy(messages: st.SearchStrategy[Message], numbers: st.SearchStrategy[int]) -> st.SearchStrategy[Event]:
    """Return a strategy for arbitrary replica events, both valid and invalid."""
    return st.one_of(
        st.builds(Receive, PEERS, messages),
        st.builds(SnapshotReceived, PEERS, numbers, numbers, numbers, CONFIGURATIONS),
        st.builds(PeerDisconnected, PEERS),
        st.builds(Wake, st.dictionaries(PEERS, st.integers(0, 1000), max_size=3)),
        st.builds(SnapshotSent, PEERS, st.none()),
        st.just(Tick()),
        st.just(Propose(b"x")),
        st.just(ReadIndex(1)),
        st.builds(TransferLeadership, st.none() | PEERS, st.lists(PEERS, max_size=3).map(tuple)),
        st.builds(ChangeMembers, TARGET_CONFIGURATIONS),
    )


def assert_handles_events(cluster: SimCluster, node: NodeId, events: Sequence[Event]) -> None:
    """Check that a server handles `events` without raising, and that every message it sends can be serialized."""
    replica = cluster.servers[node].running()
    for event in events:
        effects = replica.step(event, cluster.now_ms + 30)
        for send in (*effects.messages, *effects.messages_after_persist):
            decoded = msgspec.msgpack.decode(msgspec.msgpack.encode(send.message), type=cluster.protocol.message_type)
            assert decoded == send.message
        replica.status()
