"""Tests for void Paxos entries on simulated nodes: they block no client, are never applied, and can end a snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ConnectionLoss, ZooKeeperError
from quorate.common.runtime.random_source import RandomSource
from quorate.consensus.api.records import Entry, RecoveredState, SaveEntry, SaveState
from quorate.consensus.api.replica import ConsensusProtocol, Effects, Event, Receive, Replica, ReplicaConfig
from quorate.consensus.paxos.ballots import make_ballot
from quorate.consensus.paxos.hard_state import decode_hard_state, encode_hard_state
from quorate.consensus.paxos.messages import Accept
from quorate.consensus.registry import PROTOCOLS
from quorate.node.replication.messages import Batch, Payload, PayloadCodec
from quorate.services.membership.commands import Add, Promote
from quorate.services.zookeeper.store.commands import create_session
from quorate.simulation.harness.cluster import SERVICE_GROUP
from quorate.storage.wal.log import WriteAheadLog
from tests.support.node.simulated_cluster import ZooKeeperCluster, endpoint_of

PAXOS = PROTOCOLS["paxos"]
VOID_SESSION = 77


class LossyReplica:
    """Wraps a replica and drops incoming proposals whose payload contains one of the given markers."""

    def __init__(self, replica: Replica, drop_markers: list[bytes]) -> None:
        self._replica = replica
        self._drop_markers = drop_markers
        self.deadline_ms = replica.deadline_ms
        self.status = replica.status
        self.configuration = replica.configuration
        self.configuration_at = replica.configuration_at
        self.log_after = replica.log_after
        self.entries_between = replica.entries_between
        self.committed_config_version = replica.committed_config_version
        self.quorum_contact_ms = replica.quorum_contact_ms
        self.uncommitted_bytes = replica.uncommitted_bytes

    def step(self, event: Event, now_ms: int) -> Effects:
        if isinstance(event, Receive) and isinstance(event.message, Accept):
            delivered = tuple(
                entry
                for entry in event.message.entries
                if not any(marker in entry.payload for marker in self._drop_markers)
            )
            if delivered != event.message.entries:
                if not delivered:
                    return Effects()
                event = Receive(event.sender, _with_entries(event.message, delivered))
        return self._replica.step(event, now_ms)


def _with_entries(message: Accept, entries: tuple[Entry, ...]) -> Accept:
    return Accept(
        message.ballot, message.sent_index, message.commit_index, message.round, entries, message.timeout_extension_ms
    )


class LossyCluster(ZooKeeperCluster):
    """A three-node Paxos cluster in which selected proposals do not reach selected nodes."""

    def __init__(self) -> None:
        super().__init__(3, protocol="paxos")
        self.drop_markers: dict[int, list[bytes]] = {node: [] for node in self.all_node_ids}
        """For each node, the markers of the proposals that it does not receive."""
        self._protocols = self._lossy_protocols

    def _lossy_protocols(self, node: int) -> Mapping[str, ConsensusProtocol]:
        def build(config: ReplicaConfig, recovered: RecoveredState, random: RandomSource, now_ms: int) -> Replica:
            return LossyReplica(PAXOS.build(config, recovered, random, now_ms), self.drop_markers[node])

        return MappingProxyType({"paxos": replace(PAXOS, build=build)})


def test_write_after_a_lost_write_is_void_and_its_client_gets_connection_loss() -> None:
    cluster = LossyCluster()
    leader = cluster.start_all()
    follower, other_follower = (node for node in cluster.initial_members if node != leader)
    outcomes: dict[str, str] = {}
    clients: dict[int, ZooKeeperClient] = {}

    async def connect() -> None:
        for node in (leader, follower):
            clients[node] = ZooKeeperClient([endpoint_of(node)], cluster.random, 20_000)
            await clients[node].start()
        await clients[leader].create("/before", b"")

    async def create(node: int, path: str) -> None:
        try:
            await clients[node].create(path, b"")
            outcomes[path] = "done"
        except ZooKeeperError as error:
            outcomes[path] = type(error).__name__

    cluster.run(connect())
    cluster.drop_markers[follower] += [b"/lost"]
    cluster.drop_markers[other_follower] += [b"/lost", b"/void"]
    machine = cluster.simulation.boot("10.0.9.1", "writers")
    cluster.simulation.start(machine, create(leader, "/lost"))
    # Write through a follower, which accepts the entry after a gap and waits for it. The write reaches the leader just
    # after the first one, before the leader knows that any follower is missing an entry.
    cluster.simulation.start(machine, create(follower, "/void"))
    lost_index = cluster.applied_index(leader) + 1
    cluster.wait_for(lambda: [last_index(cluster, node) for node in (leader, follower)] == [lost_index + 1] * 2 or None)
    assert cluster.applied_index(leader) == cluster.applied_index(follower) == lost_index - 1, (
        "a quorum has accepted the second write, but it must wait for the first"
    )
    assert not outcomes
    cluster.lose_power(leader)
    for node in (follower, other_follower):
        cluster.drop_markers[node].clear()
    cluster.wait_for_leader()
    cluster.wait_for(lambda: "/void" in outcomes or None)
    assert outcomes["/void"] == ConnectionLoss.__name__
    cluster.start(leader)
    cluster.wait_for(lambda: len({cluster.applied_index(node) for node in cluster.initial_members}) == 1 or None)
    for node in cluster.initial_members:
        tree = cluster.stores[node].tree
        assert tree.get(b"/before") is not None
        assert tree.get(b"/lost") is None and tree.get(b"/void") is None, f"node {node} applied a lost or void write"
    assert len(cluster.store_digests()) == 1
    cluster.close()


def last_index(cluster: ZooKeeperCluster, node: int) -> int:
    group = cluster.group(node)
    return group.replica.status().last_index if group is not None else 0


@pytest.mark.integration
def test_snapshot_ending_in_a_void_entry_can_be_loaded_and_transferred() -> None:
    cluster = ZooKeeperCluster(3, protocol="paxos", spares=1)
    cluster.start_all()
    cluster.wait_for(lambda: cluster.is_settled(1) or None)
    cluster.wait_for(lambda: len({cluster.applied_index(node) for node in cluster.initial_members}) == 1 or None)
    last = cluster.applied_index(0)
    for node in cluster.initial_members:
        cluster.kill(node)
        add_void_entry(cluster, node, last + 1)

    cluster.start_and_wait(0)
    # The entry is known to be chosen even without a leader.
    cluster.wait_for(lambda: cluster.applied_index(0) == last + 1 or None)
    group = cluster.group(0)
    assert group is not None

    async def snapshot() -> None:
        assert cluster.nodes[0].snapshotter.start(group)
        await asyncio.sleep(0.05)

    cluster.simulation.start(cluster.machine(0), snapshot())
    cluster.pass_time(0.1)
    info = cluster.nodes[0].snapshotter.newest(group.group_id)
    assert info is not None
    assert (info.index, info.term) == (last + 1, 0)

    cluster.kill(0)
    cluster.start_and_wait(0)
    assert cluster.applied_index(0) == last + 1, "loaded"
    cluster.start_and_wait(1)
    cluster.wait_for_leader()
    cluster.start_and_wait(2)
    cluster.start(3)
    cluster.change_membership(Add(0, 3, cluster.peer_address(3)))
    cluster.change_membership(Promote(0, 3))
    cluster.wait_for(lambda: len({cluster.applied_index(node) for node in cluster.all_node_ids}) == 1 or None)
    assert len(cluster.store_digests()) == 1
    assert VOID_SESSION not in cluster.stores[0].sessions
    cluster.close()


def add_void_entry(cluster: ZooKeeperCluster, node: int, index: int) -> None:
    """Append a void entry to the WAL of a stopped node.

    The entry is marked as chosen, but it comes from a leader whose preceding entry was not chosen.
    """
    machine = cluster.simulation.boot(f"10.0.9.{node}", "editor")
    disk = cluster.disks[node]
    disk.attach(machine)
    log, recovery = WriteAheadLog.open(disk, segment_bytes=cluster.settings.storage.segment_bytes)
    ballot = make_ballot(7, 5)
    assert decode_hard_state(recovery.groups[SERVICE_GROUP].state).promised < ballot
    never_applied = create_session(VOID_SESSION, 60_000, bytes(16), owner=0)
    payload = PayloadCodec().encode(Payload(0, [Batch(5, 0, 1, [never_applied])]))
    log.append(
        SERVICE_GROUP,
        [SaveState(encode_hard_state(ballot, index, {})), SaveEntry(Entry(index, ballot, payload))],
    )
    log.close()
    disk.detach()
