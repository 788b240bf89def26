"""Example-based tests for the etcd store, focused on edge cases. test_store_properties.py has randomized tests."""

from __future__ import annotations

import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.common.runtime.format_version import UndecodableCommandError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.net.wire.etcd.errors import EtcdError
from quorate.net.wire.etcd.fast_encode import bytes_field, read_two_fields, varint
from quorate.services.etcd.mvcc.encoding import encode_field
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import CompactedError, EtcdStore
from quorate.services.etcd.store.txn import is_read_only
from tests.support.etcd.store_helpers import (
    apply,
    decode_result,
    encode_command,
    finish_compaction,
    keys_and_values,
    put,
    read,
)


def delete(store: EtcdStore, key: bytes, range_end: bytes = b"", **options: Any) -> Any:
    return apply(store, pb.DeleteRangeRequest(key=key, range_end=range_end, **options))


def compact(store: EtcdStore, revision: int) -> Any:
    return apply(store, pb.CompactionRequest(revision=revision))


def operation(request: Any) -> pb.RequestOp:
    match request:
        case pb.PutRequest():
            return pb.RequestOp(request_put=request)
        case pb.RangeRequest():
            return pb.RequestOp(request_range=request)
        case pb.DeleteRangeRequest():
            return pb.RequestOp(request_delete_range=request)
    return pb.RequestOp(request_txn=request)


def txn(store: EtcdStore, *requests: Any, compare: tuple[pb.Compare, ...] = ()) -> Any:
    return apply(store, pb.TxnRequest(compare=compare, success=map(operation, requests)))


@pytest.fixture
def store() -> EtcdStore:
    return EtcdStore()


# --- Encoding ---------------------------------------------------------------------------------


@given(
    st.builds(
        KeyVersion,
        st.binary(min_size=1, max_size=300),
        st.binary(max_size=300),
        *[st.integers(1, (1 << 63) - 1)] * 3,
        st.integers(-(1 << 63), (1 << 63) - 1),
    )
)
def test_key_value_encoding_matches_protobuf(version: KeyVersion) -> None:
    decoded = pb.Event.FromString(encoded := encode_field(b"\x12", version))
    assert decoded.kv == pb.KeyValue(**{name: getattr(version, name) for name in version.__struct_fields__})
    assert len(encoded) == decoded.ByteSize()


@given(st.integers(-(1 << 63), (1 << 63) - 1))
def test_varint_encoding_matches_protobuf(number: int) -> None:
    assert (b"\x08" + varint(number) if number else b"") == pb.CompactionRequest(revision=number).SerializeToString()


@given(st.binary(max_size=200), st.integers(0, 20_000) | st.integers(0, 3_000_000))
def test_fast_put_decoding_matches_protobuf(key: bytes, value_bytes: int) -> None:
    value = bytes(value_bytes)
    message = pb.PutRequest(key=key, value=value).SerializeToString()
    is_common = 0 < len(key) < 128 and value_bytes > 0
    assert read_two_fields(b"p" + message, 1) == ((key, value) if is_common else None)
    assert read_two_fields(b"p" + message + b"\x18\x01", 1) is None
    assert read_two_fields(b"p" + message[:-1], 1) is None


@pytest.mark.parametrize(
    "command",
    [
        b"p\xff",
        b"d\x0a\x05a",
        b"t\x12\xff\xff",
        b"c\x08",
        b"t" + b"\x12\x04\x22\x02\x12\x01" * 3,
    ],
)
def test_malformed_request_returns_error_and_changes_nothing(store: EtcdStore, command: bytes) -> None:
    put(store, b"a")
    before = store.digest()
    (result,) = store.apply([command], store.time_ms)
    assert (result.revision, result.body, result.error) == (2, b"", EtcdError.MALFORMED)
    assert store.digest() == before


@given(st.lists(st.builds(bytes.__add__, st.sampled_from([b"p", b"d", b"t", b"c"]), st.binary())))
def test_apply_never_raises_on_arbitrary_bytes(commands_: list[bytes]) -> None:
    assert len(EtcdStore().apply(commands_, 1)) == len(commands_)


@pytest.mark.parametrize("state", ["normal", "auth", "halted"])
@pytest.mark.parametrize("prefix", [b"", commands.encode_user_prefix("ann", 1)])
@pytest.mark.parametrize("command", [b"", b"?", b"u?", b"@", commands.GRANT, commands.EXPIRE + bytes(17)])
def test_undecodable_command_is_not_skipped(store: EtcdStore, state: str, prefix: bytes, command: bytes) -> None:
    store.auth_store.enabled, store.is_halted = state == "auth", state == "halted"
    with pytest.raises(UndecodableCommandError):
        store.apply([prefix + command], store.time_ms)


def test_too_deeply_nested_txn_is_rejected(store: EtcdStore) -> None:
    request = b""
    for _ in range(60):
        request = bytes_field(2, bytes_field(4, request))
    assert apply(store, commands.TXN + request) is EtcdError.MALFORMED


def test_put_with_unusual_field_order_is_applied(store: EtcdStore) -> None:
    """The last occurrence of a repeated field wins, and unknown fields are skipped."""
    store.apply([b"p" + b"\x12\x01v\x0a\x01x\x0a\x01k\x78\x01"], 1)
    assert keys_and_values(store, b"k") == [(b"k", b"v")]


# --- Ranges -----------------------------------------------------------------------------------


def test_unbounded_range_returns_all_keys_from_start_key(store: EtcdStore) -> None:
    for key in (b"a", b"b", b"c"):
        put(store, key)
    assert [key for key, _ in keys_and_values(store, b"b", b"\0")] == [b"b", b"c"]
    assert [key for key, _ in keys_and_values(store, b"\0", b"\0")] == [b"a", b"b", b"c"]
    assert read(store, b"c", b"a").count == 0


def test_count_covers_whole_range_and_more_reflects_limit(store: EtcdStore) -> None:
    for number in range(5):
        put(store, b"key%d" % number)
    response = read(store, b"key", b"kez", limit=2)
    assert ([kv.key for kv in response.kvs], response.more, response.count) == ([b"key0", b"key1"], True, 5)
    response = read(store, b"key", b"kez", limit=2, min_mod_revision=4)
    assert ([kv.key for kv in response.kvs], response.more, response.count) == ([b"key2", b"key3"], True, 5)
    response = read(store, b"key", b"kez", limit=2, min_mod_revision=5)
    assert ([kv.key for kv in response.kvs], response.more, response.count) == ([b"key3", b"key4"], False, 5)


def test_sort_ties_are_in_ascending_key_order_in_both_directions(store: EtcdStore) -> None:
    for key in (b"c", b"a", b"b", b"a"):
        put(store, key)
    by_version = {"sort_target": pb.RangeRequest.VERSION}
    descending = {**by_version, "sort_order": pb.RangeRequest.DESCEND}
    assert [kv.key for kv in read(store, b"a", b"z", **by_version).kvs] == [b"b", b"c", b"a"]
    assert [kv.key for kv in read(store, b"a", b"z", **descending).kvs] == [b"a", b"b", b"c"]


def test_historical_read_has_current_revision_in_header(store: EtcdStore) -> None:
    first = put(store, b"a", b"1")
    put(store, b"a", b"2")
    response = read(store, b"a", revision=first)
    assert (response.kvs[0].value, response.header.revision) == (b"1", 3)


def test_deleted_key_is_visible_at_earlier_revision(store: EtcdStore) -> None:
    revision = put(store, b"a", b"1")
    delete(store, b"a")
    put(store, b"b")
    assert keys_and_values(store, b"a", b"z") == [(b"b", b"")]
    assert keys_and_values(store, b"a", b"z", revision=revision) == [(b"a", b"1")]
    assert read(store, b"a").count == 0


def test_recreated_key_resets_version_and_create_revision(store: EtcdStore) -> None:
    put(store, b"a")
    put(store, b"a")
    delete(store, b"a")
    revision = put(store, b"a")
    (kv,) = read(store, b"a").kvs
    assert (kv.create_revision, kv.mod_revision, kv.version) == (revision, revision, 1)


# --- Puts and deletions -----------------------------------------------------------------------


def test_commands_that_change_no_key_do_not_advance_revision(store: EtcdStore) -> None:
    put(store, b"a")
    assert delete(store, b"x", b"z").header.revision == 2
    assert txn(store, pb.RangeRequest(key=b"a")).header.revision == 2
    assert apply(store, commands.grant(1, 10)).header.revision == 2
    assert apply(store, commands.revoke(1)).header.revision == 2
    assert store.revision == 2


@pytest.mark.parametrize("options", [{"ignore_value": True}, {"ignore_lease": True}])
def test_ignore_value_or_lease_fails_for_missing_key(store: EtcdStore, options: dict[str, Any]) -> None:
    assert apply(store, pb.PutRequest(key=b"a", **options)) is EtcdError.KEY_NOT_FOUND
    put(store, b"a")
    delete(store, b"a")
    assert apply(store, pb.PutRequest(key=b"a", **options)) is EtcdError.KEY_NOT_FOUND


def test_delete_range_uses_one_revision_and_key_order(store: EtcdStore) -> None:
    for key in (b"b", b"c", b"a"):
        put(store, key)
    response = delete(store, b"a", b"z", prev_kv=True)
    assert (response.deleted, response.header.revision) == (3, 5)
    assert [kv.key for kv in response.prev_kvs] == [b"a", b"b", b"c"]
    assert [(tombstone.key, tombstone.version, tombstone.mod_revision) for tombstone in store.changes_since(5)] == [
        (b"a", 0, 5),
        (b"b", 0, 5),
        (b"c", 0, 5),
    ]


# --- Transactions -----------------------------------------------------------------------------


def compare(key: bytes, range_end: bytes = b"", **fields: Any) -> pb.Compare:
    return pb.Compare(key=key, range_end=range_end, **fields)


def test_txn_read_sees_preceding_writes(store: EtcdStore) -> None:
    put(store, b"a", b"old")
    read_op = pb.RangeRequest(key=b"a")
    read_at_start = pb.RangeRequest(key=b"a", revision=2)
    response = txn(store, read_op, pb.PutRequest(key=b"a", value=b"new"), read_op, read_at_start)
    before, put_result, after, old = response.responses
    assert (before.response_range.kvs[0].value, before.response_range.header.revision) == (b"old", 2)
    assert put_result.response_put.header.revision == 3
    assert (after.response_range.kvs[0].value, after.response_range.header.revision) == (b"new", 3)
    assert (old.response_range.kvs[0].value, old.response_range.header.revision) == (b"old", 3)
    assert response.header.revision == 3


def test_nested_compare_does_not_see_preceding_writes(store: EtcdStore) -> None:
    nested = pb.TxnRequest(compare=[compare(b"a", target=pb.Compare.VERSION, version=0)])
    response = txn(store, pb.PutRequest(key=b"a"), nested)
    assert response.responses[1].response_txn.succeeded


def test_batched_puts_create_keys_at_their_own_revisions(store: EtcdStore) -> None:
    store.apply([encode_command(pb.PutRequest(key=key, value=b"1")) for key in (b"a", b"b", b"c")], 1)
    revisions = [(kv.create_revision, kv.mod_revision) for kv in read(store, b"a", b"d").kvs]
    assert revisions == [(2, 2), (3, 3), (4, 4)]


def test_consecutive_txn_puts_each_get_a_response(store: EtcdStore) -> None:
    put(store, b"b", b"old")
    plain = [pb.RequestOp(request_put=pb.PutRequest(key=key, value=b"new")) for key in (b"a", b"c", b"d", b"e")]
    with_prev_kv = pb.RequestOp(request_put=pb.PutRequest(key=b"b", prev_kv=True))
    response = apply(store, pb.TxnRequest(success=[*plain[:3], with_prev_kv, plain[3]]))
    assert [item.WhichOneof("response") for item in response.responses] == ["response_put"] * 5
    puts = [item.response_put for item in response.responses]
    assert [(item.header.revision, item.prev_kv.value) for item in puts] == [
        (3, b"old" * (index == 3)) for index in range(5)
    ]
    assert [kv.version for kv in read(store, b"a", b"z").kvs] == [1, 2, 1, 1, 1]


def test_nested_txn_has_empty_header(store: EtcdStore) -> None:
    response = txn(store, pb.TxnRequest(success=[operation(pb.PutRequest(key=b"a"))]))
    nested = response.responses[0].response_txn
    assert nested.HasField("header") and nested.header == pb.ResponseHeader()


def test_range_compare_checks_every_key_and_treats_empty_range_as_missing_key(store: EtcdStore) -> None:
    is_first = {"target": pb.Compare.VERSION, "version": 1}
    put(store, b"a1")
    put(store, b"a2")
    assert txn(store, compare=(compare(b"a", b"b", **is_first),)).succeeded
    put(store, b"a2")
    assert not txn(store, compare=(compare(b"a", b"b", **is_first),)).succeeded
    assert txn(store, compare=(compare(b"x", b"z", target=pb.Compare.MOD, mod_revision=0),)).succeeded
    assert not txn(store, compare=(compare(b"x", b"z", **is_first),)).succeeded


def test_compares_above_cost_limit_are_rejected(store: EtcdStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.services.etcd.store.txn.MAX_COMPARE_COST", 5)
    monkeypatch.setattr("quorate.services.etcd.store.txn.MAX_STEPPED_COMPARE_COST", 5)
    for key in (b"a", b"b", b"c"):
        put(store, key, bytes(1024))
    exists = compare(b"a", b"z", target=pb.Compare.VERSION, result=pb.Compare.GREATER)
    nested = pb.TxnRequest(compare=[exists])
    before = store.digest()
    assert txn(store, compare=(exists,)).succeeded
    assert txn(store, nested, compare=(exists,)) is EtcdError.TOO_MUCH_TO_COMPARE
    # Comparing long values costs more.
    assert txn(store, compare=(compare(b"a", b"z", target=pb.Compare.VALUE, value=b""),)).succeeded is False
    equal_value = compare(b"a", b"z", target=pb.Compare.VALUE, value=bytes(1024))
    assert txn(store, compare=(equal_value,)) is EtcdError.TOO_MUCH_TO_COMPARE
    # Evaluation stops at the first key that fails the comparison.
    is_absent = compare(b"a", b"z", target=pb.Compare.VERSION)
    assert not txn(store, compare=(is_absent, exists, exists)).succeeded
    assert store.digest() == before


@pytest.fixture
def large_range(store: EtcdStore, monkeypatch: pytest.MonkeyPatch) -> pb.Compare:
    """Return a compare that holds for 20 keys, which is too many to compare in one step."""
    for name, value in {"MAX_COMPARE_COST": 5, "COMPARE_COST_PER_STEP": 3, "MAX_STEPPED_COMPARE_COST": 70}.items():
        monkeypatch.setattr(f"quorate.services.etcd.store.txn.{name}", value)
    for number in range(20):
        put(store, b"k%02d" % number, b"old")
    return compare(b"k", b"l", target=pb.Compare.VERSION, version=1)


def test_large_compares_run_in_steps(store: EtcdStore, large_range: pb.Compare) -> None:
    write = pb.PutRequest(key=b"done", value=b"1")
    absent = compare(b"x", target=pb.Compare.VERSION, version=1)
    nested = [pb.TxnRequest(compare=[item]) for item in (absent, large_range, absent)]
    request = pb.TxnRequest(compare=[large_range], success=map(operation, (*nested, write)))
    assert store.apply([encode_command(request)], 1) == []
    response = apply(store, request)
    assert response.succeeded and keys_and_values(store, b"done") == [(b"done", b"1")]
    assert [item.response_txn.succeeded for item in response.responses[:3]] == [False, True, False]
    assert txn(store, write, compare=(large_range,) * 4) is EtcdError.TOO_MUCH_TO_COMPARE
    put(store, b"k19")
    assert not txn(store, write, compare=(large_range,) * 2).succeeded


def test_large_compares_of_a_read_only_transaction_see_one_revision(store: EtcdStore, large_range: pb.Compare) -> None:
    reads = pb.RangeRequest(key=b"k19"), pb.RangeRequest(key=b"k", range_end=b"l")
    pinned_read, revision = (
        store.txn(pb.TxnRequest(compare=[large_range], success=map(operation, reads))),
        store.revision,
    )
    pinned_read.step(1)
    pinned_read.step(1)
    put(store, b"k19", b"new")
    delete(store, b"k10")
    compact(store, store.revision)
    finish_compaction(store)
    response = decode_result(pinned_read.finish(), pb.TxnResponse)
    assert response.succeeded and response.header.revision == revision
    assert [[kv.value for kv in item.response_range.kvs] for item in response.responses] == [[b"old"], [b"old"] * 20]


@pytest.mark.parametrize("result", range(4))
def test_value_compare_always_fails_for_missing_key(store: EtcdStore, result: Any) -> None:
    assert not txn(store, compare=(compare(b"a", target=pb.Compare.VALUE, value=b"", result=result),)).succeeded


def test_compare_with_operand_for_another_target_uses_zero(store: EtcdStore) -> None:
    put(store, b"a")
    mismatch = compare(b"a", target=pb.Compare.VERSION, mod_revision=1)
    assert not txn(store, compare=(mismatch,)).succeeded
    assert txn(store, compare=(compare(b"b", target=pb.Compare.VERSION, mod_revision=1),)).succeeded


@pytest.mark.parametrize(
    ("request_", "error"),
    [
        (pb.PutRequest(key=b"x", lease=9), EtcdError.LEASE_NOT_FOUND),
        (pb.PutRequest(key=b"x", ignore_value=True), EtcdError.KEY_NOT_FOUND),
        (pb.PutRequest(key=b"x", ignore_value=True, lease=9), EtcdError.KEY_NOT_FOUND),
        (pb.RangeRequest(key=b"x", revision=5), EtcdError.FUTURE_REVISION),
        (pb.RangeRequest(key=b"x", revision=2), EtcdError.COMPACTED),
        (pb.RangeRequest(key=b"x", revision=-1), EtcdError.COMPACTED),
        (pb.TxnRequest(success=[pb.RequestOp()]), EtcdError.KEY_NOT_FOUND),
    ],
)
def test_error_in_nested_operation_fails_the_whole_txn(store: EtcdStore, request_: Any, error: EtcdError) -> None:
    """Revision 5 is the one that the transaction itself would create."""
    for _ in range(3):
        put(store, b"a")
    compact(store, 3)
    before = store.digest()
    nested = pb.TxnRequest(success=[operation(pb.DeleteRangeRequest(key=b"a")), operation(request_)])
    assert txn(store, pb.PutRequest(key=b"b"), nested) is error
    assert store.digest() == before


def test_error_in_untaken_branch_is_ignored(store: EtcdStore) -> None:
    invalid_operations = [
        operation(pb.PutRequest(key=b"x", lease=9)),
        operation(pb.RangeRequest(key=b"x", revision=99)),
    ]
    response = apply(store, pb.TxnRequest(success=[operation(pb.PutRequest(key=b"a"))], failure=invalid_operations))
    assert response.succeeded and store.revision == 2


def test_key_written_twice_in_txn_has_only_its_last_state_at_that_revision(store: EtcdStore) -> None:
    """Validation rejects this within one transaction, but permits a put and then a deletion in nested ones."""
    nested = pb.TxnRequest(success=[operation(pb.DeleteRangeRequest(key=b"a"))])
    put(store, b"a", b"before")
    txn(store, pb.PutRequest(key=b"a", value=b"during"), nested)
    assert [(version.value, version.version) for version in store.changes_since(3)] == [(b"during", 2), (b"", 0)]
    assert store.get_at(b"a", 3) is None
    *_, tombstone = store.changes_since(3)
    before = store.version_before(tombstone)
    assert before is not None and before.value == b"before"


def test_ignore_value_keeps_value_deleted_earlier_in_same_txn(store: EtcdStore) -> None:
    put(store, b"a", b"kept")
    txn(store, pb.DeleteRangeRequest(key=b"a"), pb.PutRequest(key=b"a", ignore_value=True))
    assert keys_and_values(store, b"a") == [(b"a", b"kept")]


@pytest.mark.parametrize("value", [b"1", b"2"])
def test_read_only_txn_without_operations_reports_its_compares(store: EtcdStore, value: bytes) -> None:
    put(store, b"a", b"1")
    request = pb.TxnRequest(compare=[pb.Compare(key=b"a", target=pb.Compare.VALUE, value=value)])
    assert decode_result(store.txn(request).finish(), pb.TxnResponse).succeeded == (value == b"1")


def test_txn_is_read_only_if_both_branches_contain_only_ranges(store: EtcdStore) -> None:
    read_op, write_op = operation(pb.RangeRequest(key=b"a")), operation(pb.PutRequest(key=b"a"))
    assert is_read_only(pb.TxnRequest(success=[read_op], failure=[read_op]))
    assert not is_read_only(pb.TxnRequest(success=[read_op], failure=[write_op]))
    assert not is_read_only(pb.TxnRequest(success=[operation(pb.TxnRequest(success=[read_op]))]))
    put(store, b"a", b"1")
    response = decode_result(store.txn(pb.TxnRequest(success=[read_op])).finish(), pb.TxnResponse)
    assert response.responses[0].response_range.kvs[0].value == b"1"
    future = operation(pb.RangeRequest(key=b"a", revision=3))
    assert store.txn(pb.TxnRequest(success=[future])).finish().error is EtcdError.FUTURE_REVISION


# --- Compaction -------------------------------------------------------------------------------


def test_compaction_rejects_older_reads_but_keeps_its_own_revision(store: EtcdStore) -> None:
    for value in (b"1", b"2", b"3"):
        put(store, b"a", value)
    assert compact(store, 5) is EtcdError.FUTURE_REVISION
    assert compact(store, 3).header.revision == 4
    assert compact(store, 3) is EtcdError.COMPACTED
    assert read(store, b"a", revision=2) is EtcdError.COMPACTED
    assert read(store, b"a", revision=5) is EtcdError.FUTURE_REVISION
    assert keys_and_values(store, b"a", revision=3) == [(b"a", b"2")]
    assert keys_and_values(store, b"a", revision=-7) == [(b"a", b"3")]
    with pytest.raises(CompactedError) as caught:
        store.changes_since(2)
    assert caught.value.revision == 3
    with pytest.raises(CompactedError):
        store.get_at(b"a", 2)


def test_new_store_can_be_compacted_at_revision_zero_once(store: EtcdStore) -> None:
    """This matches etcd, whose compacted revision starts at -1."""
    assert compact(store, -1) is EtcdError.COMPACTED
    assert compact(store, 0).header.revision == 1
    assert compact(store, 0) is EtcdError.COMPACTED


def test_tombstone_is_kept_until_a_later_revision_is_compacted(store: EtcdStore) -> None:
    """A watch that starts at the compacted revision must still receive the deletion."""
    put(store, b"a", b"1")
    put(store, b"b")
    delete(store, b"b")
    compact(store, 4)
    put(store, b"a", b"2")
    for _ in range(2):
        assert [version.mod_revision for version in store.changes_since(4)] == [4, 5]
        finish_compaction(store)
    assert store.stats()["versions"] == 3
    compact(store, 5)
    finish_compaction(store)
    assert store.stats()["versions"] == 1


def test_version_before_is_none_if_previous_revision_is_compacted(store: EtcdStore) -> None:
    put(store, b"a", b"1")
    put(store, b"a", b"2")
    put(store, b"a", b"3")
    compact(store, 3)
    second, third = store.changes_since(3)
    assert store.version_before(second) is None
    assert store.version_before(third) == second


@pytest.mark.integration
def test_compaction_frees_all_obsolete_versions(store: EtcdStore) -> None:
    for _ in range(3):
        for number in range(3000):
            put(store, b"key%d" % number)
    delete(store, b"key2", b"key3")
    compact(store, store.revision)
    remaining_keys = store.stats()["keys"]
    assert 0 < remaining_keys < 3000
    assert store.size_bytes == sum(256 + len(key) for key, _ in keys_and_values(store, b"\0", b"\0"))
    assert store.compact_step(1)
    finish_compaction(store)
    assert store.stats()["versions"] == 3000, "the tombstones of the compaction revision should be kept"
    put(store, b"key1")
    compact(store, store.revision)
    finish_compaction(store)
    assert store.stats()["versions"] == remaining_keys
    assert store.digest()


@pytest.mark.integration
def test_remaining_keys_are_readable_after_compacting_many_deletions(store: EtcdStore) -> None:
    """The key index shrinks during the compaction."""
    for number in range(30_000):
        put(store, b"key%05d" % number)
    delete(store, b"key", b"key29")
    put(store, b"key29000")
    compact(store, store.revision)
    finish_compaction(store)
    assert store.stats()["versions"] == 1000
    assert all(keys_and_values(store, b"key%05d" % number) for number in range(29_000, 30_000))


def test_unfinished_compaction_continues_into_the_next_one(store: EtcdStore) -> None:
    for number in range(10):
        put(store, b"%d" % number)
        put(store, b"0")
    compact(store, 10)
    assert store.compact_step(3)
    compact(store, store.revision)
    finish_compaction(store)
    assert store.stats()["versions"] == 10


# --- Leases -----------------------------------------------------------------------------------


def test_lease_grant_returns_ttl_and_rejects_duplicate_id(store: EtcdStore) -> None:
    response = apply(store, commands.grant(7, 10))
    assert (response.ID, response.TTL) == (7, 10)
    assert [(change.lease.lease_id, change.granted) for change in store.lease_changes] == [(7, True)]
    assert apply(store, commands.grant(7, 10)) is EtcdError.LEASE_EXISTS
    assert not store.lease_changes
    assert apply(store, commands.grant(8, 1)).TTL == 2
    assert apply(store, commands.grant(9, 9_000_000_001)) is EtcdError.LEASE_TTL_TOO_LARGE
    assert apply(store, commands.grant(9, 9_000_000_000)).TTL == 9_000_000_000
    assert apply(store, commands.grant(-5, 10)).ID == -5


def test_revoke_deletes_attached_keys_in_one_revision_in_key_order(store: EtcdStore) -> None:
    apply(store, commands.grant(7, 10))
    for key in (b"c", b"a", b"b"):
        put(store, key, lease=7)
    put(store, b"other")
    revision = apply(store, commands.revoke(7)).header.revision
    assert revision == 6
    assert [(tombstone.key, tombstone.mod_revision) for tombstone in store.changes_since(6)] == [
        (b"a", 6),
        (b"b", 6),
        (b"c", 6),
    ]
    assert [(change.lease.lease_id, change.granted) for change in store.lease_changes] == [(7, False)]
    assert apply(store, commands.revoke(7)) is EtcdError.LEASE_NOT_FOUND
    assert not store.leases


def test_key_is_attached_to_the_lease_of_its_last_put(store: EtcdStore) -> None:
    apply(store, commands.grant(7, 10))
    apply(store, commands.grant(8, 10))
    put(store, b"moved", lease=7)
    put(store, b"moved", lease=8)
    put(store, b"freed", lease=7)
    put(store, b"freed")
    put(store, b"kept", b"1", lease=7)
    put(store, b"kept", b"2", ignore_lease=True)
    put(store, b"deleted", lease=7)
    delete(store, b"deleted")
    assert store.leases[7].keys == {b"kept"}
    apply(store, commands.revoke(7))
    assert [key for key, _ in keys_and_values(store, b"\0", b"\0")] == [b"freed", b"moved"]


def test_stale_expiry_does_not_affect_new_lease_with_same_id(store: EtcdStore) -> None:
    apply(store, commands.grant(7, 10))
    first = store.leases[7].epoch
    apply(store, commands.revoke(7))
    apply(store, commands.grant(7, 10))
    put(store, b"a", lease=7)
    assert apply(store, commands.expire(7, first)).header.revision == 2
    assert 7 in store.leases
    apply(store, commands.expire(7, store.leases[7].epoch))
    assert not store.leases and not keys_and_values(store, b"a")


def test_put_with_unknown_lease_fails(store: EtcdStore) -> None:
    assert apply(store, pb.PutRequest(key=b"a", lease=7)) is EtcdError.LEASE_NOT_FOUND
    assert store.revision == 1


# --- Quota ------------------------------------------------------------------------------------


def test_store_size_accounts_for_lease_memory(store: EtcdStore) -> None:
    """Otherwise, a client could exhaust the memory with leases long before it reaches the quota."""
    grants = [commands.grant(number << 40, 60) for number in range(1, 5001)]
    tracemalloc.start()
    try:
        for command in grants:
            store.apply([command], 1)
        allocated_bytes = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert allocated_bytes <= store.size_bytes <= 2 * allocated_bytes
