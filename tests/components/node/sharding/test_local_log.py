"""Tests for the local log of a router, on simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from random import Random
from typing import TypeVar

import pytest

from quorate.node.groups.catalog import HostedService
from quorate.node.sharding.local_log import MAX_UNSYNCED_BYTES, local_group_of
from quorate.services.api import FrontendConfig
from quorate.services.membership.commands import Add, CreateGroup, DropGroup
from quorate.services.sharded import RouterHost, ShardedService
from quorate.storage.snapshots import SnapshotStore
from tests.support.marks import soak
from tests.support.node.multi_group_cluster import MultiGroupCluster
from tests.support.node.sharded_service import RecordingRouter, ShardJournal

pytestmark = pytest.mark.integration


T = TypeVar("T")


class LoggingRouter(RecordingRouter):
    def __init__(self, host: RouterHost, config: FrontendConfig) -> None:
        super().__init__(host, config)
        self.acknowledged: list[bytes] = []

    def write(self, record: bytes) -> None:
        self.local_state.items.append(record)
        self.host.local_log.append(record)
        self.host.local_log.when_durable(lambda: self.acknowledged.append(record))


SERVICE = ShardedService("journal", ShardJournal, LoggingRouter)


class LocalLogCluster(MultiGroupCluster):
    """Three nodes, of which node 0 writes to its local log."""

    def __init__(self, seed: int = 0, spares: int = 0) -> None:
        super().__init__(3, seed, spares=spares)
        self.find_service = lambda node, name: HostedService(0, SERVICE)
        self.first_group = self.execute(CreateGroup("journal", "raft")).group or 0
        self.local_group = local_group_of(self.first_group)
        self.wait_for(lambda: any(hosted.is_open for hosted in self.nodes[0].routers()) or None)

    @property
    def router(self) -> LoggingRouter:
        [hosted] = self.nodes[0].routers()
        assert isinstance(hosted.router, LoggingRouter)
        return hosted.router

    def call(self, function: Callable[[], T]) -> T:
        async def run() -> T:
            return function()

        return self.simulation.run(self.machine(0), run())

    def write(self, *records: bytes) -> None:
        router = self.router
        self.call(lambda: [*map(router.write, records)])
        self.wait_for(lambda: router.acknowledged[-1:] == [records[-1]] or None)

    def write_snapshot_and_entry(self) -> list[bytes]:
        records = [b"first", bytes(self.settings.storage.snapshot_threshold_bytes), b"last"]
        self.write(*records[:2])
        self.wait_for(lambda: SnapshotStore(self.disks[0]).newest(self.local_group))
        self.write(records[2])
        return records

    def restart(self) -> None:
        self.lose_power(0)
        self.start_and_wait(0)

    def fill_wal(self) -> None:
        """Write to a consensus group, and check that the WAL of node 0 stays bounded."""
        threshold_bytes = self.settings.storage.snapshot_threshold_bytes
        for number in range(16):
            self.append(self.first_group, bytes(threshold_bytes // 4) + b"%d" % number)
            self.pass_time(0.2)
        assert self.call(self.nodes[0].status).wal_bytes <= 3 * threshold_bytes


@pytest.fixture
def cluster() -> Iterator[LocalLogCluster]:
    cluster = LocalLogCluster()
    yield cluster
    cluster.close()


def test_isolated_node_replays_its_log_and_keeps_writing(cluster: LocalLogCluster) -> None:
    records = cluster.write_snapshot_and_entry()
    assert cluster.local_group not in cluster.stored_groups(1), "a node that never appends writes nothing"
    cluster.kill(1)
    cluster.kill(2)
    cluster.restart()
    host = cluster.router.host
    assert cluster.router.local_state.items == records
    assert not host.local_log.is_full() and host.replicas(0) == [0, 1, 2]
    cluster.write(b"alone")
    cluster.restart()
    assert cluster.router.local_state.items == [*records, b"alone"]


def test_members_that_joined_after_the_snapshot_are_replicas_and_peers_without_a_quorum() -> None:
    cluster = LocalLogCluster(spares=2)
    for node in range(3):
        cluster.take_snapshots(node)
    cluster.pass_time(1)
    for node in (3, 4):
        cluster.start(node)
        cluster.change_membership(Add(0, node, cluster.peer_address(node)))
    cluster.pass_time(1)
    for node in range(5):
        cluster.kill(node)
    for node in (0, 4):
        cluster.start_and_wait(node)
        assert cluster.nodes[node].routers()[0].replicas(0) == [0, 1, 2, 3, 4]
    first, last = cluster.router, cluster.nodes[4].routers()[0]
    cluster.wait_for(lambda: (first.host.is_connected(4) and last.is_connected(0) and last.is_open) or None, 4)
    cluster.call(lambda: first.host.send_message(4, b"hello"))
    router = last.router
    assert isinstance(router, LoggingRouter)
    cluster.wait_for(lambda: router.messages == [(0, b"hello")] or None)
    assert cluster.nodes[0].members.members.keys() == {0, 1, 2}


@pytest.mark.parametrize("seed", [0, *soak(*range(1, 10))])
def test_power_loss_keeps_a_prefix_with_every_acknowledged_record(seed: int) -> None:
    cluster, random = LocalLogCluster(seed), Random(seed)

    async def write_for_a_while(router: LoggingRouter) -> None:
        for _ in range(random.randrange(1, 150)):
            await asyncio.sleep(random.choice((0, 0.0005, 0.005)))
            router.write(random.randbytes(random.randrange(1, 600)))

    for _ in range(8):
        router = cluster.router
        start = len(router.local_state.items)
        cluster.simulation.run(cluster.machine(0), write_for_a_while(router))
        cluster.restart()
        written, recovered = router.local_state.items, cluster.router.local_state.items
        assert recovered == written[: len(recovered)]
        assert router.acknowledged == recovered[start : start + len(router.acknowledged)]
    assert SnapshotStore(cluster.disks[0]).newest(cluster.local_group)


def test_record_that_is_unwritten_when_a_snapshot_starts_is_replayed_once(cluster: LocalLogCluster) -> None:
    router, log = cluster.router, cluster.nodes[0].routers()[0].local_log
    large = bytes(cluster.settings.storage.snapshot_threshold_bytes)

    def start_snapshot_and_write() -> None:
        log.tick(router.host.now_ms())
        router.write(b"unwritten")

    def write() -> None:
        router.write(large)
        log.when_durable(start_snapshot_and_write)

    cluster.call(write)
    cluster.pass_time(0.5)
    cluster.restart()
    assert cluster.router.local_state.items == [large, b"unwritten"]


def test_log_is_full_while_its_backlog_is_large(cluster: LocalLogCluster) -> None:
    router, log = cluster.router, cluster.router.host.local_log

    def write() -> bool:
        router.write(bytes(MAX_UNSYNCED_BYTES + 1))
        return log.is_full()

    assert cluster.call(write)
    cluster.wait_for(lambda: router.acknowledged or None)
    assert not log.is_full()


def test_no_callback_runs_after_the_node_has_failed(cluster: LocalLogCluster) -> None:
    router, log = cluster.router, cluster.router.host.local_log

    def write() -> None:
        router.write(b"one")
        log.when_durable(cluster.nodes[0]._driver.halt)
        router.write(b"two")

    cluster.call(write)
    cluster.pass_time(0.5)
    cluster.call(lambda: log.when_durable(pytest.fail))
    assert router.acknowledged == [b"one"]


@pytest.mark.parametrize("problem", ["", "no certificate"])
def test_idle_log_is_kept_and_does_not_pin_the_wal(cluster: LocalLogCluster, problem: str) -> None:
    records = cluster.write_snapshot_and_entry()
    cluster.find_service = lambda node, name: HostedService(0, SERVICE, problem=problem)
    cluster.restart()
    cluster.fill_wal()
    assert [info.index for info in SnapshotStore(cluster.disks[0]).list_snapshots(cluster.local_group)] == [2]
    cluster.find_service = lambda node, name: HostedService(0, SERVICE)
    cluster.restart()
    assert cluster.router.local_state.items == records


@pytest.mark.parametrize("problem", ["", "no certificate"])
def test_disabling_the_service_deletes_the_log(cluster: LocalLogCluster, problem: str) -> None:
    cluster.write_snapshot_and_entry()
    cluster.find_service = lambda node, name: HostedService(0, SERVICE, problem=problem)
    cluster.restart()
    cluster.execute(DropGroup(cluster.first_group))
    cluster.wait_for(lambda: cluster.local_group not in cluster.stored_groups(0) or None)


def test_recovery_keeps_the_log(cluster: LocalLogCluster) -> None:
    records = cluster.write_snapshot_and_entry()
    cluster.recover_from(0)
    assert cluster.router.local_state.items == records
    cluster.write(b"recovered")
    cluster.restart()
    assert cluster.router.local_state.items == [*records, b"recovered"]


def test_missing_snapshot_quarantines_the_directory(cluster: LocalLogCluster) -> None:
    cluster.write_snapshot_and_entry()
    cluster.call(lambda: SnapshotStore(cluster.disks[0]).remove_all(cluster.local_group))
    cluster.kill(0)
    cluster.start_and_wait(0)
    cluster.wait_for(lambda: cluster.nodes[0].routers() or None)
    assert "damaged-1" in cluster.disks[0].list("") and not cluster.router.local_state.items
