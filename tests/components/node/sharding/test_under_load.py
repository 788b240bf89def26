"""Tests that replica moves and the loss of a zone neither lose nor repeat the transactions of running clients."""

from __future__ import annotations

import asyncio
import json
from random import Random

import pytest

from quorate.node.config.config import PlacementConfig
from quorate.objects.protocol.messages import ObjectName
from quorate.services.membership.sharding import replica_sets
from quorate.simulation.harness.cluster import SimulatedCluster
from tests.support.marks import soak
from tests.support.objects_cluster import sharded_cluster

KEYS = [f"account{number}" for number in range(12)]


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *soak(1)])
def test_transfers_continue_while_replicas_move_and_a_zone_is_lost(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    zones = "aabbcc"
    monkeypatch.setattr(
        SimulatedCluster, "_placement", lambda _, node: PlacementConfig(zone=zones[node], rebuild_delay_s=5)
    )
    cluster, random = sharded_cluster(6, 4, seed=seed), Random(seed)
    node, balances, transfers = cluster.nodes.nodes[0], dict.fromkeys(KEYS, 1000), list[str]()
    for key in KEYS:
        cluster.add(0, ObjectName("cell", key), 1000)
    is_running = True

    async def transfer_repeatedly() -> None:
        while is_running:
            source, target = random.sample(KEYS, 2)
            arguments, request_id = json.dumps({"source": source, "to": target, "n": 1}).encode(), str(random.random())
            is_done = False
            while not is_done:
                is_done = (await cluster.frontend(0).run("move", arguments, request_id=request_id)).problem is None
                await asyncio.sleep(0.1)
            balances[source] -= 1
            balances[target] += 1
            transfers.append(request_id)

    async def start_clients() -> list[asyncio.Task[None]]:
        return [asyncio.create_task(transfer_repeatedly()) for _ in range(3)]

    def wait_for_zones(expected: str) -> None:
        """Wait until the replicas of every shard are in exactly these zones, and the clients make progress."""
        cluster.wait_until(
            lambda: all(
                {zones[holder] for holder in replicas.replica_ids} == {*expected} and not replicas.is_changing
                for replicas in replica_sets(node.members).values()
            )
        )
        count = len(transfers)
        cluster.wait_until(lambda: len(transfers) >= count + 15)

    clients = cluster.run(0, start_clients())
    wait_for_zones("abc")
    cluster.run(0, node.shard_operations.drain(2))
    cluster.wait_until(lambda: not node.members.shards_to_drain(2))
    for lost in (4, 5):
        cluster.nodes.kill(lost, power_loss=True)
    wait_for_zones("abc")
    wait_for_zones("ab")
    for lost in (4, 5):
        cluster.nodes.start(lost)
    wait_for_zones("abc")
    is_running = False
    cluster.wait_until(lambda: all(client.done() for client in clients))
    assert [client.result() for client in clients] == [None] * 3
    assert {key: int(cluster.add(0, ObjectName("cell", key), 0).value or b"") for key in KEYS} == balances
