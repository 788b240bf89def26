"""Members that come, go and are replaced under writes; lost folders that are filled again: whole nodes, simulated."""

from __future__ import annotations

import asyncio
from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ZooKeeperError
from quorate.services.membership.commands import Add, Promote, Remove
from quorate.simulation.harness.cluster import client_host
from quorate.storage.wal.segments import segment_path
from tests.support.marks import thorough
from tests.support.node.simulated_cluster import WholeNodes


class Cluster(WholeNodes):
    """With one client that writes all the time, and remembers what was acknowledged."""

    def __init__(self, count: int = 3, spares: int = 2, seed: int = 0) -> None:
        super().__init__(count, seed, spares=spares)
        self.acknowledged: list[str] = []
        for node in self.members:
            self.start(node)
        self.wait_for_leader()
        self.wait_for(lambda: self.settled(1) or None)
        machine = self.simulation.boot(client_host(1), "client-1")
        self.simulation.start(machine, self._write())

    async def _write(self) -> None:
        number = 0
        while True:
            client = ZooKeeperClient(self.client_addresses(), Random(number), 4_000)
            try:
                await client.start()
                while True:
                    number += 1
                    path = f"/{number}"
                    await client.create(path, bytes(200))
                    self.acknowledged.append(path)
                    await asyncio.sleep(0.01)
            except ZooKeeperError:
                client.abandon()
                await asyncio.sleep(0.05)

    def add(self, node: int, *, replaces: int = -1) -> None:
        self.start(node)
        self.change(Add(0, node, self.peer_address(node), replaces))

    def let_in(self, node: int) -> None:
        self.add(node)
        self.change(Promote(0, node))

    def lose_folder(self, node: int) -> None:
        self.kill(node)
        self.wipe(node)
        self.start(node)

    def is_refilling(self, node: int) -> bool:
        known = [running.members.member(node) for running in self.nodes.values()]
        return any(member is not None and member.refilling for member in known)

    def wait_until_whole(self, *voters: int) -> None:
        self.wait_for(lambda: (self.settled() and self.voters() == sorted(voters)) or None, 60.0)

    def check_nothing_lost(self) -> None:
        self.wait_for(lambda: len(self.acknowledged) > 100 or None)
        acknowledged = [*self.acknowledged]
        self.wait_for(lambda: len(self.acknowledged) > len(acknowledged) + 10 or None)
        self.pass_time(1.0)
        for node in self.nodes.keys() & {*self.voters()}:
            tree = self.stores[node].tree
            missing = [path for path in acknowledged if tree.get(path.encode()) is None]
            assert not missing, f"node {node} lacks {missing[:5]}"


def test_from_one_node_to_three_and_back() -> None:
    cluster = Cluster(1)
    cluster.let_in(1)
    cluster.let_in(2)
    assert cluster.voters() == [0, 1, 2]
    cluster.change(Remove(0, 0))
    cluster.wait_for(lambda: 0 in cluster.ended or None)
    cluster.change(Remove(0, 2))
    assert cluster.voters() == [1]
    cluster.check_nothing_lost()


def test_a_leader_is_replaced() -> None:
    cluster = Cluster()
    leader = cluster.wait_for_leader()
    cluster.add(3, replaces=leader)
    rest = [node for node in range(4) if node != leader]
    cluster.wait_until_whole(*rest)
    cluster.wait_for(lambda: leader in cluster.ended or None)
    assert "was removed" in str(cluster.ended[leader])
    cluster.check_nothing_lost()


def test_a_removed_node_ends_again_with_its_folder_and_comes_back_with_an_empty_one() -> None:
    cluster = Cluster()
    cluster.let_in(3)
    cluster.change(Remove(0, 1))
    cluster.wait_for(lambda: 1 in cluster.ended or None)
    del cluster.ended[1]
    cluster.start(1)
    cluster.wait_for(lambda: 1 in cluster.ended or None)
    cluster.wipe(1)
    cluster.let_in(1)
    assert cluster.voters() == [0, 1, 2, 3]
    cluster.check_nothing_lost()


def test_a_node_that_was_away_while_it_was_removed_is_told() -> None:
    cluster = Cluster()
    cluster.let_in(3)
    cluster.kill(1)
    cluster.change(Remove(0, 1))
    cluster.start(1)
    cluster.wait_for(lambda: 1 in cluster.ended or None)
    cluster.check_nothing_lost()


@pytest.mark.parametrize("seed", [0, *thorough(1, 2)])
def test_every_folder_is_lost_one_after_the_other(seed: int) -> None:
    cluster = Cluster(seed=seed)
    for node in Random(seed).sample(range(3), 3):
        cluster.pass_time(1.0)
        before = cluster.nodes[node].local_identity().incarnation
        cluster.lose_folder(node)
        cluster.wait_for(lambda: not cluster.settled() or None)
        cluster.wait_until_whole(0, 1, 2)
        assert cluster.nodes[node].local_identity().incarnation != before
    cluster.check_nothing_lost()


def test_two_folders_of_five_are_lost_at_once() -> None:
    cluster = Cluster(5, 0)
    cluster.pass_time(1.0)
    for node in (1, 3):
        cluster.lose_folder(node)
    cluster.wait_until_whole(0, 1, 2, 3, 4)
    cluster.check_nothing_lost()


def test_a_folder_is_lost_again_while_it_is_filled() -> None:
    cluster = Cluster()
    cluster.pass_time(1.0)
    for _ in range(4):
        cluster.lose_folder(2)
        cluster.wait_for(
            lambda: any(m.refilling for m in cluster.nodes[cluster.wait_for_leader()].members.members.values()) or None
        )
    cluster.wait_until_whole(0, 1, 2)
    cluster.check_nothing_lost()


def test_a_folder_that_is_gone_does_not_take_the_place_of_a_newer_one() -> None:
    """As `quorate simulate --service etcd` found it (seed 163 of its day).

    A node lost its folder twice before anybody let it in.  One member had heard of the first of the two new ones only.
    """
    cluster = Cluster(5, 0)
    cluster.pass_time(1.0)
    cluster.lose_folder(2)
    cluster.pass_time(0.5)
    for other in (0, 2, 3, 4):
        cluster.part(1, other)
    cluster.lose_folder(2)
    cluster.wait_for(lambda: cluster.is_refilling(2) or None)
    incarnation = cluster.nodes[2].local_identity().incarnation
    for other in (0, 3, 4):
        cluster.mend(1, other)
    cluster.pass_time(6.0)
    cluster.mend(1, 2)
    cluster.wait_until_whole(0, 1, 2, 3, 4)
    assert not cluster.ended and cluster.nodes[2].local_identity().incarnation == incarnation
    cluster.check_nothing_lost()


def test_a_folder_is_lost_when_the_leader_is_a_node_that_the_settings_do_not_name() -> None:
    """As `quorate simulate` found it (seed 20 of its day): nobody heard the node knock who could let it in."""
    cluster = Cluster()
    cluster.let_in(3)
    for node in (0, 1):
        cluster.change(Remove(0, node))
    cluster.let_in(4)
    cluster.wait_until_whole(2, 3, 4)
    cluster.lose_folder(2)
    cluster.wait_for(lambda: not cluster.settled() or None)
    cluster.wait_until_whole(2, 3, 4)
    cluster.check_nothing_lost()


def test_damage_in_an_old_segment_heals() -> None:
    cluster = Cluster()
    cluster.pass_time(2.0)
    cluster.kill(1)
    cluster.disks[1].flip_bit(segment_path("log", 1), 8 * 70)
    cluster.start(1)
    cluster.wait_for(lambda: not cluster.settled() or None)
    cluster.wait_until_whole(0, 1, 2)
    assert "damaged-1" in cluster.disks[1].list("")
    cluster.check_nothing_lost()


def test_a_stop_of_the_leader_loses_no_write() -> None:
    cluster = Cluster()
    cluster.pass_time(2.0)
    leader = cluster.wait_for_leader()
    stopped: list[bool] = []
    cluster.stop(leader, lambda: stopped.append(True))
    cluster.wait_for(lambda: bool(stopped) or None)
    assert cluster.wait_for_leader(0.2) != leader
    cluster.check_nothing_lost()
