"""Tests for opaque idempotency keys, and for recovery from a leader with a fast clock."""

from __future__ import annotations

import asyncio
import gc
import warnings
from collections.abc import Iterator
from random import Random

import msgspec
import pytest

from quorate.objects.protocol.request_id import request_timestamp_ms
from quorate.services.objects.config import ObjectsConfig
from quorate.services.objects.execution.result import RequestResult
from quorate.services.objects.store.commands import CachedResult, Commit, Sweep, make_result_key
from quorate.services.objects.store.state import MAX_CLOCK_SKEW_MS, RESULT_RETENTION_MS
from quorate.services.objects.store.store import ObjectsStore
from quorate.services.objects.store.task_index import task_key
from tests.support.objects.store_helpers import NOW_MS, apply, restore_store, result_key
from tests.support.objects_cluster import APPLES, PEARS, ObjectsCluster

UUID = "8e03978e-40d5-43e8-bc93-6894a57f9324"


def sleep(cluster: ObjectsCluster, seconds: float) -> None:
    cluster.run(0, asyncio.sleep(seconds))


def error_of(result: RequestResult) -> str | None:
    return None if result.problem is None else result.problem.name


@pytest.fixture
def cluster() -> Iterator[ObjectsCluster]:
    cluster = ObjectsCluster(settings=ObjectsConfig(idempotency_retention_s=8, idempotency_cache_bytes=2_000))
    yield cluster
    vars(cluster).clear()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
        gc.collect()


@pytest.mark.parametrize("key", [UUID, "7", "1766348326-unixseconds", task_key(NOW_MS, 1, 0).decode()])
def test_opaque_key_outlives_the_window_of_timestamped_keys(key: str) -> None:
    assert request_timestamp_ms(key) is None
    store, commit = ObjectsStore(), Commit((), (), ((make_result_key(key), b"result"),))
    assert apply(store, commit) == [1]
    apply(store, Sweep(NOW_MS), at_ms=NOW_MS + MAX_CLOCK_SKEW_MS)
    store = restore_store([*store.snapshot()])
    assert apply(store, commit, at_ms=NOW_MS + MAX_CLOCK_SKEW_MS) != [2]
    apply(store, Sweep(NOW_MS + 1), at_ms=NOW_MS + MAX_CLOCK_SKEW_MS + 1)
    assert (len(store.results), len(store.results.opaque_index), store.results.opaque_bytes) == (0, 0, 0)


def test_usage_of_callers_survives_a_snapshot_and_ends_with_the_results() -> None:
    store, result = ObjectsStore(), msgspec.msgpack.encode(CachedResult(bytes(8_000), caller="eve"))
    apply(store, Commit((), (), ((make_result_key(UUID), result),)))
    store = restore_store([*store.snapshot()])
    assert [store.results.callers.has_room_for(caller, 8_000) for caller in ("ann", "eve")] == [True, False]
    apply(store, Sweep(NOW_MS + 1), at_ms=NOW_MS + 1)
    assert store.results.callers.has_room_for("eve", 8)


@pytest.mark.integration
def test_full_cache_rejects_new_keys_until_old_ones_expire(cluster: ObjectsCluster) -> None:
    for number in range(3):
        assert [cluster.add(node, APPLES, 1, f"{UUID}{number}").value for node in range(3)] == [
            b"%d" % (number + 1)
        ] * 3
    sleep(cluster, 1)
    for node in range(3):
        assert error_of(cluster.add(node, APPLES, 1, "new")) == "IdempotencyCacheFull"
        assert error_of(cluster.move(node, "apples", "pears", 1, request_id="new")) == "IdempotencyCacheFull"
        assert (
            error_of(cluster.run(node, cluster.frontend(node).delete(APPLES, request_id="new")))
            == "IdempotencyCacheFull"
        )
        assert cluster.add(node, APPLES, 1, f"{UUID}0").value == b"1"
    assert cluster.add(0, PEARS, 1).value == b"1"
    sleep(cluster, 10)
    assert cluster.add(0, APPLES, 1, "new").value == b"4"


@pytest.mark.integration
@pytest.mark.parametrize("jump_ms", [600_000, 400 * MAX_CLOCK_SKEW_MS])
def test_store_returns_to_the_correct_time_after_a_fast_leader(cluster: ObjectsCluster, jump_ms: int) -> None:
    leader = cluster.leader
    machine = cluster.nodes.machine(leader)
    before = f"{machine.wall_ms()}-before-the-jump"
    assert cluster.add(leader, APPLES, 1, before).value == b"1"
    machine.wall_offset_ms += jump_ms
    assert cluster.add(leader, APPLES, 1).value == b"2"
    machine.wall_offset_ms -= jump_ms
    sleep(cluster, 1)
    assert cluster.add(leader, APPLES, 1, f"{machine.wall_ms()}-after-the-jump").value == b"3"
    assert error_of(cluster.add(leader, APPLES, 1, before)) == "RequestTooOld"
    sleep(cluster, 6)
    group = cluster.nodes.group(cluster.follower)
    assert group is not None and isinstance(group.store, ObjectsStore)
    assert abs(group.store.time_ms - machine.wall_ms()) < 4_000


@pytest.mark.parametrize("seed", range(10))
def test_no_request_runs_twice_however_the_clock_jumps(seed: int) -> None:
    random, store, now_ms, log_ms = Random(seed), ObjectsStore(), NOW_MS, NOW_MS
    apply(store, Sweep(0))
    applied: list[Commit] = []
    for number in range(200):
        now_ms += random.randrange(RESULT_RETENTION_MS)
        wall_ms = now_ms + random.choice([0, 0, 0, -3 * MAX_CLOCK_SKEW_MS, -300_000, 300_000, 3 * MAX_CLOCK_SKEW_MS])
        log_ms = max(log_ms, wall_ms)
        apply(store, Sweep(0, wall_ms), at_ms=log_ms)
        commit = Commit((), (), ((result_key(store.valid_timestamp_ms(wall_ms), number), b""),))
        assert isinstance(apply(store, commit, at_ms=log_ms)[0], int)
        applied.append(commit)
        revision = store.revision
        apply(store, *random.choices(applied, k=5), at_ms=log_ms)
        assert store.revision == revision
        if number % 50 == 0:
            store = restore_store([*store.snapshot()])


def test_new_cluster_accepts_an_opaque_key_as_its_first_request(cluster: ObjectsCluster) -> None:
    cluster.nodes.kill(cluster.leader)
    [follower] = [node for node in range(3) if node != cluster.leader and cluster.nodes.is_up(node)]
    assert cluster.add(follower, APPLES, 1, UUID).value == b"1"
