"""Tests for commands that take several `apply` calls but must appear atomically, as one revision."""

from __future__ import annotations

import tracemalloc
from collections.abc import Iterator
from typing import Any

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.services.etcd.store import auth_store, commands
from quorate.services.etcd.store.store import MAX_ALARMS, MAX_APPLY_COST, OPERATION_COST, EtcdStore
from tests.support.etcd.store_helpers import (
    apply,
    apply_all,
    decode_result,
    encode_command,
    finish_compaction,
    put,
    read,
)

KEY_COUNT = 50
ALL_KEYS: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}
DELETION = pb.DeleteRangeRequest(key=b"k", range_end=b"l")


def make_store(delete_batch_size: int = 10) -> EtcdStore:
    store = EtcdStore()
    store.delete_batch_size = delete_batch_size
    apply(store, commands.grant(1, 100))
    for number in range(KEY_COUNT):
        put(store, b"k%02d" % (number * 7 % KEY_COUNT), b"v", lease=1)
    return store


@pytest.mark.parametrize(
    "request_",
    [
        DELETION,
        pb.DeleteRangeRequest(**ALL_KEYS, prev_kv=True),
        pb.TxnRequest(
            success=[
                pb.RequestOp(request_put=pb.PutRequest(key=b"a")),
                *(
                    pb.RequestOp(
                        request_delete_range=pb.DeleteRangeRequest(key=b"k%d" % tens, range_end=b"k%d" % (tens + 1))
                    )
                    for tens in range(5)
                ),
                pb.RequestOp(request_range=pb.RangeRequest(**ALL_KEYS)),
            ]
        ),
        commands.revoke(1),
        commands.expire(1, 1),
    ],
    ids=["deletion", "with prev_kv", "transaction", "revoked", "expired"],
)
def test_large_deletion_is_atomic_and_uses_one_revision(request_: Any) -> None:
    store, unbatched = make_store(3), make_store(1000)
    before = store.range(pb.RangeRequest(**ALL_KEYS))
    command = encode_command(request_)
    first, last = encode_command(pb.PutRequest(key=b"b")), encode_command(pb.PutRequest(key=b"c"))
    # The deletion starts in a separate call, because watchers are notified of the changes of each call.
    (result,) = store.apply([first, command, last], 1)
    assert (result.revision, store.revision) == (KEY_COUNT + 2, KEY_COUNT + 2)
    calls = 0
    while not (results := store.apply([command, last], 1)):
        calls += 1
        assert store.revision == KEY_COUNT + 2
        assert read(store, b"k", b"l").count == KEY_COUNT
        assert decode_result(store.get(b"k00"), pb.RangeResponse).kvs[0].value == b"v"
        assert store.range(pb.RangeRequest(**ALL_KEYS, revision=KEY_COUNT + 1)).body == before.body
        assert not store.compact_step(100)
    assert calls >= 3
    assert [result.revision for result in results] == [KEY_COUNT + 3, KEY_COUNT + 4]
    assert apply_all(unbatched, [first, command, last])[1].revision == KEY_COUNT + 3
    assert store.digest() == unbatched.digest()


def test_read_only_txn_waits_for_partially_applied_command() -> None:
    store = make_store()
    exists = pb.Compare(key=b"k00", target=pb.Compare.VERSION, version=1)
    pinned_read = store.txn(pb.TxnRequest(compare=[exists]))
    assert store.apply([encode_command(DELETION)], 1) == []
    pinned_read.step(1)
    assert pinned_read.result is None
    while not store.apply([encode_command(DELETION)], 1):
        pass
    assert not decode_result(pinned_read.finish(), pb.TxnResponse).succeeded


def test_restore_discards_partially_applied_command() -> None:
    store, other = make_store(), make_store()
    assert store.apply([encode_command(DELETION)], 1) == []
    loader = store.restore()
    for chunk in other.snapshot():
        loader.feed(chunk)
    loader.finish()
    assert put(store, b"a") == KEY_COUNT + 2
    assert store.digest() != other.digest()
    put(other, b"a")
    assert store.digest() == other.digest()


def test_batch_of_expensive_compares_takes_several_apply_calls() -> None:
    store = EtcdStore()
    store.apply([encode_command(pb.PutRequest(key=b"k%04d" % number, value=b"v")) for number in range(3_000)], 1)
    exists = pb.Compare(key=b"k", range_end=b"l", target=pb.Compare.VERSION, result=pb.Compare.GREATER)
    command = encode_command(
        pb.TxnRequest(compare=[exists], success=[pb.RequestOp(request_put=pb.PutRequest(key=b"a"))])
    )
    assert len(store.apply([command] * 10, 1)) == MAX_APPLY_COST // 3_000 + 1


def test_batch_of_txns_with_many_operations_takes_several_apply_calls() -> None:
    puts = [pb.RequestOp(request_put=pb.PutRequest(key=b"%02x" % number)) for number in range(100)]
    command = encode_command(pb.TxnRequest(success=puts))
    assert len(EtcdStore().apply([command] * 64, 1)) <= MAX_APPLY_COST // (OPERATION_COST * 100) + 1


def test_batch_of_large_role_changes_takes_several_apply_calls() -> None:
    def grant(number: int) -> bytes:
        permission = pb.Permission(key=b"k%04d" % number, range_end=bytes([255]) * 2_000)
        request = pb.AuthRoleGrantPermissionRequest(name="r", perm=permission)
        return commands.AUTH + auth_store.GRANT_PERMISSION + request.SerializeToString()

    store = EtcdStore()
    add = commands.AUTH + auth_store.ADD_ROLE + pb.AuthRoleAddRequest(name="r").SerializeToString()
    apply_all(store, [add, *map(grant, range(1_000))])
    assert len(store.apply([*map(grant, range(100))], 1)) < 10


def test_number_of_alarms_is_limited() -> None:
    alarms = [pb.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=number) for number in range(MAX_ALARMS + 1)]
    results = apply_all(EtcdStore(), [commands.ALARM + alarm.SerializeToString() for alarm in alarms])
    assert [result.error for result in results] == [None] * MAX_ALARMS + [EtcdError.TOO_MANY_REQUESTS]


class _NonIterableList(list[Any]):
    """A list that fails if it is iterated, standing in for one that is too long to scan."""

    def __iter__(self) -> Iterator[Any]:
        raise AssertionError("the versions of a key must not be scanned, because there may be millions")


def test_compaction_does_not_iterate_over_all_versions_of_a_key() -> None:
    store = EtcdStore()
    apply_all(store, [encode_command(pb.PutRequest(key=b"k"))] * 100)
    apply(store, pb.CompactionRequest(revision=90))
    [shard] = [shard for shard in store._keyspace._older_shards if shard]
    shard[b"k"] = _NonIterableList(shard[b"k"])
    finish_compaction(store)
    assert store.stats()["versions"] == 12


def test_applying_txn_does_not_materialize_its_range_responses() -> None:
    store = EtcdStore()
    for number in range(100):
        put(store, b"k%04d" % number, bytes(10_000))
    ranges = pb.RequestOp(
        request_txn=pb.TxnRequest(success=[pb.RequestOp(request_range=pb.RangeRequest(**ALL_KEYS))] * 64)
    )
    gets = [pb.RequestOp(request_range=pb.RangeRequest(key=b"k0001"))] * 64
    command = encode_command(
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
