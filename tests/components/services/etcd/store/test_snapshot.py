"""Tests that store snapshots are exact and that corrupt ones are rejected.

test_store_properties.py has randomized tests.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from quorate.common.runtime.format_version import UnknownFormatError
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.store import commands
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import apply, finish_compaction, put

PACK = msgspec.msgpack.encode
UNPACK = msgspec.msgpack.decode


def make_store() -> EtcdStore:
    """Return a store at revision 9, compacted at revision 4, with one lease that has one key."""
    store = EtcdStore()
    apply(store, commands.grant(7, 10))
    put(store, b"a", b"1")
    put(store, b"b", b"1", lease=7)
    put(store, b"a", b"2")
    apply(store, pb.DeleteRangeRequest(key=b"a"))
    put(store, b"a", b"3")
    put(store, b"a", b"4")
    apply(store, pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in (b"c", b"d")]))
    put(store, b"b", b"2", lease=7)
    apply(store, pb.CompactionRequest(revision=4))
    return store


def snapshot_chunks(store: EtcdStore, versions_per_chunk: int = 2) -> list[bytes]:
    writer = store.snapshot()
    writer.versions_per_chunk = versions_per_chunk
    return list(writer)


def restore(chunks: list[bytes]) -> EtcdStore:
    store = EtcdStore()
    loader = store.restore()
    for chunk in chunks:
        loader.feed(chunk)
    loader.finish()
    return store


@pytest.mark.parametrize("compacted_versions", [0, 1, 2, 3, 100])
def test_snapshot_round_trips_at_any_stage_of_compaction(compacted_versions: int) -> None:
    store = make_store()
    store.compact_step(compacted_versions)
    copy = restore(snapshot_chunks(store))
    assert copy.digest() == store.digest()
    finish_compaction(store)
    finish_compaction(copy)
    assert copy.stats() == store.stats()


def test_snapshot_of_empty_store_round_trips() -> None:
    assert restore(snapshot_chunks(EtcdStore())).digest() == EtcdStore().digest()


def test_key_created_and_deleted_in_first_revision_round_trips() -> None:
    store = EtcdStore()
    deletion = pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=b"a"))
    nested = pb.RequestOp(request_txn=pb.TxnRequest(success=[deletion]))
    apply(store, pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=b"a")), nested]))
    assert [(version.mod_revision, version.version) for version in store.changes_since(2)] == [(2, 1), (2, 0)]
    assert restore(snapshot_chunks(store)).digest() == store.digest()


def test_snapshot_is_isolated_from_concurrent_writes_and_compaction() -> None:
    store = make_store()
    writer = store.snapshot()
    writer.versions_per_chunk = 1
    digest = store.digest()
    chunks = [next(writer), next(writer), next(writer)]
    put(store, b"a", b"late")
    apply(store, pb.DeleteRangeRequest(key=b"\0", range_end=b"\0"))
    apply(store, pb.CompactionRequest(revision=store.revision))
    assert not store.compact_step(100)
    chunks += writer
    assert restore(chunks).digest() == digest
    finish_compaction(store)
    assert store.stats()["versions"] == 4, "only the tombstones of the compaction revision should remain"


def test_closing_snapshot_unblocks_compaction() -> None:
    store = make_store()
    writer = store.snapshot()
    next(writer)
    writer.close()
    assert not list(writer)
    finish_compaction(store)
    # The versions that were current at revision 4 remain, as do all later changes.
    assert store.stats()["versions"] == 8
    snapshot_chunks(store)


def test_restore_replaces_all_state() -> None:
    store = make_store()
    loader = store.restore()
    for chunk in snapshot_chunks(EtcdStore()):
        loader.feed(chunk)
    loader.finish()
    assert store.digest() == EtcdStore().digest()
    assert put(store, b"a") == 2


def test_restored_store_applies_commands_like_the_original() -> None:
    first = make_store()
    second = restore(snapshot_chunks(first))
    for store in (first, second):
        put(store, b"a", b"5")
        apply(store, commands.revoke(7))
        apply(store, commands.grant(7, 10))
        apply(store, pb.CompactionRequest(revision=10))
    assert first.digest() == second.digest()


def test_unknown_format_is_rejected() -> None:
    """The format is checked before the other header fields, which may have different types."""
    with pytest.raises(UnknownFormatError, match="the etcd snapshot has format 2"):
        EtcdStore().restore().feed(PACK((1, 2, "a revision of another kind")))


HEADER, LEASES, FIRST, *_ = range(10)


def edit(chunk_index: int, path: list[int], value: Any) -> Callable[[list[bytes]], None]:
    """Return a function that replaces the value at `path` in the chunk at `chunk_index`."""

    def change(chunks: list[bytes]) -> None:
        decoded = inner = UNPACK(chunks[chunk_index])
        for step in path[:-1]:
            inner = inner[step]
        inner[path[-1]] = value
        chunks[chunk_index] = PACK(decoded)

    return change


CORRUPTIONS: dict[str, Callable[[list[bytes]], object]] = {
    "missing header": lambda chunks: chunks.pop(0),
    "duplicate header": lambda chunks: chunks.insert(0, chunks[0]),
    "nothing": lambda chunks: chunks.clear(),
    "missing leases": lambda chunks: chunks.pop(1),
    "missing chunk": lambda chunks: chunks.pop(3),
    "missing last chunk": lambda chunks: chunks.pop(),
    "swapped chunks": lambda chunks: chunks.insert(2, chunks.pop(3)),
    "duplicate chunk": lambda chunks: chunks.append(chunks[-1]),
    "garbage": lambda chunks: chunks.append(b"\xc1"),
    "unknown chunk type": lambda chunks: chunks.append(PACK([9, []])),
    "truncated chunk": lambda chunks: chunks.append(chunks.pop()[:-1]),
    "trailing byte": lambda chunks: chunks.append(chunks.pop() + b"\0"),
    "revision too high": edit(HEADER, [2], 10),
    "revision too low": edit(HEADER, [2], 8),
    "compacted at a future revision": edit(HEADER, [3], 10),
    "compacted revision contradicts the history": edit(HEADER, [3], 5),
    "never compacted": edit(HEADER, [3], -1),
    "wrong byte count": edit(HEADER, [6], 1),
    "wrong lease count": edit(HEADER, [7], 2),
    "wrong version count": edit(HEADER, [8], 10),
    "compactor is past the compacted revision": edit(HEADER, [9], 5),
    "compactor kept more versions than exist": edit(HEADER, [10], 5),
    "unassigned lease epoch": edit(LEASES, [1, 0, 2], 2),
    "zero lease TTL": edit(LEASES, [1, 0, 1], 0),
    "wrong lease ID": edit(LEASES, [1, 0, 0], 8),
    "zero lease ID": edit(LEASES, [1, 0, 0], 0),
    "key is a string": edit(-1, [1, 0, 0], "a"),
    "wrong create revision": edit(-1, [1, 0, 2], 8),
    "mod revision too high": edit(-1, [1, 0, 3], 10),
    "wrong version number": edit(-1, [1, 0, 4], 5),
    "negative version number": edit(-1, [1, 0, 4], -1),
    "tombstone with a value": edit(-1, [1, 0, 4], 0),
    "version with a missing field": edit(-1, [1, 0], [b"a", b"", 1, 2, 3]),
}


@pytest.mark.parametrize("corruption", CORRUPTIONS)
def test_corrupt_snapshot_is_rejected_and_store_is_unchanged(corruption: str) -> None:
    chunks = snapshot_chunks(make_store())
    assert len(chunks) == 7
    CORRUPTIONS[corruption](chunks)
    store = make_store()
    digest = store.digest()
    loader = store.restore()

    def load() -> None:
        for chunk in chunks:
            loader.feed(chunk)
        loader.finish()

    with pytest.raises(ValueError, match="snapshot"):
        load()
    assert store.digest() == digest
