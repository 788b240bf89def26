"""Tests for graceful shutdown of one or more nodes and the leadership transfers that it causes. Time is simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.consensus import paxos, raft, zab
from quorate.consensus.api.replica import Leadership, Role
from quorate.consensus.paxos.ballots import round_of
from quorate.node.config.protocols import CLUSTER_GROUP, parse_protocols
from quorate.simulation.harness.cluster import SERVICE_GROUP
from quorate.storage.disk.api import DiskFullError
from tests.support.marks import soak
from tests.support.node.simulated_cluster import PROTOCOL, ZooKeeperCluster, endpoint_of

ELECTION_TIMEOUT_S = 0.3
"""The default election timeout. A new leader can appear sooner than this only through a leadership transfer."""


TRANSFER_MESSAGES = {
    "raft": raft.messages.TimeoutNow,
    "paxos": paxos.messages.TimeoutNow,
    "zab": zab.messages.TransferRequest,
}


def leader_and_term(cluster: ZooKeeperCluster) -> tuple[int, int]:
    """Return the leader of the service's group and its term (the epoch in ZAB, the ballot's round in Paxos)."""
    leader = cluster.wait_for_leader()
    group = cluster.group(leader)
    assert group is not None
    term = group.leadership.term
    return leader, round_of(term) if group.protocol.name == "paxos" else term


def stop(cluster: ZooKeeperCluster, nodes: Sequence[int]) -> list[int]:
    """Begin stopping the nodes. Return a list to which each node is appended once it has stopped."""
    stopped: list[int] = []
    for node in nodes:
        cluster.stop(node, lambda node=node: stopped.append(node))  # type: ignore[misc]
    return stopped


@pytest.mark.integration
@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_stopping_all_nodes_does_not_wait_for_a_leadership_transfer(count: int) -> None:
    for seed in range(5):
        cluster = ZooKeeperCluster(count, seed)
        cluster.start_all()
        cluster.pass_time(1)
        stopped = stop(cluster, [*cluster.nodes])
        cluster.pass_time(ELECTION_TIMEOUT_S / 2)
        assert sorted(stopped) == [*range(count)], f"seed {seed}"


@pytest.mark.integration
@pytest.mark.parametrize("delay_ms", [0, 1, 2, 5, 20])
@pytest.mark.parametrize("seed", [0, *soak(1, 2, 3)])
def test_stopping_leader_transfers_to_a_node_that_is_not_stopping(seed: int, delay_ms: int) -> None:
    cluster = ZooKeeperCluster(5, seed)
    cluster.start_all()
    cluster.pass_time(1)
    leader, term = leader_and_term(cluster)
    # Depending on the seed, this node may or may not be the leader's preferred successor.
    other = (leader + 1 + seed) % 5
    start_s = cluster.simulation.now_s
    stopped = stop(cluster, [leader])
    cluster.pass_time(delay_ms / 1000)
    also_stopped = stop(cluster, [other])
    cluster.wait_for(lambda: (stopped and also_stopped) or None)
    successor, successor_term = leader_and_term(cluster)
    assert cluster.simulation.now_s - start_s < ELECTION_TIMEOUT_S
    assert successor not in (leader, other)
    # One extra term is used if the other node became leader before it began to stop. In ZAB, a discovery phase that the
    # other node started but did not finish also uses an epoch.
    runs_on_zab = parse_protocols(PROTOCOL, ["zookeeper"])["zookeeper"] == "zab"
    assert successor_term - term <= (2 if delay_ms else 1) + runs_on_zab
    cluster.close()


@pytest.mark.integration
def test_stopping_leader_can_transfer_to_a_restarted_peer() -> None:
    """A node that stopped earlier becomes eligible as a successor again after it restarts."""
    cluster = ZooKeeperCluster(3)
    cluster.start_all()
    cluster.pass_time(1)
    for _ in range(3):
        leader, term = leader_and_term(cluster)
        others = [node for node in cluster.nodes if node != leader]
        for node in others:
            stopped = stop(cluster, [node])
            cluster.wait_for(lambda stopped=stopped: stopped or None)  # type: ignore[misc]
            cluster.start_and_wait(node)
            cluster.pass_time(2)
        assert leader_and_term(cluster) == (leader, term), "restarting followers must not cause an election"
        start_s = cluster.simulation.now_s
        stopped = stop(cluster, [leader])
        cluster.wait_for(lambda stopped=stopped: stopped or None)  # type: ignore[misc]
        assert leader_and_term(cluster)[1] == term + 1
        assert cluster.simulation.now_s - start_s < ELECTION_TIMEOUT_S
        cluster.start_and_wait(leader)
        cluster.pass_time(2)
    for group_id in (SERVICE_GROUP, CLUSTER_GROUP):
        assert cluster.leader(group_id) is not None
    cluster.close()


def test_stopping_node_ignores_a_leadership_transfer() -> None:
    """A transfer request can arrive before the leader learns that the target is stopping.

    If the target accepted it, it would become leader and exit, so the leader has to pick another node.
    """
    cluster = ZooKeeperCluster(3, seed=next(seed for seed in range(20) if has_distinct_group_leaders(seed)))
    cluster.start_all()
    leader = cluster.wait_for_leader()
    # This node keeps running while it transfers its leadership of the cluster group.
    target = cluster.wait_for(lambda: cluster.leader(CLUSTER_GROUP))
    assert target != leader
    node, group = cluster.nodes[target], cluster.group(target)
    assert group is not None
    term = group.leadership.term

    async def receive_transfer_while_stopping() -> None:
        stopping = asyncio.get_running_loop().create_task(node.stop())
        await asyncio.sleep(0)
        node.on_messages(leader, [(SERVICE_GROUP, TRANSFER_MESSAGES[group.protocol.name](term))])
        assert not stopping.done()
        assert group.leadership == Leadership(Role.FOLLOWER, leader, term)
        await stopping

    task = cluster.simulation.start(cluster.machine(target), receive_transfer_while_stopping())
    cluster.wait_for(lambda: task.done() or None)
    task.result()
    cluster.kill(target)
    cluster.close()


def test_stopping_node_does_not_apply_entries_after_a_partly_applied_one() -> None:
    cluster = ZooKeeperCluster(3, seed=1)
    leader = cluster.start_all()
    follower = next(node for node in cluster.nodes if node != leader)
    group = cluster.group(follower)
    assert group is not None

    async def write() -> None:
        async with ZooKeeperClient([endpoint_of(leader)], Random(1), timeout_ms=4_000) as client:
            await asyncio.gather(*(client.create(f"/{number}") for number in range(200)))
            await client.create("/last")

    async def stop_during_an_entry() -> None:
        assert group is not None
        while not group.is_mid_entry():  # noqa: ASYNC110 - an entry is applied within a few loop iterations
            await asyncio.sleep(0)
        index = group.applied_index
        group.stop()
        await asyncio.sleep(1.0)
        assert group.replica.status().commit_index > index + 1
        assert group.applied_index == index
        assert group.session_token() == index + 1, "readers may have seen part of the abandoned entry"

    stopping = cluster.simulation.start(cluster.machine(follower), stop_during_an_entry())
    cluster.run(write())
    cluster.wait_for(lambda: stopping.done() or None)
    stopping.result()
    cluster.close()


def has_distinct_group_leaders(seed: int) -> bool:
    cluster = ZooKeeperCluster(3, seed)
    leader = cluster.start_all()
    return cluster.wait_for(lambda: cluster.leader(CLUSTER_GROUP)) != leader


def test_node_stops_cleanly_although_its_last_records_do_not_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = ZooKeeperCluster(1)
    node = cluster.nodes[cluster.start_all()]
    close = node._wal.close

    def close_on_a_full_disk() -> None:
        close()
        raise DiskFullError("no room")

    monkeypatch.setattr(node._wal, "close", close_on_a_full_disk)
    cluster.run(node.stop())
