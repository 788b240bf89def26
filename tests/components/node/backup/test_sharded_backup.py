"""Tests backups, restores and disaster recovery of a simulated sharded cluster."""

from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from random import Random

import msgspec
import pytest
from click.testing import CliRunner

from quorate.cli.ops.snapshot import backup_to_dict, describe_backup, snapshot
from quorate.net.http1.messages import StreamingResponse
from quorate.node.backup.shard_recovery import (
    ShardSummary,
    find_slot_problem,
    replace_omitted_shards,
    restored_revision,
)
from quorate.node.disaster_recovery import (
    RecoveryError,
    RecoveryOptions,
    inspect_backup,
    inspect_data_dir,
    recover,
    restore_backup,
)
from quorate.node.replication.messages import BackupRequest, BackupStep
from quorate.objects.protocol.messages import ObjectName
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot
from quorate.services.common.shard_map import ShardMap, SlotMove, SlotRange
from quorate.services.membership.commands import Add
from quorate.services.membership.safety_check import assess_change
from quorate.services.membership.sharding import ShardingState
from quorate.services.membership.store import ClusterStore
from quorate.services.objects.store.commands import object_key
from quorate.services.objects.store.store import ObjectsStore
from quorate.simulation.runtime.gc_control import isolated_run
from quorate.storage.backup import inspect
from tests.support.marks import soak
from tests.support.objects_cluster import ObjectsCluster

OPTIONS = RecoveryOptions("e" * 32, "f" * 32, node=0)
SHARDS = range(3)


class ShardedCluster(ObjectsCluster):
    """Three shards with three replicas each, and a client that increments one cell in each shard in turn.

    Each increment starts after the previous one has finished, so the counts show whether a cut existed at one instant.
    """

    def __init__(self, node_count: int = 5, seed: int = 0) -> None:
        super().__init__(seed, node_count=node_count)
        self.sleep(1.5)
        self.run(0, self.nodes.nodes[0].shard_operations.reshard(len(SHARDS), 3))
        self.wait_until(lambda: self.shard_map().version > 0 and not self.shard_map().target)
        self.wait_until(lambda: [len(self.holders(shard)) for shard in SHARDS] == [3, 3, 3])
        self.sleep(1)
        keys = {self.shard_map().owner(key_slot(key)): key for key in map(str, range(20))}
        self.cells = [ObjectName("cell", keys[shard]) for shard in SHARDS]
        self.increments = 0

    def shard_map(self) -> ShardMap:
        return self.frontend(0).locator.map

    def holders(self, shard: int) -> list[int]:
        routers = [node for node, running in self.nodes.nodes.items() if running.routers()]
        return [node for node in routers if shard in self.frontend(node).shards]

    def start_client(self) -> None:
        async def increment() -> None:
            while True:
                result = await self.frontend(0).call(self.cells[self.increments % len(SHARDS)], "add", b'{"n": 1}')
                assert json.loads(result.value) == self.increments // len(SHARDS) + 1
                self.increments += 1
                await asyncio.sleep(0.01)

        self.client = self.simulation.start(self.nodes.machine(0), increment())
        self.wait_until(lambda: self.increments > len(SHARDS))

    def intercept_resume(self, shard: int, action: Callable[[Callable[[], object]], object]) -> None:
        """Pass node 0's sending of each `RESUME` for a shard to `action`."""
        coordinator, group = self.nodes.nodes[0].backup_coordinator, self.shard_map().groups[shard]
        send = coordinator.send

        def intercept(node: int, request: BackupRequest) -> bool:
            if (request.group, request.step) != (group, BackupStep.RESUME):
                return send(node, request)
            action(lambda: send(node, request))
            return True

        coordinator.send = intercept

    def delay_resume(self, shard: int, delay_s: float) -> None:
        self.intercept_resume(shard, lambda send: asyncio.get_running_loop().call_later(delay_s, send))

    def save(self, path: Path, node: int = 0, *, is_partial: bool = False) -> str | None:
        """Save a backup, and return the problem if that fails."""

        async def download() -> bytes | str:
            response = await self.nodes.nodes[node].operations.backup({"partial": "true"} if is_partial else None)
            if not isinstance(response, StreamingResponse):
                return str(json.loads(response.body)["problem"])
            try:
                return b"".join([chunk async for chunk in response.chunks])
            finally:
                response.on_close()

        result = self.run(node, download())
        if isinstance(result, str):
            return result
        path.write_bytes(result)
        return None

    def counts_in(self, path: Path) -> list[int]:
        stores, counts = inspect_backup(path).stores, []
        for shard, cell in enumerate(self.cells):
            store = stores[self.shard_map().groups[shard]].store
            assert isinstance(store, ObjectsStore)
            row = store.objects.get(object_key(cell))
            assert row is not None
            counts.append(msgspec.msgpack.decode(row[1])[2]["n"])
        return counts

    def kill_all(self) -> None:
        for node in [*self.nodes.nodes]:
            self.nodes.kill(node)

    def start_alone(self) -> list[int]:
        """Start node 0 as a recovered cluster, and return the counts that it serves."""
        self.nodes.start(0)
        self.wait_until(lambda: 0 not in self.nodes.starting and all(map(self.holders, SHARDS)))
        self.sleep(2)
        return [json.loads(self.add(0, cell, 0).value) for cell in self.cells]


@pytest.fixture(autouse=True)
def collect_dead_machines() -> Iterator[None]:
    with isolated_run():
        yield
        gc.collect()


def is_consistent(counts: list[int]) -> bool:
    return counts[0] >= counts[1] >= counts[2] >= counts[0] - 1


@pytest.mark.integration
def test_cut_is_consistent_although_one_leader_pins_late(tmp_path: Path) -> None:
    cluster = ShardedCluster()
    cluster.start_client()
    cluster.delay_resume(2, 0.3)
    acknowledged = cluster.increments
    assert cluster.save(tmp_path / "backup") is None
    counts = cluster.counts_in(tmp_path / "backup")
    assert sum(counts) >= acknowledged and is_consistent(counts), counts


@pytest.mark.integration
def test_expired_freeze_fails_the_backup_and_writes_resume(tmp_path: Path) -> None:
    cluster = ShardedCluster()
    cluster.start_client()
    cluster.delay_resume(1, 0.8)
    problem = cluster.save(tmp_path / "backup")
    assert problem is not None and "shard 1 on node" in problem and "freeze of its writes expired" in problem
    increments = cluster.increments
    cluster.wait_until(lambda: cluster.increments > increments + len(SHARDS))


@pytest.mark.integration
def test_cut_is_retried_after_a_leader_dies_and_fails_without_a_quorum(tmp_path: Path) -> None:
    cluster = ShardedCluster()
    cluster.start_client()
    leaders = {shard: cluster.nodes.leader(cluster.shard_map().groups[shard]) for shard in SHARDS}
    shard, victim = next((shard, node) for shard, node in leaders.items() if node)

    def kill() -> None:
        cluster.nodes.kill(victim)

    def kill_leader(send: Callable[[], object]) -> None:
        if cluster.nodes.is_up(victim):
            cluster.simulation.after(0.0, kill)
        else:
            send()

    cluster.intercept_resume(shard, kill_leader)
    assert cluster.save(tmp_path / "backup") is None
    assert not cluster.nodes.is_up(victim) and is_consistent(cluster.counts_in(tmp_path / "backup"))
    cluster.client.cancel()
    cluster.nodes.kill(max(cluster.holders(shard)))
    problem = cluster.save(tmp_path / "second")
    assert problem is not None and "shard " in problem, problem


@pytest.mark.integration
def test_restored_shards_serve_on_one_node_and_spread_as_members_join(tmp_path: Path) -> None:
    cluster, path = ShardedCluster(), tmp_path / "backup"
    for count, cell in enumerate(cluster.cells, 1):
        cluster.add(0, cell, count)
    for _ in range(4):  # The snapshot then has several chunks.
        cluster.run(0, cluster.frontend(0).call(cluster.cells[1], "grow", b'{"bytes": 300000}'))
    cluster.sleep(5)  # The shards fall asleep.
    for node in (*{*cluster.nodes.nodes} - {*cluster.holders(1)}, 0):
        assert cluster.save(path, node) is None
    assert all(f"objects/{shard} " in describe_backup(inspect(path)) for shard in SHARDS)
    shard_map = cluster.shard_map()
    cluster.kill_all()
    for node in range(5):
        cluster.nodes.wipe(node)
    asyncio.run(restore_backup(cluster.nodes.disks[0], path, inspect_backup(path), OPTIONS))
    assert cluster.start_alone() == [1, 2, 3]
    assert cluster.shard_map() == shard_map
    assert max(revisions := [cluster.shard(0, shard).store.revision for shard in SHARDS]) - min(revisions) <= 1
    assert 0 <= min(revisions) - cluster.nodes.nodes[0].members.sharding.revision_floor < 10

    cluster.nodes.initial_members = range(1)
    members = cluster.nodes.nodes[0].members
    for node in (1, 2, 3):
        cluster.nodes.start(node)
        change = Add(0, node, cluster.nodes.peer_address(node), auto_promote=True)
        assert cluster.run(0, cluster.nodes.nodes[0].operations.change_membership(change)).rejection is None
        cluster.wait_until(lambda: node in members.voters and not members.pending_groups())  # noqa: B023
    cluster.wait_until(
        lambda: all(len(s.nodes) == 3 and not s.is_changing for s in members.directory.replica_sets().values())
    )
    assert [json.loads(cluster.add(3, cell, 0).value) for cell in cluster.cells] == [1, 2, 3]


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, 1, *soak(*range(2, 8))])
def test_backup_during_transfers_and_a_crash_or_a_reshard_restores_the_same_total(seed: int, tmp_path: Path) -> None:
    cluster, path = ShardedCluster(seed=seed), tmp_path / "backup"
    for cell in cluster.cells:
        cluster.add(0, cell, 1_000)

    async def transfer(random: Random) -> None:
        while True:
            source, target = random.sample(cluster.cells, 2)
            arguments = {"source": source.key, "to": target.key, "n": random.randrange(1, 10)}
            await cluster.frontend(0).run("move", json.dumps(arguments).encode())

    def has_prepared_transaction() -> bool:
        stores = [loaded.store for loaded in inspect_backup(path).stores.values()]
        return any(isinstance(store, ObjectsStore) and store.prepared for store in stores)

    for number in range(2):
        cluster.simulation.start(cluster.nodes.machine(0), transfer(Random(2 * seed + number)))
    cluster.delay_resume(seed % len(SHARDS), 0.05)
    cluster.sleep(0.05)
    is_resharding = seed % 2 == 0
    if not is_resharding:
        cluster.nodes.kill(next(filter(None, map(cluster.nodes.leader, cluster.shard_map().groups.values()))))
    for attempt in range(50):
        if is_resharding and not cluster.shard_map().target:
            cluster.run(0, cluster.nodes.nodes[0].shard_operations.reshard(8 + attempt, 3))
        cluster.sleep(0.01 * seed)
        assert cluster.save(path) is None
        shard_map = inspect_backup(path).members.shard_map
        assert shard_map is not None
        if shard_map.target if is_resharding else has_prepared_transaction():
            break
    else:
        pytest.fail("no backup caught a reshard or a transaction in progress")
    cluster.kill_all()
    cluster.nodes.wipe(0)
    asyncio.run(restore_backup(cluster.nodes.disks[0], path, inspect_backup(path), OPTIONS))
    assert sum(cluster.start_alone()) == 3_000
    final_ranges = shard_map.target or shard_map.ranges
    cluster.wait_until(lambda: cluster.shard_map().ranges == final_ranges)
    assert sum(json.loads(cluster.add(0, cell, 0).value) for cell in cluster.cells) == 3_000
    cluster.wait_until(lambda: not any(shard.store.prepared for shard in cluster.frontend(0).shards.values()))


@pytest.mark.integration
def test_partial_backup_omits_the_shards_without_a_quorum_and_restores_them_empty(tmp_path: Path) -> None:
    cluster, path = ShardedCluster(), tmp_path / "backup"
    for count, cell in enumerate(cluster.cells, 1):
        cluster.add(0, cell, count)
    lost = {*[node for node in cluster.holders(1) if node][:2]}
    omitted = [shard for shard in SHARDS if len(lost.intersection(cluster.holders(shard))) == 2]
    assert len(omitted) < len(SHARDS)
    for node in lost:
        cluster.nodes.kill(node)
    assert "--partial" in str(cluster.save(path))
    assert cluster.save(path, is_partial=True) is None
    assert backup_to_dict(inspect(path))["omitted_shards"] == omitted

    data = tmp_path / "data"
    restore = ["restore", str(path), "--data", str(data), "--node", "0", "--peer", "127.0.0.1:3181"]
    assert "the backup is partial" in CliRunner().invoke(snapshot, restore).output and not data.exists()
    # The backup has a simulated time, which may be ahead of this machine's clock.
    assert CliRunner().invoke(snapshot, [*restore, "--partial", "--bump-revision", "1000000"]).exit_code == 0
    cluster.kill_all()
    cluster.nodes.wipe(0)
    asyncio.run(restore_backup(cluster.nodes.disks[0], path, inspect_backup(path), OPTIONS))
    assert cluster.start_alone() == [0 if shard in omitted else shard + 1 for shard in SHARDS]


@pytest.mark.parametrize("adopted_count", [0, 10])
def test_omitted_source_of_a_slot_move_releases_the_slots_whose_rows_may_have_arrived(adopted_count: int) -> None:
    members, source, target = ClusterStore(), ObjectsStore(0), ObjectsStore(1)
    shard_map = ShardMap({0: 5, 1: 6}, 1, target=(SlotRange(0, 100, 1), SlotRange(100, SLOT_COUNT, 0)))
    members.sharding = ShardingState(shard_map=shard_map)
    if adopted_count:
        target.ownership.adopt(SlotMove(2, 0, 1, 0, adopted_count))
    replace_omitted_shards(members, {5: source, 6: target}.get, [5])
    assert [(start, end) for start, end, _ in source.ownership.ranges()] == [(adopted_count or 100, SLOT_COUNT)]


def test_restore_advances_past_the_revisions_of_an_omitted_shard_that_was_once_recovered() -> None:
    members = ClusterStore()
    members.sharding = ShardingState(shard_map=ShardMap({0: 1}, 1), revision_floor=5000)
    assert restored_revision(members, [ShardSummary(0, 0)], 100) == 5100


@pytest.mark.parametrize(("revision_floor", "expected"), [(0, 0), (5000, 5008)])
def test_restore_without_a_bump_starts_an_era_only_after_an_earlier_jump(revision_floor: int, expected: int) -> None:
    members = ClusterStore()
    members.sharding = ShardingState(shard_map=ShardMap({0: 1}, 1), revision_floor=revision_floor)
    assert restored_revision(members, [ShardSummary(5007, 0)], 0) == expected


@pytest.mark.integration
def test_recovery_refuses_a_node_that_lacks_a_shard() -> None:
    cluster = ShardedCluster()
    outsider = next(node for node in range(5) if node not in cluster.holders(1))
    cluster.kill_all()
    with pytest.raises(RecoveryError, match=r"no data of .*shard 1 \(on nodes \d, \d, \d\)"):
        inspect_data_dir(cluster.nodes.disks[outsider])


@pytest.mark.integration
def test_recovery_of_all_shards_needs_consent_and_is_refused_during_a_reshard() -> None:
    cluster = ShardedCluster(3)
    for count, cell in enumerate(cluster.cells, 1):
        cluster.add(0, cell, count)
    cluster.sleep(0.2)
    cluster.nodes.kill(0)
    cluster.sleep(3)
    cluster.run(1, cluster.nodes.nodes[1].shard_operations.reshard(2, 3))
    cluster.kill_all()
    with pytest.raises(RecoveryError, match="a reshard was in progress"):
        inspect_data_dir(cluster.nodes.disks[1])
    disk = cluster.nodes.disks[0]
    source = inspect_data_dir(disk)
    stores = {group: loaded.store for group, loaded in source.stores.items()}
    assert source.members.shard_map is not None
    stores[source.members.shard_map.groups[2]] = ObjectsStore(2)  # A replica that has not received its slots.
    assert "the slots of shard 2 differ" in str(find_slot_problem(source.members, stores))
    with pytest.raises(RecoveryError, match="--accept-partial-transactions"):
        asyncio.run(recover(disk, inspect_data_dir(disk), OPTIONS, "test"))
    asyncio.run(recover(disk, inspect_data_dir(disk), replace(OPTIONS, accepts_partial_transactions=True), "test"))
    assert cluster.start_alone() == [1, 2, 3]


@pytest.mark.integration
def test_plan_of_a_membership_change_reports_the_fault_tolerance_of_the_shards() -> None:
    cluster = ShardedCluster()

    def plan() -> str:
        return "\n".join(assess_change(cluster.nodes.nodes[0].members, Add(0, 5, "new:3181"), range(5), {}).lines)

    assert plan().count("quorum 3 of 5; tolerates 1 failure") == 2 and "reshard --replicas 5" in plan()
    cluster.run(0, cluster.nodes.nodes[0].shard_operations.reshard(len(SHARDS), 5))
    cluster.wait_until(lambda: plan().count("tolerates 2 failures") == 2)
