"""Reads in pieces: the same answer as at once, whatever is changed, compacted and swept while they are made."""

from __future__ import annotations

import random
from typing import Any

import pytest

from quorate.runtime.steps import finish, sort_keys
from quorate.services.etcd.mvcc.costs import PIECE
from quorate.services.etcd.store.pinned_read import Reading
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.store_helpers import apply, command_of, put, response_of, sweep

ALL: dict[str, Any] = {"key": b"k", "range_end": b"l"}
KEYS = 900
VALUE, MOD, CREATE, VERSION = (getattr(pb.RangeRequest, target) for target in ("VALUE", "MOD", "CREATE", "VERSION"))
DESCEND = pb.RangeRequest.DESCEND


def filled(keys: int = KEYS) -> Store:
    """The values are in another order than the keys, and some are alike."""
    store = Store()
    puts = (pb.PutRequest(key=b"k%04d" % number, value=b"%d" % (number * 7919 % 1009)) for number in range(keys))
    store.apply([command_of(put) for put in puts], 1)
    return store


def disturb(store: Store, chance: random.Random) -> None:
    """Change, delete and add keys everywhere."""
    for _ in range(5):
        key = b"k%04d" % chance.randrange(KEYS + 200)
        if chance.random() < 0.6:
            put(store, key, b"changed")
        else:
            apply(store, pb.DeleteRangeRequest(key=key, range_end=key[:-1] + b"\xff" if chance.random() < 0.1 else b""))


def finish_disturbed(store: Store, reading: Reading, chance: random.Random) -> Any:
    steps = 0
    while reading.result is None:
        disturb(store, chance)
        apply(store, pb.CompactionRequest(revision=store.revision))
        sweep(store)
        reading.step(1)
        steps += 1
    assert steps > 1
    return reading.finish()


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"keys_only": True},
        {"limit": 700},
        {"limit": KEYS},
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
def test_it_is_of_the_revision_at_which_it_began(options: dict[str, Any]) -> None:
    store, chance = filled(), random.Random(1)
    disturb(store, chance)
    request = pb.RangeRequest(**{**ALL, **options})
    expected = store.range(request)
    reading = store.read(request)
    reading.step(1)
    assert finish_disturbed(store, reading, chance) == expected
    assert expected != store.range(request)


def test_a_range_sorted_by_value_is_sorted_as_python_does() -> None:
    store = filled()
    found = response_of(store.range(pb.RangeRequest(**ALL, sort_target=VALUE, sort_order=DESCEND)), pb.RangeResponse)
    pairs = [(kv.value, kv.key) for kv in found.kvs]
    # Those that are alike stand in the order of keys.
    assert pairs == sorted(sorted(pairs, key=lambda pair: pair[1]), key=lambda pair: pair[0], reverse=True)
    limited = pb.RangeRequest(**ALL, sort_target=VALUE, sort_order=DESCEND, limit=10)
    assert list(response_of(store.range(limited), pb.RangeResponse).kvs) == list(found.kvs)[:10]


def test_it_begins_with_its_first_piece() -> None:
    """Behind others it may wait for long, and costs little until then."""
    store = filled()
    request = pb.RangeRequest(**ALL)
    reading = store.read(request)
    put(store, b"k0000", b"later")
    assert reading.finish() == store.range(request)


def test_large_values_are_not_copied() -> None:
    store = Store()
    for number in range(20):
        put(store, b"k%02d" % number, bytes(1 << 20))
    reading = store.read(pb.RangeRequest(**ALL))
    reading.step(2 * PIECE)
    assert reading.size_bytes > 20 << 20 and reading.held_bytes < 64 << 10


def test_a_reading_that_is_given_up_holds_nothing_back() -> None:
    store = filled(PIECE * 3)
    reading = store.read(pb.RangeRequest(**ALL))
    reading.step(1)
    apply(store, pb.DeleteRangeRequest(key=b"k", range_end=b"l"))
    apply(store, pb.CompactionRequest(revision=put(store, b"a")))
    sweep(store)
    assert store.summary()["versions"] > 2 * PIECE * 3
    del reading
    sweep(store)
    assert store.summary()["versions"] == 1


# --- answers of transactions ------------------------------------------------------------------


def operation(request: Any) -> pb.RequestOp:
    match request:
        case pb.PutRequest():
            return pb.RequestOp(request_put=request)
        case pb.DeleteRangeRequest():
            return pb.RequestOp(request_delete_range=request)
        case pb.TxnRequest():
            return pb.RequestOp(request_txn=request)
    return pb.RequestOp(request_range=request)


def test_each_read_of_a_transaction_sees_the_changes_before_it_whenever_it_is_answered() -> None:
    store, chance = filled(), random.Random(1)
    everything = pb.RangeRequest(**ALL)
    count = pb.RangeRequest(**ALL, count_only=True)
    best = pb.RangeRequest(**ALL, sort_target=VALUE, sort_order=DESCEND, limit=1)
    request = pb.TxnRequest(
        success=map(
            operation,
            [
                everything,
                pb.PutRequest(key=b"kx", value=b"zz", prev_kv=True),
                best,
                pb.TxnRequest(success=[operation(pb.DeleteRangeRequest(key=b"k0", range_end=b"kz", prev_kv=True))]),
                count,
                pb.PutRequest(key=b"kz"),
                everything,
                pb.RangeRequest(**ALL, revision=10, count_only=True),
            ],
        )
    )
    (result,) = store.apply([command_of(request)], 1)
    reading = store.complete(result)
    txn = response_of(finish_disturbed(store, reading, chance), pb.TxnResponse)
    first, put_, best_, nested, none, _, last, old = txn.responses
    assert len(first.response_range.kvs) == KEYS and not put_.response_put.HasField("prev_kv")
    assert [kv.value for kv in best_.response_range.kvs] == [b"zz"] and best_.response_range.count == KEYS + 1
    deleted = nested.response_txn.responses[0].response_delete_range
    assert [kv.key for kv in deleted.prev_kvs] == [*(kv.key for kv in first.response_range.kvs), b"kx"]
    assert none.response_range.count == 0
    assert [kv.key for kv in last.response_range.kvs] == [b"kz"]
    assert old.response_range.count == 9


def test_a_transaction_that_only_reads_is_answered_in_pieces() -> None:
    store, chance = filled(), random.Random(1)
    request = pb.TxnRequest(success=[operation(pb.RangeRequest(**ALL, sort_target=VALUE))] * 3)
    expected = store.txn(request).finish()
    reading = store.txn(request)
    reading.step(1)
    assert finish_disturbed(store, reading, chance) == expected


def test_keys_are_sorted_in_pieces() -> None:
    keys = [b"%d" % (number * 7919 % 10_007) for number in range(10_007)]
    assert finish(sort_keys(keys, 1)) == sorted(keys)
