"""Runs scenarios from the public bug reports of Riak, Scylla, Automerge, Phoenix and other systems with CRDTs."""

from __future__ import annotations

from copy import deepcopy
from itertools import permutations
from typing import Any

import pytest

from quorate import crdt
from quorate.services.objects.eventual.repair import pull
from quorate.services.objects.eventual.repair.anti_entropy import AntiEntropy
from quorate.services.objects.eventual.requests import EventualOptions, Replicas
from quorate.services.objects.eventual.table import ObjectTable
from tests.support.eventual_cluster import EventualCluster, fail_pull


def exchange(left: crdt.Replica[Any], right: crdt.Replica[Any]) -> None:
    left.merge(right.state())
    right.merge(left.state())


def listed_keys(cluster: EventualCluster, node: int) -> tuple[str, ...]:
    return cluster.run(node, cluster.frontend(node).eventual.list("cart", "", 100, EventualOptions())).keys


@pytest.mark.integration
def test_wiped_node_writes_before_it_is_repaired() -> None:
    """https://github.com/basho/riak_kv/issues/679: the node counted from 1 again, so its new write looked obsolete."""
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea")
    cluster.write(0, "ann", "view", replicas=Replicas.ALL)
    cluster.converge()
    cluster.nodes.kill(0)
    cluster.nodes.wipe(0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AntiEntropy, "_start_pulls", lambda self: None)
        patch.setattr(AntiEntropy, "pull", fail_pull)
        cluster.restart(0)
        cluster.isolate(0)
        cluster.write(0, "ann", "add", item="jam")
        assert cluster.write(0, "ann", "view").value == b"1"
    cluster.heal()
    cluster.converge()
    assert cluster.read(1, "ann") == {"items": ["jam", "tea"], "views": 2}


@pytest.mark.integration
def test_replicas_converge_after_a_node_starts_from_an_old_copy_of_its_disk() -> None:
    """https://github.com/basho/riak_kv/pull/814: two values had the same dot.

    Such a start is not supported and can lose a write, but the replicas must not differ forever.
    """
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea", replicas=Replicas.ALL)
    cluster.nodes.kill(0)
    disk = cluster.nodes.disks[0]
    cluster.nodes.on_lost_history = lambda report: None  # The peers rightly report the rollback.
    old_copy = deepcopy((disk._files, disk._durable_files))
    cluster.restart(0)
    cluster.write(0, "ann", "add", item="milk", replicas=Replicas.ALL)
    cluster.nodes.kill(0)
    disk._files, disk._durable_files = old_copy
    cluster.isolate(0)
    cluster.restart(0)
    cluster.write(0, "ann", "add", item="jam")
    cluster.heal()
    cluster.converge()


@pytest.mark.integration
def test_old_deletion_arrives_after_the_key_was_created_again() -> None:
    """https://github.com/basho/riak_kv/pull/1094: a tombstone on a node that had been offline erased the new value."""
    cluster = EventualCluster()
    cluster.write(0, "ann", "add", item="tea")
    cluster.write(0, "ann", "view")
    cluster.write(0, "ann", "DELETE", replicas=Replicas.ALL)
    cluster.nodes.kill(2)
    cluster.restart(0)
    cluster.write(0, "ann", "add", item="tea")
    cluster.write(0, "ann", "view")
    cluster.restart(2)
    cluster.converge()
    assert cluster.read(2, "ann") == {"items": ["tea"], "views": 1}


@pytest.mark.integration
def test_former_replica_restarts_with_a_unique_write_and_deleted_objects() -> None:
    """https://github.com/basho/riak_core/issues/154 and https://github.com/basho/riak_kv/issues/847.

    A restarted node did not hand off its data until a request touched it, and a late handoff brought back old values.
    """
    cluster, keys = EventualCluster(4), [f"k{number}" for number in range(8)]
    for key in keys:
        cluster.write(0, key, "add", item="deleted", replicas=Replicas.ALL)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AntiEntropy, "_start_pulls", lambda self: None)
        patch.setattr(AntiEntropy, "pull", fail_pull)
        cluster.isolate(3)
        for key in keys:
            cluster.write(3, key, "add", item="unique")
        cluster.sleep(0.1)
        cluster.heal()
        cluster.reshard(4, 3)
        cluster.isolate(3)
        for key in keys:
            cluster.write(0, key, "DELETE")
        cluster.restart(3)
        assert cluster.frontend(3).stats()["eventual_handoff_slots"]
    cluster.heal()
    cluster.wait_until(lambda: not any(cluster.frontend(node).stats()["eventual_handoff_slots"] for node in range(4)))
    assert len(cluster.table(3).keys) < len(keys)
    for key in keys:
        assert cluster.read(0, key, replicas=Replicas.ALL)["items"] == ["unique"]


def test_deleted_object_is_not_listed_while_its_metadata_remains() -> None:
    """https://github.com/basho/riak_kv/issues/330: a deleted key stayed in the indexes until its tombstone was gone."""
    cluster = EventualCluster()
    cluster.write(2, "ann", "view", replicas=Replicas.ALL)
    cluster.nodes.kill(2)  # Only this node could remove its tally.
    cluster.write(0, "ann", "DELETE", replicas=Replicas.QUORUM)
    assert listed_keys(cluster, 1) == ()
    assert cluster.frontend(1).stats()["eventual_objects"] == 0
    reloaded = ObjectTable()
    for record in cluster.table(1).snapshot():
        reloaded.replay(record)
    assert reloaded.used_bytes and not len(reloaded.keys)
    cluster.write(1, "ann", "view")
    assert listed_keys(cluster, 1) == ("ann",)


@pytest.mark.integration
def test_anti_entropy_stops_when_equal_states_were_built_in_different_orders() -> None:
    """https://github.com/basho/riak_kv/issues/1189: equal objects had different hashes, and were repaired forever."""
    cluster = EventualCluster()
    for node in range(3):
        cluster.isolate(node)
    for node in range(3):
        cluster.write(node, "ann", "add", item=f"from {node}")
        cluster.write(node, "ann", "view")
    cluster.heal()
    cluster.converge()
    cluster.restart(1)
    cluster.sleep(1)
    with pytest.MonkeyPatch.context() as patch:
        pulls: list[object] = []
        patch.setattr(pull.Pull, "run", lambda self, adopt: pulls.append(self))
        cluster.sleep(2)
    assert not pulls


@pytest.mark.integration
def test_repair_is_interrupted_after_some_of_the_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    """https://github.com/derekkraan/delta_crdt_ex/issues/65: a partial diff had the full context, and deleted keys."""
    monkeypatch.setattr(pull, "MAX_KEYS_PER_FETCH", 1)
    cluster, keys = EventualCluster(), tuple(f"k{number:02}" for number in range(40))
    cluster.isolate(0)
    for key in keys:
        cluster.write(0, key, "add", item="tea")
    cluster.heal()
    cluster.simulation.step_while(lambda: len(cluster.table(1).keys) < 5)
    cluster.isolate(0)
    cluster.sleep(2)
    assert len(cluster.table(1).keys) < len(keys)
    cluster.restart(1)
    cluster.heal()
    cluster.converge()
    assert listed_keys(cluster, 0) == keys


def test_counter_in_a_map_is_removed_during_a_concurrent_increment() -> None:
    """https://github.com/basho/riak_dt/issues/98: the increment brought back the whole count that was removed."""
    a, b = (crdt.Replica(crdt.Map[str, crdt.Counter], name) for name in "ab")
    a.data["likes"].increment(5)
    exchange(a, b)
    del b.data["likes"]
    b.data["likes"].increment(2)
    a.data["likes"].increment(1)
    exchange(a, b)
    assert a.data.to_plain() == b.data.to_plain() == {"likes": 3}


def test_interleaved_writers_do_not_accumulate_siblings() -> None:
    """https://github.com/basho/riak_kv/pull/746: values that were already replaced were kept as concurrent ones."""
    a, b = (crdt.Replica(crdt.MultiValue[int], name) for name in "ab")
    for number in range(1, 20):
        a.data.set(number)
        b.data.set(-number)
        from_a, from_b = a.take_delta(), b.take_delta()
        a.merge(from_b)
        b.merge(from_a)
        assert a.data.values == b.data.values == [-number, number]


def test_register_is_overwritten_by_a_replica_with_a_slow_clock() -> None:
    """https://github.com/scylladb/scylladb/issues/10966: the earlier write had the higher timestamp, and won."""
    fast = crdt.Replica(crdt.Register[str], "fast", now_ms=lambda: 86_400_000)
    slow = crdt.Replica(crdt.Register[str], "slow", now_ms=lambda: 1)
    fast.data.set("old")
    exchange(fast, slow)
    slow.data.set("new")
    exchange(fast, slow)
    assert fast.data.value == "new"
    fast.data.clear()
    exchange(fast, slow)
    slow.data.set("after the deletion")
    exchange(fast, slow)
    assert fast.data.value == "after the deletion"


def test_stale_full_state_arrives_after_a_delta_that_follows_a_gap() -> None:
    """https://github.com/phoenixframework/phoenix_pubsub/issues/148: the stale value replaced the newest one."""
    writer = crdt.Replica(crdt.Register[str], "writer")
    writer.data.set("first")
    stale = writer.take_delta()
    writer.data.set("second")
    delayed = writer.take_delta()
    writer.data.set("third")
    newest = writer.take_delta()
    for others in permutations([stale, delayed]):
        reader = crdt.Replica(crdt.Register[str], "reader")
        for message in newest, *others:
            reader.merge(message)
            assert reader.data.value == "third"
        assert reader.state() == writer.state()


def test_replica_is_reloaded_under_its_id_after_its_last_element_was_removed() -> None:
    """https://github.com/automerge/automerge-classic/issues/145: the next element got the ID of the removed one."""
    before, peer = (crdt.Replica(crdt.Set[str], name) for name in "ab")
    before.data.add("tea")
    before.data.discard("tea")
    peer.merge(before.take_delta())
    after = crdt.Replica(crdt.Set[str], "a")
    after.merge(crdt.State.from_bytes(before.state().to_bytes()))
    after.data.add("tea")
    peer.merge(after.take_delta())
    assert peer.data == {"tea"}
