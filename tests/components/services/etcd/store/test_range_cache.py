"""Tests that pages from the `RangeCache` equal those that are encoded from the versions."""

from __future__ import annotations

from random import Random

import pytest

from quorate.net.grpc.chunked_message import CHUNK_BYTES, ChunkedMessage
from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.etcd.mvcc.key_value import KeyVersion
from quorate.services.etcd.mvcc.range_cache import MAX_CACHE_BYTES, RangeCache
from quorate.services.etcd.mvcc.response_parts import MAX_EAGER_BYTES
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import apply, put, read

KEYS = [b"%03d" % number for number in range(200)]


def write_randomly(store: EtcdStore, rng: Random) -> None:
    key, value = rng.choice(KEYS), rng.randbytes(rng.choices([0, 2_000, CHUNK_BYTES], [10, 90, 1])[0])
    requests = [
        pb.PutRequest(key=key, value=value),
        pb.PutRequest(key=key, value=value, prev_kv=True),
        pb.TxnRequest(success=[pb.RequestOp(request_put=pb.PutRequest(key=key, value=value))]),
        pb.DeleteRangeRequest(key=key, range_end=key[:2] + b"~"),
    ]
    apply(store, rng.choices(requests, [10, 10, 10, 1])[0])


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(3))
def test_cached_page_equals_the_uncached_one(seed: int) -> None:
    """An explicit sort order gives the same result, but bypasses the cache."""
    store, rng = EtcdStore(), Random(seed)
    store.delete_batch_size = 2
    for key in KEYS:
        put(store, key, bytes(1_000))
    for _ in range(200):
        write_randomly(store, rng)
        start = rng.choice(KEYS)
        options = {"limit": rng.choice([0, 1, 80]), "revision": rng.choice([0, store.revision, store.revision - 3])}
        expected = read(store, start, b"\0", sort_order=pb.RangeRequest.ASCEND, **options)
        assert read(store, start, b"\0", **options) == expected
    assert store._keyspace.range_cache.fields


def test_cache_is_bounded() -> None:
    cache, value = RangeCache(), bytes(MAX_CACHE_BYTES // 100)
    for key in KEYS:
        cache.add(KeyVersion(key, value, 1, 1, 1, 0))
        assert len(cache.fields) <= 100


@pytest.mark.parametrize(("limit", "range_count"), [(10, 10), (60, 1)])
def test_large_response_does_not_hold_copies_of_all_its_values(limit: int, range_count: int) -> None:
    store = EtcdStore()
    for number in range(1_000):
        put(store, b"%03d" % number, bytes(60_000 if number < 60 else 0))
    operation = pb.RequestOp(request_range=pb.RangeRequest(key=b"0", range_end=b"1", limit=limit))
    response = store.txn(pb.TxnRequest(success=[operation] * range_count))
    response.finish()
    assert response.held_bytes < 2 * MAX_EAGER_BYTES < response.size_bytes


def test_empty_part_does_not_end_a_response() -> None:
    assert len(ChunkedMessage([b"", bytes(CHUNK_BYTES + 1)]).read_all()) == CHUNK_BYTES + 1
