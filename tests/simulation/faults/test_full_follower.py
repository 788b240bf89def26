"""Tests that a follower without space for the data catches up once clients have deleted it."""

from __future__ import annotations

from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.consensus.registry import PROTOCOLS
from quorate.lab.simulation.harness.cluster import client_host
from quorate.node.replication.admission import LARGE_COMMAND_BYTES, MAX_APPLY_WAIT_MS
from tests.support.simulation.fault_cluster import FaultHarness

PATHS = [f"/{number}" for number in range(300)]


def change_data(harness: FaultHarness, *, delete: bool) -> None:
    async def change() -> None:
        address = harness.cluster.client_addresses()[leader]
        client = ZooKeeperClient([address], Random(0), 8000)
        await client.start()
        for path in PATHS:
            await (client.delete(path) if delete else client.create(path, bytes(1_000)))
        await client.close()

    leader = harness.wait_for_leader()
    task = harness.simulation.start(harness.simulation.machines[client_host(0)], change())
    harness.wait_for(task.done)
    task.result()


@pytest.mark.parametrize("was_down", [False, True], ids=["full WAL", "rejected snapshot"])
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_follower_catches_up_after_deletions(protocol: str, was_down: bool) -> None:
    harness = FaultHarness(protocol=protocol)
    cluster, follower = harness.cluster, harness.follower()
    harness.advance(1)
    harness.inject("full-disk", str(follower), 60_000)
    restart = harness.world.crash(follower) if was_down else lambda: None
    change_data(harness, delete=False)
    restart()
    harness.advance(5)
    leader = harness.wait_for_leader()
    assert cluster.applied_index(follower) < cluster.applied_index(leader)

    change_data(harness, delete=True)
    harness.wait_for(lambda: cluster.applied_index(follower) == cluster.applied_index(leader))
    harness.wait_for(lambda: not cluster.nodes[follower].status().disk_full)
    harness.world.crash(follower, power_loss=True)()
    harness.wait_for(lambda: cluster.applied_index(follower) == cluster.applied_index(leader))
    assert not harness.violations


def test_full_follower_does_not_delay_large_writes() -> None:
    harness = FaultHarness()
    harness.inject("full-disk", str(harness.follower()))
    harness.start_writer(0, size_bytes=LARGE_COMMAND_BYTES, pause_s=0.05)
    harness.wait_for(lambda: harness.writes_done > 10)
    assert harness.writes_within(1) > 2 * 1_000 / MAX_APPLY_WAIT_MS
