"""Tests for the replication of eventually consistent objects, on simulated nodes."""

from __future__ import annotations

import pytest

from quorate.objects.protocol.slot_contexts import SEALED
from quorate.objects.protocol.slots import key_slot
from quorate.services.objects.eventual.requests import EventualOptions, EventualResult, Replicas
from quorate.services.objects.eventual.table import ObjectTable
from tests.support.eventual_cluster import EventualCluster

EMPTY = {"items": [], "views": 0}


def code_of(result: EventualResult) -> str | None:
    return None if result.problem is None else result.problem.code


@pytest.mark.integration
def test_both_sides_of_a_partition_accept_writes_and_merge() -> None:
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea", replicas=Replicas.ALL)
    cluster.isolate(0)
    cluster.write(1, "ann", "remove", item="tea")
    cluster.write(1, "ann", "view")
    cluster.write(0, "ann", "add", item="tea")
    cluster.restart(0)
    cluster.write(0, "ann", "view")
    cluster.sleep(3)
    assert cluster.frontend(0).stats()["eventual_lag_ms"] > 2_000
    assert cluster.frontend(0).stats()["eventual_divergent_slots"] == 16_384
    cluster.heal()
    cluster.converge()
    assert cluster.read(2, "ann") == {"items": ["tea"], "views": 2}
    cluster.sleep(2)
    assert (
        cluster.frontend(0).stats()["eventual_lag_ms"] == cluster.frontend(0).stats()["eventual_divergent_slots"] == 0
    )


def test_deletion_keeps_concurrent_increments_and_finally_leaves_no_rows() -> None:
    cluster = EventualCluster()
    for node in range(3):
        cluster.write(node, "ann", "view", replicas=Replicas.ALL)
    cluster.isolate(0)
    cluster.write(0, "ann", "view")
    assert cluster.write(1, "ann", "DELETE").value == b"true"
    assert cluster.write(1, "ann", "DELETE").value == b"false"
    cluster.heal()
    cluster.converge()
    assert cluster.read(2, "ann")["views"] == 1
    cluster.write(2, "ann", "DELETE")
    cluster.wait_until(lambda: not any([*cluster.table(node).rows()] for node in range(3)))


@pytest.mark.integration
def test_quorum_read_sees_a_quorum_write_and_an_unreachable_quorum_executes_nothing() -> None:
    cluster = EventualCluster()
    cluster.isolate(2)
    cluster.write(0, "ann", "add", item="tea", replicas=Replicas.QUORUM)
    for node, level in (2, Replicas.QUORUM), (0, Replicas.ALL):
        problem = cluster.call(node, "ann", "view", level).problem
        assert problem is not None
        assert problem.message.startswith(f"not executed: the consistency level `{level.value}` needs")
    cluster.nodes.kill(0)
    cluster.heal()
    cluster.wait_until(lambda: cluster.nodes.nodes[2].routers()[0].is_connected(1))
    assert cluster.read(2, "ann", replicas=Replicas.QUORUM) == {"items": ["tea"], "views": 0}


@pytest.mark.integration
def test_session_waits_for_its_writes_and_reports_their_loss() -> None:
    cluster = EventualCluster()
    cluster.isolate(0)
    token = cluster.write(0, "ann", "add", item="tea").observed
    assert cluster.read(0, "ann", token=token)["items"] == ["tea"]
    assert code_of(cluster.call(1, "ann", token=token)) == "unavailable"
    cluster.nodes.kill(0)
    cluster.nodes.wipe(0)
    cluster.heal()
    cluster.restart(0)
    cluster.sleep(3)
    assert code_of(cluster.call(1, "ann", token=token)) == "session_lost"


def test_permanent_gap_does_not_block_new_sessions() -> None:
    cluster = EventualCluster()
    cluster.frontend(0).eventual.anti_entropy.tick = lambda now_ms: None  # type: ignore[method-assign]
    cluster.isolate(0)
    cluster.write(0, "ann", "add", item="lost")
    cluster.frontend(0).eventual.anti_entropy.on_topology_change = lambda has_moved: None  # type: ignore[method-assign]
    cluster.heal()
    cluster.sleep(5)
    cluster.write(0, "bob", "add", item="tea", replicas=Replicas.ALL)
    cluster.nodes.kill(0)
    assert cluster.read(1, "ann") == EMPTY
    assert cluster.read(2, "bob", token=cluster.write(1, "bob", "view").observed) == {"items": ["tea"], "views": 1}


@pytest.mark.integration
def test_object_that_is_oversized_after_a_merge_can_be_read_and_shrunk() -> None:
    cluster, size = EventualCluster(), 400_000
    cluster.isolate(0)
    for node, item in (0, "a"), (0, "b"), (1, "c"), (1, "d"):
        cluster.write(node, "ann", "add", item=item, size=size)
    assert code_of(cluster.call(0, "ann", "add", item="e", size=size)) == "too_large"
    cluster.heal()
    cluster.converge()
    assert [item[0] for item in cluster.read(2, "ann")["items"]] == ["a", "b", "c", "d"]
    assert code_of(cluster.call(2, "ann", "add", item="e")) == "too_large"
    cluster.write(2, "ann", "remove", item="a", size=size)


def test_existing_objects_grow_a_little_until_the_hard_limit() -> None:
    cluster = EventualCluster(quota_bytes=100_000)
    cluster.write(0, "ann", "add", item="tea", size=100_000)
    assert code_of(cluster.call(0, "eve", "view")) == "unavailable"
    assert code_of(cluster.call(0, "ann", "add", item="large", size=5_000)) == "unavailable"
    for item in "abcd":
        cluster.write(0, "ann", "add", item=item, size=3_500)
    assert code_of(cluster.call(0, "ann", "add", item="e")) == "unavailable"
    cluster.write(0, "ann", "DELETE")


def test_quota_refuses_growth_but_not_merges_or_deletions() -> None:
    cluster = EventualCluster(quota_bytes=5_000)
    cluster.isolate(0)
    for node, key in (0, "ann"), (1, "bob"):
        cluster.write(node, key, "add", item="tea", size=6_000)
    cluster.heal()
    cluster.converge()
    assert code_of(cluster.call(2, "eve", "view")) == "unavailable"
    for key in "ann", "bob":
        cluster.write(2, key, "DELETE")
    cluster.write(2, "eve", "view")


@pytest.mark.integration
def test_reported_size_of_a_shard_includes_its_own_eventual_objects() -> None:
    cluster = EventualCluster(quota_bytes=1_024_000)
    cluster.reshard(2)
    cluster.wait_until(cluster.has_caught_up)
    cluster.write(0, "ann", "add", item="tea", size=6_500)
    cluster.sleep(2)
    used_bytes = cluster.table(0).used_bytes
    empty_bytes, reported_bytes = sorted(cluster.nodes.nodes[0]._admin.placement.usage().shard_bytes().values())
    assert empty_bytes <= 1000 and used_bytes <= reported_bytes <= used_bytes + 2000


@pytest.mark.integration
def test_objects_follow_their_slots_away_and_back() -> None:
    cluster, keys = EventualCluster(5), [f"k{number}" for number in range(20)]

    def count_on_every_node() -> None:
        for number, key in enumerate(keys):
            cluster.write(number % 5, key, "view")

    def settle() -> None:
        cluster.wait_until(lambda: not any(cluster.frontend(n).stats()["eventual_handoff_slots"] for n in range(5)))
        cluster.sleep(2)

    count_on_every_node()
    first_ids = [cluster.table(node).replica_id for node in range(5)]
    cluster.reshard(4, 3)
    count_on_every_node()
    settle()
    assert sum(len(cluster.table(node).keys) for node in range(5)) == 3 * len(keys)
    page = cluster.run(0, cluster.frontend(0).eventual.list("cart", "k1", 5, EventualOptions()))
    assert (page.keys, page.has_more) == (("k10", "k11", "k12", "k13", "k14"), True)

    async def export() -> list[bytes]:
        return [record async for record in cluster.frontend(0).export_local_state((), set())]

    restored = ObjectTable()
    for record in cluster.run(0, export()):
        restored.replay(record)
    assert dict(restored.rows()) == {key: state for node in range(5) for key, state in cluster.table(node).rows()}
    assert not restored.replica_id

    cluster.reshard(1, 5)
    settle()
    count_on_every_node()
    cluster.converge()
    assert [cluster.read(4, key)["views"] for key in keys] == [3] * len(keys)
    changed = [old for node, old in enumerate(first_ids) if cluster.table(node).replica_id != old]
    assert changed
    assert cluster.table(0).contexts.at(key_slot("k0")).prefix_of(changed[0]) == SEALED


@pytest.mark.integration
def test_anti_entropy_transfers_only_the_differences() -> None:
    cluster = EventualCluster()
    for number in range(400):
        cluster.write(0, f"k{number}", "add", item="tea", size=1_000)
    cluster.converge()
    cluster.nodes.kill(2)
    cluster.write(0, "k1", "view")
    cluster.write(0, "k2", "DELETE")
    cluster.sleep(0.1)
    before = sum(cluster.frontend(node).stats()["eventual_sync_bytes"] for node in (0, 1))
    cluster.restart(2)
    cluster.converge()
    assert cluster.frontend(2).stats()["eventual_repaired_objects"] == 2
    assert sum(cluster.frontend(node).stats()["eventual_sync_bytes"] for node in range(3)) - before < 10_000


@pytest.mark.integration
def test_corrupt_last_wal_block_does_not_make_a_node_reuse_its_dots() -> None:
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea")
    cluster.sleep(2)
    cluster.write(0, "ann", "add", item="last block", replicas=Replicas.ALL)
    cluster.nodes.kill(0)
    disk = cluster.nodes.disks[0]
    [path] = [f"log/{name}" for name in disk.list("log") if b"last block" in disk.read(f"log/{name}")]
    disk.flip_bit(path, 8 * disk.read(path).index(b"last block"))
    cluster.isolate(0)
    cluster.restart(0)
    assert cluster.read(0, "ann")["items"] == ["tea"]
    cluster.write(0, "ann", "add", item="jam")
    cluster.heal()
    cluster.converge()
    assert cluster.read(0, "ann")["items"] == ["jam", "last block", "tea"]


def test_owner_removes_its_reset_tally_although_its_id_is_sealed_for_a_part_of_the_range() -> None:
    cluster = EventualCluster()
    cluster.write(0, "ann", "view", replicas=Replicas.ALL)
    # As if one slot had moved away and back.
    cluster.run(0, _seal(cluster, 0, key_slot("ann") + 1))
    cluster.write(1, "ann", "DELETE")
    cluster.wait_until(lambda: not [*cluster.table(2).rows()], 10)


async def _seal(cluster: EventualCluster, node: int, slot: int) -> None:
    cluster.frontend(node).eventual._writer.seal(slot, slot + 1)
