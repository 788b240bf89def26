"""Tests for `SortedKeys`, using a sorted list as the reference."""

from __future__ import annotations

import random
from bisect import insort
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from quorate.net.wire.etcd import etcd_pb2 as pb
from quorate.services.common import sorted_keys
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.etcd.store.store import EtcdStore
from tests.support.etcd.store_helpers import apply, encode_command


@pytest.mark.parametrize("chunk_size", [4, 16, 1024])
def test_keys_stay_sorted_under_single_adds_and_removes(monkeypatch: pytest.MonkeyPatch, chunk_size: int) -> None:
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK_KEYS", chunk_size)
    monkeypatch.setattr(sorted_keys, "_MERGE_THRESHOLD", chunk_size // 4)
    rng = random.Random(chunk_size)
    keys = SortedKeys()
    expected: set[bytes] = set()
    for step in range(6000):
        # The set grows in the first half of the test and shrinks in the second.
        should_add = rng.random() < (0.7 if step < 3000 else 0.2)
        key = rng.randbytes(rng.randint(0, 2))
        if should_add and key not in expected:
            expected.add(key)
            keys.add(key)
        elif not should_add and expected:
            removed = min((other for other in expected if other >= key), default=min(expected))
            expected.remove(removed)
            keys.remove(removed)
        if step % 20 == 0:
            assert_matches(keys, sorted(expected), rng)


@pytest.mark.parametrize("rebuild_threshold", [0, 3])
@pytest.mark.parametrize("chunk_size", [4, 16, 64])
def test_keys_stay_sorted_under_bulk_adds_and_removes(
    monkeypatch: pytest.MonkeyPatch, chunk_size: int, rebuild_threshold: int
) -> None:
    """The batches include contiguous ranges, scattered keys, all keys and no keys, at both ends and in the middle."""
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK_KEYS", chunk_size)
    monkeypatch.setattr(sorted_keys, "_MERGE_THRESHOLD", chunk_size // 4)
    monkeypatch.setattr(sorted_keys, "_REBUILD_THRESHOLD", rebuild_threshold)
    rng = random.Random(chunk_size + rebuild_threshold)
    possible = [bytes((high, low)) for high in range(20) for low in range(20)]
    keys = SortedKeys()
    expected: set[bytes] = set()
    for _ in range(300):
        start, stop = sorted(rng.choices(range(len(possible) + 1), k=2))
        fraction = rng.choice([0.05, 0.5, 1])
        chosen = [key for key in possible[start:stop] if rng.random() <= fraction]
        if rng.random() < 0.5:
            keys.add_all([key for key in chosen if key not in expected])
            expected.update(chosen)
        else:
            keys.remove_all([key for key in chosen if key in expected])
            expected.difference_update(chosen)
        assert_matches(keys, sorted(expected), rng)
        single_key = rng.choice(possible)
        if single_key not in expected:
            keys.add(single_key)
            expected.add(single_key)
        assert_matches(keys, sorted(expected), rng)


def test_estimate_count_is_close_to_the_actual_count() -> None:
    keys = SortedKeys()
    keys.add_all([b"%05d" % number for number in range(50_000)])
    assert keys.estimate_count(b"10000", b"10100") <= sorted_keys._MAX_CHUNK_KEYS
    assert 18_000 < keys.estimate_count(b"10000", b"30000") < 22_000
    assert 38_000 < keys.estimate_count(b"10000", None) < 42_000
    assert keys.estimate_count(b"3", b"2") == 0


@pytest.mark.parametrize("is_descending", [False, True])
def test_range_snapshot_is_unaffected_by_later_changes(monkeypatch: pytest.MonkeyPatch, is_descending: bool) -> None:
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK_KEYS", 16)
    monkeypatch.setattr(sorted_keys, "_MERGE_THRESHOLD", 4)
    rng = random.Random(1)
    keys, present = SortedKeys(), [b"%03d" % number for number in range(0, 1000, 2)]
    keys.add_all(present)
    open_ranges: list[tuple[Iterator[bytes], Iterator[bytes]]] = []
    for step in range(2_000):
        if step % 40 == 0:
            in_range = present[10:-10]
            expected = iter(in_range[::-1] if is_descending else in_range)
            open_ranges.append(
                (iter(keys.snapshot_range(present[10], present[-10], len(present), is_descending)), expected)
            )
        key = b"%03d" % rng.randrange(1000)
        if key in present:
            present.remove(key)
            change = (keys.remove, lambda key: keys.remove_all([key]))[step % 2]
        else:
            insort(present, key)
            change = (keys.add, lambda key: keys.add_all([key]))[step % 2]
        change(key)
        for actual, expected in open_ranges:
            assert next(actual, None) == next(expected, None)
    for actual, expected in open_ranges:
        assert list(actual) == list(expected)


@pytest.mark.parametrize("seed", range(3))
def test_max_value_and_copies_follow_all_changes(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK_KEYS", 8)
    monkeypatch.setattr(sorted_keys, "_MERGE_THRESHOLD", 3)
    rng, values = random.Random(seed), dict[bytes, int]()
    keys, possible = SortedKeys(values.__getitem__), [b"%03d" % number for number in range(200)]
    for _ in range(1_000):
        copy, before = keys.copy(), sorted(values)
        first = rng.randrange(len(possible))
        chosen = possible[first : first + rng.choice([1, 1, 3, 30])]
        present, absent = [key for key in chosen if key in values], [key for key in chosen if key not in values]
        if (choice := rng.random()) < 0.2:
            values.update({key: rng.randrange(10_000) for key in absent})
            keys.add_all(absent)
        elif choice < 0.5:
            for key in chosen:
                values[key] = rng.randrange(10_000)
                (keys.add if key in absent else keys.on_value_change)(key, values[key])
        else:
            for batch in [present] if choice < 0.75 else [[key] for key in present]:
                keys.remove(batch[0]) if len(batch) == 1 else keys.remove_all(batch)
            for key in present:
                del values[key]
        assert list(copy) == before
        start, end = rng.choice(possible), rng.choice([None, *possible])
        in_range = [value for key, value in values.items() if start <= key and (end is None or key < end)]
        assert keys.max_value(start, end, 50) == max([50, *in_range])
        assert keys.with_prefix(start[:2]) == sorted(key for key in values if key.startswith(start[:2]))


def test_large_range_is_deleted_by_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The store deletes a large range in one step, so it must not search for each key separately."""
    searches = 0

    def counted(search: Callable[..., Any]) -> Callable[..., Any]:
        def count(*arguments: Any) -> Any:
            nonlocal searches
            searches += 1
            return search(*arguments)

        return count

    for name in ("bisect_left", "bisect_right", "insort"):
        monkeypatch.setattr(sorted_keys, name, counted(getattr(sorted_keys, name)))
    store = EtcdStore()
    store.apply([encode_command(pb.PutRequest(key=b"%05d" % number)) for number in range(20_000)], 1)
    searches = 0
    assert apply(store, pb.DeleteRangeRequest(key=b"\0", range_end=b"\0")).deleted == 20_000
    assert searches < 500
    assert store.stats()["keys"] == 0


def assert_matches(keys: SortedKeys, expected: list[bytes], rng: random.Random) -> None:
    assert list(keys) == expected and len(keys) == len(expected)
    start = rng.randbytes(rng.randint(0, 2))
    end = rng.choice([None, rng.randbytes(1), rng.randbytes(2)])
    limit = rng.randint(0, 50)
    in_range = [key for key in expected if key >= start and (end is None or key < end)]
    assert keys.count(start, end) == len(in_range)
    assert keys.take(start, end, limit) == in_range[:limit]
    assert keys.take_last(start, end, limit) == in_range[::-1][:limit]
    limit = rng.choice([limit, len(expected) + sorted_keys._MAX_CHUNK_KEYS + 1])
    assert list(keys.snapshot_range(start, end, limit)) == in_range[:limit]
    assert list(keys.snapshot_range(start, end, limit, is_descending=True)) == in_range[::-1][:limit]
