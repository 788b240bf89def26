"""Tests that incremental reads return the same result as immediate ones, despite concurrent writes and compactions."""

from __future__ import annotations

import random
from typing import Any

import pytest

from quorate.common.runtime.steps import TURN_WORK, run_to_completion, sort_keys
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.store.pinned_read import PinnedRead
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import apply, decode_result, encode_command, finish_compaction, put

FULL_RANGE: dict[str, Any] = {"key": b"k", "range_end": b"l"}
KEY_COUNT = 900
VALUE, MOD, CREATE, VERSION = (getattr(pb.RangeRequest, target) for target in ("VALUE", "MOD", "CREATE", "VERSION"))
DESCEND = pb.RangeRequest.DESCEND


def make_store(keys: int = KEY_COUNT) -> EtcdStore:
    """Return a store whose values are ordered differently from their keys."""
    store = EtcdStore()
    puts = (pb.PutRequest(key=b"k%04d" % number, value=b"%d" % (number * 7919 % 1009)) for number in range(keys))
    store.apply([encode_command(put) for put in puts], 1)
    return store


def mutate_randomly(store: EtcdStore, rng: random.Random) -> None:
    """Update, delete and add a few random keys."""
    for _ in range(5):
        key = b"k%04d" % rng.randrange(KEY_COUNT + 200)
        if rng.random() < 0.6:
            put(store, key, b"changed")
        else:
            apply(store, pb.DeleteRangeRequest(key=key, range_end=key[:-1] + b"\xff" if rng.random() < 0.1 else b""))


def finish_while_mutating(store: EtcdStore, pinned_read: PinnedRead, rng: random.Random) -> Any:
    steps = 0
    while pinned_read.result is None:
        mutate_randomly(store, rng)
        apply(store, pb.CompactionRequest(revision=store.revision))
        finish_compaction(store)
        pinned_read.step(1)
        steps += 1
    assert steps > 1
    return pinned_read.finish()


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"keys_only": True},
        {"limit": 700},
        {"limit": KEY_COUNT},
        {"range_end": b"\0"},
        {"sort_order": DESCEND},
        {"sort_order": DESCEND, "limit": 600},
        {"revision": 800},
        {"revision": 700, "limit": 500, "sort_order": DESCEND},
        {"revision": 100, "count_only": True},
        {"min_mod_revision": 300, "max_create_revision": 800},
        {"sort_target": VALUE},
        {"sort_target": VALUE, "sort_order": DESCEND, "limit": 1},
        {"sort_target": MOD, "sort_order": DESCEND, "limit": 600},
        {"sort_target": CREATE, "sort_order": DESCEND, "revision": 850},
        {"sort_target": VERSION, "sort_order": pb.RangeRequest.ASCEND, "limit": 5},
    ],
    ids=str,
)
def test_read_sees_the_revision_at_which_it_started(options: dict[str, Any]) -> None:
    store, rng = make_store(), random.Random(1)
    mutate_randomly(store, rng)
    request = pb.RangeRequest(**{**FULL_RANGE, **options})
    expected = store.range(request)
    pinned_read = store.read(request)
    pinned_read.step(1)
    assert finish_while_mutating(store, pinned_read, rng) == expected
    assert expected != store.range(request)


def test_sort_by_value_matches_python_stable_sort() -> None:
    store = make_store()
    response = decode_result(
        store.range(pb.RangeRequest(**FULL_RANGE, sort_target=VALUE, sort_order=DESCEND)), pb.RangeResponse
    )
    pairs = [(kv.value, kv.key) for kv in response.kvs]
    # Equal values are ordered by key.
    assert pairs == sorted(sorted(pairs, key=lambda pair: pair[1]), key=lambda pair: pair[0], reverse=True)
    limited = pb.RangeRequest(**FULL_RANGE, sort_target=VALUE, sort_order=DESCEND, limit=10)
    assert list(decode_result(store.range(limited), pb.RangeResponse).kvs) == list(response.kvs)[:10]


def test_revision_is_pinned_at_the_first_step() -> None:
    """A read may wait in the queue for a long time, and should cost little until it starts."""
    store = make_store()
    request = pb.RangeRequest(**FULL_RANGE)
    pinned_read = store.read(request)
    put(store, b"k0000", b"later")
    assert pinned_read.finish() == store.range(request)


def test_large_values_are_not_copied() -> None:
    store = EtcdStore()
    for number in range(20):
        put(store, b"k%02d" % number, bytes(1 << 20))
    pinned_read = store.read(pb.RangeRequest(**FULL_RANGE))
    pinned_read.step(2 * TURN_WORK)
    assert pinned_read.size_bytes > 20 << 20 and pinned_read.held_bytes < 64 << 10


def test_abandoned_read_does_not_block_compaction() -> None:
    store = make_store(TURN_WORK * 3)
    pinned_read = store.read(pb.RangeRequest(**FULL_RANGE))
    pinned_read.step(1)
    apply(store, pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    apply(store, pb.CompactionRequest(revision=put(store, b"a")))
    finish_compaction(store)
    assert store.stats()["versions"] > 2 * TURN_WORK * 3
    del pinned_read
    finish_compaction(store)
    assert store.stats()["versions"] == 1


# --- Transaction responses --------------------------------------------------------------------


def operation(request: Any) -> pb.RequestOp:
    match request:
        case pb.PutRequest():
            return pb.RequestOp(request_put=request)
        case pb.DeleteRangeRequest():
            return pb.RequestOp(request_delete_range=request)
        case pb.TxnRequest():
            return pb.RequestOp(request_txn=request)
    return pb.RequestOp(request_range=request)


def test_deferred_txn_reads_see_only_the_preceding_operations() -> None:
    store, rng = make_store(), random.Random(1)
    everything = pb.RangeRequest(**FULL_RANGE)
    count = pb.RangeRequest(**FULL_RANGE, count_only=True)
    highest_value = pb.RangeRequest(**FULL_RANGE, sort_target=VALUE, sort_order=DESCEND, limit=1)
    request = pb.TxnRequest(
        success=map(
            operation,
            [
                everything,
                pb.PutRequest(key=b"kx", value=b"zz", prev_kv=True),
                highest_value,
                pb.TxnRequest(success=[operation(pb.DeleteRangeRequest(key=b"k0", range_end=b"kz", prev_kv=True))]),
                count,
                pb.PutRequest(key=b"kz"),
                everything,
                pb.RangeRequest(**FULL_RANGE, revision=10, count_only=True),
            ],
        )
    )
    (result,) = store.apply([encode_command(request)], 1)
    pinned_read = store.build_response(result)
    txn = decode_result(finish_while_mutating(store, pinned_read, rng), pb.TxnResponse)
    first, put_result, highest_result, nested, count_result, _, last, old = txn.responses
    assert len(first.response_range.kvs) == KEY_COUNT and not put_result.response_put.HasField("prev_kv")
    assert [kv.value for kv in highest_result.response_range.kvs] == [
        b"zz"
    ] and highest_result.response_range.count == KEY_COUNT + 1
    deleted = nested.response_txn.responses[0].response_delete_range
    assert [kv.key for kv in deleted.prev_kvs] == [*(kv.key for kv in first.response_range.kvs), b"kx"]
    assert count_result.response_range.count == 0
    assert [kv.key for kv in last.response_range.kvs] == [b"kz"]
    assert old.response_range.count == 9


def test_read_only_txn_runs_incrementally_at_one_revision() -> None:
    store, rng = make_store(), random.Random(1)
    request = pb.TxnRequest(success=[operation(pb.RangeRequest(**FULL_RANGE, sort_target=VALUE))] * 3)
    expected = store.txn(request).finish()
    pinned_read = store.txn(request)
    pinned_read.step(1)
    assert finish_while_mutating(store, pinned_read, rng) == expected


def test_incremental_sort_orders_keys() -> None:
    keys = [b"%d" % (number * 7919 % 10_007) for number in range(10_007)]
    assert run_to_completion(sort_keys(keys, 1)) == sorted(keys)
