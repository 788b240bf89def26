"""Tests resharding in simulated clusters: under load, with failing leaders, and while a move has to wait."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Coroutine
from functools import partial

import msgspec
import pytest

from quorate.net.http1.messages import Request
from quorate.node.config.protocols import CLUSTER_GROUP
from quorate.objects.protocol.messages import ObjectName, TaskSpec
from quorate.objects.protocol.slots import SLOT_COUNT, key_slot
from quorate.services.common.shard_map import MoveObstacle
from quorate.services.objects.execution.quota import Quota
from quorate.services.objects.resharding import slot_index
from quorate.services.objects.resharding.mover import SlotMover
from quorate.services.objects.routing.messages import OfferOutcome, OfferSlots
from quorate.services.objects.store.commands import (
    Attempt,
    Commit,
    Postpone,
    Prepare,
    Resolve,
    Task,
    object_key,
)
from tests.support.marks import soak
from tests.support.objects.resharding import CELLS, MOVING, STAYING, counts, new_cluster, stores, submit
from tests.support.objects_cluster import ObjectsCluster, sharded_cluster


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_index, "PART_BYTES", 1_500)
    monkeypatch.setattr(slot_index, "BATCH_BYTES", 4_000)


def source_stat(cluster: ObjectsCluster, name: str) -> int:
    return max(replica.stats()[name] for replica in cluster.replicas(0).values())


@pytest.mark.integration
def test_empty_cluster_moves_each_range_in_one_batch() -> None:
    cluster = sharded_cluster(3, 4)
    assert cluster.frontend(0).locator.map.version == 1 + 3
    assert [store.ownership.slot_count for store in stores(cluster)] == 4 * [SLOT_COUNT // 4]
    assert all(shard.is_idle() for router in cluster.routers().values() for shard in router.shards.values())


@pytest.mark.integration
@pytest.mark.parametrize("is_opaque", [False, True])
def test_new_owner_does_not_repeat_a_request_whose_response_was_lost(is_opaque: bool) -> None:
    cluster = new_cluster()
    prefix = "key" if is_opaque else str(cluster.time_ms())
    source, target = (f"{{{MOVING[0].key}}}{name}" for name in "ab")

    def send_requests() -> list[bytes]:
        call = cluster.add(0, ObjectName("cell", source), 5, f"{prefix}-the-call")
        return [call.value, cluster.move(1, source, target, 2, request_id=f"{prefix}-the-transaction").value]

    assert send_requests() == [b"5", b"[3,2]"]
    for shard_count in (2, 1):
        cluster.reshard(shard_count)
        assert send_requests() == [b"5", b"[3,2]"]
        assert [len(store.results) for store in stores(cluster)] == [0, 2][-shard_count:]


@pytest.mark.integration
@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 4))])
def test_growing_and_shrinking_under_load_with_failing_leaders(seed: int) -> None:
    cluster = new_cluster(4, seed=seed)
    router, expected, is_running = cluster.frontend(0), dict.fromkeys(CELLS, 100), True
    for cell in CELLS:
        cluster.add(0, cell, 100)

    async def run_client(client: int) -> None:
        number = 0
        while is_running:
            number += 1
            cell, other = CELLS[(number + 7 * client) % len(CELLS)], CELLS[(number + 7 * client + 5) % len(CELLS)]
            request_id = f"key-{client}-{number}"
            if number % 3:
                later = [{"at_ms": 0, "url": f"/cell/{other.key}/add", "body": {"n": 1}}]
                arguments = json.dumps({"n": 1, "later": later}).encode()
                send = partial(router.call, cell, "add", arguments, request_id=request_id)
            else:
                arguments = json.dumps({"source": cell.key, "to": other.key, "n": 1}).encode()
                send = partial(router.run, "move", arguments, request_id=request_id)
            while (await send(is_retry=True)).problem is not None:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            expected[cell] += 1 if number % 3 else -1
            expected[other] += 1
            await asyncio.sleep(0.1)

    async def start_clients() -> asyncio.Future[list[None]]:
        return asyncio.gather(*map(run_client, range(3)))

    def releasing_nodes() -> list[int]:
        shards = [(node, shard) for node, other in cluster.routers().items() for shard in other.shards.values()]
        return [node for node, shard in shards if node and shard.mover.is_active and shard.store.ownership.released]

    def has_released(shard_count: int) -> bool:
        return bool(releasing_nodes()) or cluster.is_resharded(shard_count)

    clients = cluster.run(0, start_clients())
    for shard_count in (3, 2, 1):
        cluster.start_reshard(shard_count)
        cluster.wait_until(partial(has_released, shard_count))
        victim = [*releasing_nodes(), 1][0]
        cluster.nodes.kill(victim)
        cluster.sleep(1)
        cluster.nodes.start(victim)
        cluster.wait_until(lambda: len(cluster.routers()) == 4)
        cluster.wait_until(partial(cluster.is_resharded, shard_count))
        assert sum(len(store.objects) for store in stores(cluster)) == len(CELLS)
    is_running = False
    cluster.wait_until(lambda: clients.done() and not any(len(store.tasks) for store in stores(cluster)))
    clients.result()
    assert counts(cluster, CELLS) == [*expected.values()]


@pytest.mark.integration
@pytest.mark.usefixtures("small_batches")
def test_slot_that_is_larger_than_a_batch_moves_in_parts() -> None:
    cluster = new_cluster()
    keys = [object_key(ObjectName("cell", f"{{{MOVING[0].key}}}{number}")) for number in range(100)]
    submit(cluster, Commit((), tuple((key, b"state") for key in keys)))
    cluster.reshard(2)
    assert [len(store.objects) for store in stores(cluster)] == [0, 100]
    assert (source_stat(cluster, "moved_rows"), source_stat(cluster, "moved_slots")) == (100, SLOT_COUNT // 2)


@pytest.mark.integration
def test_move_waits_for_a_prepared_transaction() -> None:
    cluster = new_cluster()
    key = object_key(MOVING[0])
    submit(cluster, Prepare(Attempt(b"1", 0, cluster.time_ms() + 1_000), Commit((), ((key, b"state"),))))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(cluster.shard(0).resolver), "tick", lambda *_: None)
        cluster.start_reshard(2)
        cluster.wait_until(lambda: source_stat(cluster, "move_obstacle") == MoveObstacle.LOCKS)
        assert stores(cluster)[0].ownership.is_draining(key_slot(MOVING[0].key))
        assert cluster.add(0, MOVING[1], 1).value == b"1"
        submit(cluster, Resolve(b"1", True))
    cluster.wait_until(lambda: cluster.is_resharded(2))
    assert stores(cluster)[1].objects.get(key) is not None
    assert (source_stat(cluster, "moves_delayed_by_locks"), source_stat(cluster, "move_obstacle")) == (1, 0)


@pytest.mark.integration
def test_slots_stay_available_while_they_would_exceed_the_quota_of_the_target() -> None:
    cluster = sharded_cluster(3, 2, quota_bytes=10_000)
    for cell in (STAYING[0], MOVING[0]):
        assert cluster.run(0, cluster.frontend(0).call(cell, "grow", b'{"bytes": 6000}')).problem is None
    cluster.start_reshard(1)
    cluster.wait_until(
        lambda: any(r.stats()["move_obstacle"] == MoveObstacle.QUOTA for r in cluster.replicas(1).values())
    )
    pending = cluster.nodes.nodes[0].admin_router.handle(Request("GET", "/shards", headers={"host": "127.0.0.1"}))
    assert isinstance(pending, Coroutine)
    assert [shard["move_obstacle"] for shard in json.loads(cluster.run(0, pending).body)["shards"]] == [None, "quota"]
    assert cluster.run(0, cluster.frontend(0).call(MOVING[0], "grow", b'{"bytes": 1}')).problem is None
    cluster.wait_until(lambda: cluster.is_resharded(1))


@pytest.mark.integration
@pytest.mark.parametrize("obstacle", [MoveObstacle.NO_LEADER, MoveObstacle.DISK_FULL])
def test_slots_stay_available_while_the_target_cannot_write(obstacle: MoveObstacle) -> None:
    cluster = sharded_cluster(3, 2, 1)
    cluster.wait_until(lambda: [len(cluster.replicas(shard)) for shard in (0, 1)] == [1, 1])
    target, source = cluster.leader_of(0), cluster.leader_of(1)
    disk = cluster.nodes.disks[target]
    if obstacle is MoveObstacle.NO_LEADER:
        cluster.nodes.kill(target)
        cluster.sleep(2)
    else:
        disk.capacity_bytes = disk.used_bytes()
        assert any(cluster.add(source, STAYING[0], 1).problem for _ in range(1_000))
        # The cluster group must record the reshard, so wait until the full node no longer leads it.
        [group] = [group for group in cluster.nodes.nodes[source].groups() if group.group_id == CLUSTER_GROUP]
        cluster.wait_until(lambda: group.leadership.leader not in (None, target))
    cluster.run(source, cluster.nodes.nodes[source].shard_operations.reshard(1))
    cluster.wait_until(lambda: cluster.shard(source, 1).stats()["move_obstacle"] == obstacle)
    assert cluster.add(source, MOVING[0], 1).value == b"1"
    disk.capacity_bytes = None
    if obstacle is MoveObstacle.NO_LEADER:
        cluster.nodes.start(target)
    cluster.wait_until(lambda: cluster.is_resharded(1))
    assert counts(cluster, MOVING[:1]) == [1]


@pytest.mark.integration
def test_results_and_tasks_of_the_only_shard_are_resharded() -> None:
    cluster = new_cluster()
    ids = {cell: f"{cluster.time_ms() if n % 2 else 'key'}-request-{n}" for n, cell in enumerate(CELLS[:12])}
    for cell, request_id in ids.items():
        cluster.add(0, cell, 1, request_id)
    spec = TaskSpec(cluster.time_ms() + 3_600_000, f"/cell/{MOVING[0].key}/add", b'{"n": 10}')
    submit(cluster, Commit((), tasks=(Task(spec), Task(msgspec.structs.replace(spec, name="named")))))
    cluster.reshard(3)
    assert sum(len(store.results) for store in stores(cluster)) == len(ids)
    assert {cluster.add(1, cell, 1, request_id).value for cell, request_id in ids.items()} == {b"1"}
    assert sum(len(store.tasks) for store in stores(cluster)) == 3  # The named task has a marker.
    for store in stores(cluster):
        for key in store.tasks.rows.keys(b"", None, 3):
            submit(cluster, Postpone(key.decode(), 0), store.shard)
    cluster.wait_until(lambda: not any(len(store.tasks) for store in stores(cluster)))
    assert counts(cluster, [*ids]) == [21 if cell == MOVING[0] else 1 for cell in ids]


@pytest.mark.integration
@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("is_blocked", [False, True])
def test_cancelled_reshard_starts_no_other_batch(is_blocked: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = new_cluster()
    for cell in CELLS:
        cluster.add(0, cell, 1)
    node, locator = cluster.nodes.nodes[0], cluster.frontend(0).locator
    with monkeypatch.context() as patch:
        patch.setattr(Quota, "has_room_for", lambda *_, **__: not is_blocked)
        cluster.start_reshard(8)
        cluster.wait_until(lambda: source_stat(cluster, "move_obstacle" if is_blocked else "moved_slots") > 0)
        cluster.run(0, node.shard_operations.cancel_reshard())
        version = locator.map.version
        cluster.wait_until(lambda: cluster.is_resharded(len(locator.map.groups)))
    assert locator.map.version <= version + 1
    assert len(locator.map.groups) in ([1] if is_blocked else range(2, 8))
    assert [store.ownership.slot_count for store in stores(cluster)] == [*locator.map.slot_counts().values()]
    assert {cluster.add(0, cell, 1).value for cell in CELLS} == {b"2"}
    cluster.reshard(2)
    assert {cluster.add(0, cell, 1).value for cell in CELLS} == {b"3"}


@pytest.mark.integration
@pytest.mark.usefixtures("small_batches")
def test_batch_that_has_grown_during_its_offer_is_offered_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The target may have no space for the additional rows, whose slots would then stay frozen."""
    cluster, on_offer, offered_bytes = ObjectsCluster(), SlotMover.on_offer, list[int]()

    async def respond_slowly(mover: SlotMover, offer: OfferSlots) -> OfferOutcome | None:
        offered_bytes.append(offer.size_bytes)
        await asyncio.sleep(0.2)
        return await on_offer(mover, offer)

    monkeypatch.setattr(SlotMover, "on_offer", respond_slowly)
    cluster.start_reshard(2)
    cluster.wait_until(lambda: offered_bytes)
    assert cluster.run(0, cluster.frontend(0).call(MOVING[0], "grow", b'{"bytes": 3000}')).problem is None
    cluster.wait_until(lambda: cluster.is_resharded(2))
    assert offered_bytes[0] == 0 and max(offered_bytes) > 3000
