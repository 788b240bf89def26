"""Scenarios from other systems' bug reports about draining nodes, cancelling a reshard and restoring a backup."""

from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from quorate.net.http1.messages import StreamingResponse
from quorate.node.cluster_restore import plan_cluster, restore_cluster
from quorate.node.config.config import PlacementConfig
from quorate.node.disaster_recovery import inspect_backup
from quorate.objects.protocol.messages import ObjectName
from quorate.services.cluster_admin import ClusterChangeError
from quorate.services.membership.commands import Member, NodeLabels
from quorate.services.membership.sharding import replica_sets
from quorate.services.objects.resharding import slot_index
from quorate.simulation.harness.cluster import SimulatedCluster
from quorate.simulation.runtime.gc_control import isolated_run
from tests.support.marks import soak
from tests.support.objects_cluster import ObjectsCluster

pytestmark = pytest.mark.integration

KEYS = [f"account{number}" for number in range(12)]


@pytest.fixture(autouse=True)
def collect_dead_machines() -> Iterator[None]:
    with isolated_run():
        yield
        gc.collect()


class Bank(ObjectsCluster):
    """A sharded cluster with accounts whose total never changes."""

    def __init__(self, node_count: int, shard_count: int, seed: int = 0, spares: int = 0) -> None:
        super().__init__(seed, node_count=node_count, spares=spares)
        self.random = Random(seed)
        self.sleep(1)
        self.reshard(shard_count)
        for key in KEYS:
            self.add(0, ObjectName("cell", key), 100)

    def start_transfers(self) -> None:
        """Run concurrent transfers on node 0 until it is killed."""

        async def transfer() -> None:
            while True:
                source, target = self.random.sample(KEYS, 2)
                await self.frontend(0).run("move", json.dumps({"source": source, "to": target, "n": 1}).encode())
                await asyncio.sleep(0.02)

        self.clients = [self.simulation.start(self.nodes.machine(0), transfer()) for _ in range(3)]

    def drain_at_once(self, nodes: list[int]) -> list[int]:
        """Request the drains concurrently, and return the nodes whose request was accepted."""

        async def drain(node: int) -> bool:
            try:
                await self.nodes.nodes[0].shard_operations.drain(node)
            except ClusterChangeError as error:
                assert "too few nodes would remain" in str(error)
                return False
            return True

        tasks = {node: self.simulation.start(self.nodes.machine(0), drain(node)) for node in nodes}
        self.wait_until(lambda: all(task.done() for task in tasks.values()))
        return [node for node in nodes if tasks[node].result()]

    def lose_power(self) -> None:
        for node in [*self.nodes.nodes]:
            self.nodes.kill(node, power_loss=True)

    def start(self, node_count: int) -> None:
        for node in range(node_count):
            self.boot(node)
        self.wait_until(lambda: not self.nodes.starting and len(self.routers()) == node_count)
        self.sleep(2)

    def check_settles(self) -> None:
        """Check that all moves end, that only the placed replicas remain, and that every account accepts writes."""
        members = self.nodes.nodes[0].members
        self.wait_until(lambda: self.is_resharded(len(replica_sets(members))))
        self.wait_until(lambda: not any(map(members.shards_to_drain, members.sharding.draining)))
        self.wait_until(
            lambda: (
                {(shard, node) for shard, replicas in replica_sets(members).items() for node in replicas.nodes}
                == {(shard, node) for node, router in self.routers().items() for shard in router.shards}
            )
        )
        assert sum(int(self.add(0, ObjectName("cell", key), 1).value or b"") for key in KEYS) == 101 * len(KEYS)


@pytest.mark.parametrize("hosts", ["aabcc", *soak("abcde")])
def test_concurrent_drains_finish_or_are_refused(hosts: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """cockroachdb/cockroach#41561: two of five nodes were decommissioned at once, and neither became empty."""
    monkeypatch.setattr(SimulatedCluster, "_placement", lambda _, node: PlacementConfig(host=hosts[node]))
    bank = Bank(5, 2)
    accepted = bank.drain_at_once([3, 4])
    bank.check_settles()
    assert len(accepted) == len({*hosts[3:]})


def test_cluster_restarts_after_all_nodes_were_asked_to_drain() -> None:
    """cockroachdb/cockroach#27444: no node would take a lease after the restart."""
    bank = Bank(5, 1)
    accepted = bank.drain_at_once([*range(5)])
    bank.lose_power()
    bank.start(5)
    bank.check_settles()
    assert len(accepted) == 2


@pytest.mark.parametrize("seed", [0, *soak(*range(1, 8))])
def test_cancelled_reshard_leaves_nothing_behind_after_a_power_loss(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """vitessio/vitess#17965 and #17620: the new shards kept running, or the source kept refusing writes."""
    before, after = (4, 1) if seed % 2 else (2, 5)
    bank = Bank(4, before, seed)
    monkeypatch.setattr(slot_index, "BATCH_BYTES", 200)
    bank.start_transfers()
    bank.start_reshard(after)
    bank.simulation.step_while(
        lambda: not any(shard.store.ownership.released for shard in bank.frontend(0).shards.values())
    )
    bank.run(0, bank.nodes.nodes[0].shard_operations.cancel_reshard())
    bank.lose_power()
    bank.start(4)
    bank.check_settles()
    assert len(bank.frontend(0).locator.map.groups) != after
    bank.reshard(after)


@pytest.mark.parametrize("node_count", [3, *soak(2, 6)])
@pytest.mark.parametrize("seed", [0, *soak(1, 2)])
def test_backup_during_moves_is_restored_into_another_size(seed: int, node_count: int, tmp_path: Path) -> None:
    """pingcap/tidb#50315: replicas moved and nodes restarted before the backup, and stale peers stalled the restore."""
    bank, path = Bank(4, 2, seed, spares=2), tmp_path / "backup"

    async def download() -> bytes:
        response = await bank.nodes.nodes[0].operations.backup(None)
        assert isinstance(response, StreamingResponse), response.body
        try:
            return b"".join([chunk async for chunk in response.chunks])
        finally:
            response.on_close()

    bank.start_transfers()
    bank.drain_at_once([1])
    bank.wait_until(lambda: any(each.is_changing for each in replica_sets(bank.nodes.nodes[0].members).values()))
    bank.nodes.kill(3)
    bank.boot(3)
    path.write_bytes(bank.run(0, download()))
    bank.lose_power()
    source, nodes = inspect_backup(path), range(node_count)
    assert any(each.is_changing for each in replica_sets(source.members).values())
    members = [Member(node, bank.nodes.peer_address(node), "", str(node) * 32, True) for node in nodes]
    plan, _ = plan_cluster(path, source, "e" * 32, members, dict.fromkeys(nodes, NodeLabels()))
    for node in nodes:
        bank.nodes.wipe(node)
    asyncio.run(
        restore_cluster({node: bank.nodes.disks[node] for node in nodes}, path, source, plan, "simulated", 1000)
    )
    bank.nodes.initial_members = nodes
    bank.start(node_count)
    bank.check_settles()
    assert not bank.nodes.nodes[0].members.sharding.draining
    assert bank.nodes.nodes[0].members.sharding.revision_floor > 1000
