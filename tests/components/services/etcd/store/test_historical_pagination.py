"""Tests for paginated range reads at a past revision while other clients write."""

from __future__ import annotations

import random
from typing import Any

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.common import sorted_keys
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import apply, decode_result, finish_compaction, put, read

DESCEND = pb.RangeRequest.DESCEND


def delete(store: EtcdStore, key: bytes, range_end: bytes = b"") -> None:
    assert apply(store, pb.DeleteRangeRequest(key=key, range_end=range_end)).deleted


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(6))
def test_pages_match_the_state_at_every_revision(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """Keys are created, deleted and recreated at varying intervals, and part of the history is compacted."""
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK_KEYS", 8)
    monkeypatch.setattr(sorted_keys, "_MERGE_THRESHOLD", 2)
    rng = random.Random(seed)
    store = EtcdStore()
    current: dict[bytes, bytes] = {}
    states: dict[int, dict[bytes, bytes]] = {}
    for step in range(150):
        key = b"k%02d" % rng.randrange(40)
        if key in current and rng.random() < 0.4:
            deleted_keys = [other for other in current if key <= other < key + b"\xff" or other == key]
            delete(store, key, key + b"\xff")
            for other in deleted_keys:
                del current[other]
        else:
            current[key] = b"%d" % step
            put(store, key, current[key])
        states[store.revision] = dict(current)
    apply(store, pb.CompactionRequest(revision=60))
    finish_compaction(store)
    for revision, state in states.items():
        if revision < 60:
            continue
        for _ in range(10):
            start, end = rng.choice([(b"\0", b"\0"), (b"k1", b"k3"), (b"k05", b"\0"), (b"k3", b"k2")])
            limit, order = rng.choice([0, 1, 3, 10, 39, 100]), rng.choice([0, DESCEND])
            expected = [item for item in sorted(state.items()) if start <= item[0] and (end == b"\0" or item[0] < end)]
            if order == DESCEND:
                expected.reverse()
            response = read(store, start, end, revision=revision, limit=limit, sort_order=order)
            assert [(kv.key, kv.value) for kv in response.kvs] == expected[: limit or None]
            assert (response.count, response.more) == (len(expected), 0 < limit < len(expected))
            assert read(store, start, end, revision=revision, count_only=True).count == len(expected)


@pytest.mark.parametrize("order", [0, DESCEND])
def test_page_at_recent_revision_does_not_scan_the_whole_range(order: Any) -> None:
    """Otherwise, a list with many pages would scan the whole range once per page."""
    store = EtcdStore()
    for number in range(1000):
        put(store, b"k%04d" % number)
    revision = store.revision
    delete(store, b"k0003")
    put(store, b"k0003x")
    page = store.read(pb.RangeRequest(key=b"k", range_end=b"l", revision=revision, limit=10, sort_order=order))
    assert page.step(50) < 50
    assert page.result is not None
    response = decode_result(page.finish(), pb.RangeResponse)
    numbers = range(999, 989, -1) if order == DESCEND else range(10)
    assert [kv.key for kv in response.kvs] == [b"k%04d" % number for number in numbers]
    assert response.count == 1000 and response.more
