"""Tests that a follower without space for the data catches up once clients have deleted it."""

from __future__ import annotations

from random import Random

import pytest

from quorate.client.zookeeper.client import ZooKeeperClient
from quorate.client.zookeeper.errors import ServerError
from quorate.consensus.registry import PROTOCOLS
from quorate.node.replication.admission import LARGE_COMMAND_BYTES, MAX_APPLY_WAIT_MS
from quorate.simulation.harness.cluster import client_host
from tests.support.simulation.fault_cluster import FaultHarness

pytestmark = pytest.mark.integration


PATHS = [f"/{number}" for number in range(300)]


def change_data(harness: FaultHarness, *, delete: bool, paths: list[str] = PATHS, size_bytes: int = 1_000) -> None:
    async def change() -> None:
        address = harness.cluster.client_addresses()[leader]
        client = ZooKeeperClient([address], Random(0), 8000)
        await client.start()
        for path in paths:
            await (client.delete(path) if delete else client.create(path, bytes(size_bytes)))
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


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_backlog_larger_than_the_free_space_does_not_block_the_wal(
    protocol: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The follower is not yet full when the backlog arrives, because it has a spare segment."""
    caplog.set_level("INFO")
    harness = FaultHarness(protocol=protocol)
    cluster, follower = harness.cluster, harness.follower()
    harness.advance(1)
    harness.inject("full-disk", str(follower), 12_000)
    restart = harness.world.crash(follower)
    change_data(harness, delete=False, paths=PATHS[:35])
    restart()
    harness.wait_for(lambda: cluster.is_serving(follower) and cluster.nodes[follower].status().disk_full)
    harness.advance(5)
    assert "nothing can be persisted" not in caplog.text
    assert "free space again" not in caplog.text

    change_data(harness, delete=True, paths=PATHS[:35])
    leader = harness.wait_for_leader()
    harness.wait_for(lambda: cluster.applied_index(follower) == cluster.applied_index(leader))
    harness.wait_for(lambda: not cluster.nodes[follower].status().disk_full)
    assert not harness.violations


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_write_that_does_not_fit_is_refused_and_blocks_nothing(protocol: str) -> None:
    harness = FaultHarness(protocol=protocol)
    leader = harness.wait_for_leader()
    for node in set(harness.cluster.initial_members) - {leader}:
        harness.inject("full-disk", str(node), 12_000)
    harness.advance(1)
    with pytest.raises(ServerError, match="error -1"):
        change_data(harness, delete=False, paths=PATHS[:1], size_bytes=40_000)
    change_data(harness, delete=False, paths=PATHS[:1])
    change_data(harness, delete=True, paths=PATHS[:1])
    assert not harness.violations


def test_full_paxos_candidate_does_not_win_entries_that_it_cannot_store(caplog: pytest.LogCaptureFixture) -> None:
    harness = FaultHarness(protocol="paxos")
    cluster, full = harness.cluster, harness.follower()
    harness.inject("full-disk", str(full), 0)
    change_data(harness, delete=False, paths=PATHS[:55])
    for _ in range(8):
        restart = harness.world.crash(harness.wait_for_leader())
        harness.advance(3)
        restart()
        harness.wait_for(lambda: cluster.leader() not in (None, full))
        harness.advance(1)
    assert "nothing can be persisted" not in caplog.text
    assert not harness.violations


def test_full_follower_does_not_delay_large_writes() -> None:
    harness = FaultHarness()
    harness.inject("full-disk", str(harness.follower()))
    harness.start_writer(0, size_bytes=LARGE_COMMAND_BYTES, pause_s=0.05)
    harness.wait_for(lambda: harness.writes_done > 10)
    assert harness.writes_within(1) > 2 * 1_000 / MAX_APPLY_WAIT_MS
