"""Tests that a request supersedes a recorded failure at most once, across shards, slot moves and stale replicas."""

from __future__ import annotations

import asyncio
import json

import msgspec
import pytest

from quorate.objects.protocol.messages import ObjectName, Problem
from quorate.objects.protocol.request_id import id_of_key
from quorate.services.objects.execution.result import RequestResult
from quorate.services.objects.store.commands import CachedResult, Commit, Sweep, make_result_key
from quorate.services.objects.store.store import ObjectsStore
from tests.components.services.objects.transactions.bank import Bank
from tests.support.objects.store_helpers import NOW_MS, apply

FAILURE = Problem("failed", "NameError", "")


def withdraw(bank: Bank, keys: list[str], generation: int, node: int = 0) -> asyncio.Future[RequestResult]:
    """Take 1 from each cell, with a call for one cell and a transaction for several."""
    request_id = id_of_key(f"{{{keys[0]}}}job", generation)
    if len(keys) > 1:
        return bank.start("add", request_id, node=node, is_retry=True, amounts=dict.fromkeys(keys, -1))
    call = bank.frontend(node).call(
        ObjectName("cell", keys[0]), "add", b'{"n":-1}', request_id=request_id, is_retry=True
    )
    return bank.simulation.start(bank.nodes.machine(node), call)


def failure_number(result: RequestResult) -> object:
    assert result.problem is not None and result.problem.code == "object_error"
    return json.loads(result.problem.details).get("failure")


@pytest.mark.parametrize("shards", [[2], [2, 1]])
def test_late_copies_fail_and_concurrent_generations_take_effect_once(shards: list[int]) -> None:
    bank = Bank()
    keys = [*map(bank.key, shards)]
    assert [failure_number(bank.result(withdraw(bank, keys, n))) for n in (0, 0, 1)] == [None, 1, None]
    for key in keys:
        bank.add(0, ObjectName("cell", key), 10)
    bank.reshard(2, 1)
    assert [failure_number(bank.result(withdraw(bank, keys, n))) for n in (0, 1)] == [2, 2]
    requests = [withdraw(bank, keys, generation, node) for generation in (2, 3, 4) for node in range(3)]
    [value] = {bank.result(request).value for request in requests}
    bank.reshard(3, 1)
    assert {bank.result(withdraw(bank, keys, generation)).value for generation in (0, 9)} == {value}
    assert bank.counts(*keys) == [9] * len(keys)


@pytest.mark.parametrize("keys", [["a"], ["a", "b"]])
def test_replica_without_a_quorum_replays_no_failure(keys: list[str]) -> None:
    """It cannot tell whether the other nodes are down, or have superseded the failure."""
    bank = Bank(shard_count=1)
    leader = bank.leader_of(0)
    failure_number(bank.result(withdraw(bank, keys, 0, leader)))
    for node in {0, 1, 2} - {leader}:
        bank.nodes.kill(node)
    assert bank.failure(withdraw(bank, keys, 0, leader))[0] == "unknown"


@pytest.mark.parametrize("shards", [[2], [2, 1]])
def test_concurrent_duplicates_get_a_failure_only_as_a_replay(shards: list[int]) -> None:
    """Only a replay has a read index of its own, which proves that no new leader has superseded the failure."""
    bank = Bank()
    keys, node = [*map(bank.key, shards)], (bank.leader_of(2) + 1) % 3
    requests = [withdraw(bank, keys, 0, node) for _ in range(4)]
    assert [failure_number(bank.result(request)) for request in requests].count(1) == 3


def record(result: CachedResult) -> Commit:
    return Commit((), results=((make_result_key(id_of_key("job")), msgspec.msgpack.encode(result)),))


@pytest.mark.parametrize(
    "change", [{"problem": None}, {"generation": 1}, {"slot": None}, {"fingerprint": 1}, {"caller": "ann"}]
)
def test_store_replaces_only_an_earlier_failure_of_the_same_request(change: dict[str, object]) -> None:
    store, failure = ObjectsStore(), CachedResult(problem=FAILURE, slot=0)
    apply(store, record(msgspec.structs.replace(failure, **change)))
    assert apply(store, record(CachedResult(b"1", slot=0, generation=1))) != [2]


def test_new_result_has_a_full_retention_time() -> None:
    store = ObjectsStore()
    apply(store, record(CachedResult(problem=FAILURE, slot=0)))
    assert apply(store, record(CachedResult(b"1", slot=0, generation=1)), at_ms=NOW_MS + 100) == [2]
    apply(store, Sweep(NOW_MS + 50), at_ms=NOW_MS + 200)
    assert len(store.results) == 1
    apply(store, Sweep(NOW_MS + 150), at_ms=NOW_MS + 200)
    assert store.memory_bytes() == store.results.opaque_bytes == 0
