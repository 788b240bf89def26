"""Commands that take several calls of `apply`: one revision, of which nobody sees half."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from typing import Any

import pytest

from quorate.services.etcd.store import auth_store, commands
from quorate.services.etcd.store.store import APPLIED_AT_ONCE, MAX_ALARMS, OPERATION_COST, Store
from quorate.wire.etcd import etcd_pb2 as pb
from quorate.wire.etcd.errors import EtcdError
from tests.support.etcd.store_helpers import apply, apply_all, command_of, put, read, response_of, sweep

KEYS = 50
EVERYTHING: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}
DELETION = pb.DeleteRangeRequest(key=b"k", range_end=b"l")


def filled(deleted_at_once: int = 10) -> Store:
    store = Store()
    store.deleted_at_once = deleted_at_once
    apply(store, commands.grant(1, 100))
    for number in range(KEYS):
        put(store, b"k%02d" % (number * 7 % KEYS), b"v", lease=1)
    return store


@pytest.mark.parametrize(
    "request_",
    [
        DELETION,
        pb.DeleteRangeRequest(**EVERYTHING, prev_kv=True),
        pb.TxnRequest(
            success=[
                pb.RequestOp(request_put=pb.PutRequest(key=b"a")),
                *(
                    pb.RequestOp(
                        request_delete_range=pb.DeleteRangeRequest(key=b"k%d" % tens, range_end=b"k%d" % (tens + 1))
                    )
                    for tens in range(5)
                ),
                pb.RequestOp(request_range=pb.RangeRequest(**EVERYTHING)),
            ]
        ),
        commands.revoke(1),
        commands.expire(1, 1),
    ],
    ids=["deletion", "with previous", "transaction", "revoked", "expired"],
)
def test_a_large_deletion_is_one_revision_and_nobody_sees_half_of_it(request_: Any) -> None:
    store, at_once = filled(3), filled(1000)
    before = store.range(pb.RangeRequest(**EVERYTHING))
    command = command_of(request_)
    first, last = command_of(pb.PutRequest(key=b"b")), command_of(pb.PutRequest(key=b"c"))
    # It is begun by a call of its own: watchers are told of what was done in one.
    (result,) = store.apply([first, command, last], 1)
    assert (result.revision, store.revision) == (KEYS + 2, KEYS + 2)
    calls = 0
    while not (results := store.apply([command, last], 1)):
        calls += 1
        assert store.revision == KEYS + 2
        assert read(store, b"k", b"l").count == KEYS
        assert response_of(store.get(b"k00"), pb.RangeResponse).kvs[0].value == b"v"
        assert store.range(pb.RangeRequest(**EVERYTHING, revision=KEYS + 1)).body == before.body
        assert not store.sweep(100)
    assert calls >= 3
    assert [result.revision for result in results] == [KEYS + 3, KEYS + 4]
    assert apply_all(at_once, [first, command, last])[1].revision == KEYS + 3
    assert store.digest() == at_once.digest()


def test_a_transaction_that_only_reads_waits_for_the_end_of_a_long_command() -> None:
    store = filled()
    is_there = pb.Compare(key=b"k00", target=pb.Compare.VERSION, version=1)
    reading = store.txn(pb.TxnRequest(compare=[is_there]))
    assert store.apply([command_of(DELETION)], 1) == []
    reading.step(1)
    assert reading.result is None
    while not store.apply([command_of(DELETION)], 1):
        pass
    assert not response_of(reading.finish(), pb.TxnResponse).succeeded


def test_a_snapshot_from_a_peer_ends_what_was_half_done() -> None:
    store, other = filled(), filled()
    assert store.apply([command_of(DELETION)], 1) == []
    loader = store.restore()
    for slice_ in other.snapshot():
        loader.feed(slice_)
    loader.finish()
    assert put(store, b"a") == KEYS + 2
    assert store.digest() != other.digest()
    put(other, b"a")
    assert store.digest() == other.digest()


def test_many_commands_that_compare_much_take_several_calls() -> None:
    store = Store()
    store.apply([command_of(pb.PutRequest(key=b"k%04d" % number, value=b"v")) for number in range(3_000)], 1)
    is_there = pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.VERSION, result=pb.Compare.GREATER)
    command = command_of(pb.TxnRequest(compare=[is_there], success=[pb.RequestOp(request_put=pb.PutRequest(key=b"a"))]))
    assert len(store.apply([command] * 10, 1)) == APPLIED_AT_ONCE // 3_000 + 1


def test_many_transactions_of_small_operations_take_several_calls() -> None:
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"%02x" % number)) for number in range(100)]
    command = command_of(pb.TxnRequest(success=puts))
    assert len(Store().apply([command] * 64, 1)) <= APPLIED_AT_ONCE // (OPERATION_COST * 100) + 1


def test_many_changes_of_large_roles_take_several_calls() -> None:
    def grant(number: int) -> bytes:
        permission = pb.Permission(key=b"k%04d" % number, range_end=bytes([255]) * 2_000)
        request = pb.AuthRoleGrantPermissionRequest(name="r", perm=permission)
        return commands.ACCOUNTS + auth_store.GRANT_PERMISSION + request.SerializeToString()

    store = Store()
    add = commands.ACCOUNTS + auth_store.ADD_ROLE + pb.AuthRoleAddRequest(name="r").SerializeToString()
    apply_all(store, [add, *map(grant, range(1_000))])
    assert len(store.apply([*map(grant, range(100))], 1)) < 10


def test_alarms_have_a_limit() -> None:
    alarms = [pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=number) for number in range(MAX_ALARMS + 1)]
    results = apply_all(Store(), [commands.ALARM + alarm.SerializeToString() for alarm in alarms])
    assert [result.error for result in results] == [None] * MAX_ALARMS + [EtcdError.TOO_MANY_REQUESTS]


class _Searched(list[Any]):
    """Too long to look at each item."""

    def __iter__(self) -> Iterator[Any]:
        raise AssertionError("it may have millions")


def test_the_sweep_does_not_go_through_all_versions_of_a_key_at_once() -> None:
    store = Store()
    apply_all(store, [command_of(pb.PutRequest(key=b"k"))] * 100)
    apply(store, pb.CompactionRequest(revision=90))
    [shard] = [shard for shard in store._keyspace._older if shard]
    shard[b"k"] = _Searched(shard[b"k"])
    sweep(store)
    assert store.summary()["versions"] == 12


def test_what_a_transaction_asks_for_takes_no_memory_where_nobody_answers() -> None:
    store = Store()
    for number in range(100):
        put(store, b"k%04d" % number, bytes(10_000))
    ranges = pb.RequestOp(
        request_txn=pb.TxnRequest(success=[pb.RequestOp(request_range=pb.RangeRequest(**EVERYTHING))] * 64)
    )
    gets = [pb.RequestOp(request_range=pb.RangeRequest(key=b"k0001"))] * 64
    command = command_of(
        pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"z")), *gets, *[ranges] * 8])
    )
    tracemalloc.start()
    try:
        (result,) = store.apply([command], 1)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert result.error is None
    assert peak_bytes < 1_000_000
