"""The sorted set of keys beside a sorted list."""

from __future__ import annotations

import random
from bisect import insort
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from quorate.services.common import sorted_keys
from quorate.services.common.sorted_keys import SortedKeys
from quorate.services.etcd.store.store import Store
from quorate.wire.etcd import etcd_pb2 as pb
from tests.support.etcd.store_helpers import apply, command_of


@pytest.mark.parametrize("chunk", [4, 16, 1024])
def test_keys_come_and_go_in_order(monkeypatch: pytest.MonkeyPatch, chunk: int) -> None:
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK", chunk)
    monkeypatch.setattr(sorted_keys, "_SMALL_CHUNK", chunk // 4)
    randomness = random.Random(chunk)
    keys = SortedKeys()
    expected: set[bytes] = set()
    for step in range(6000):
        # Grows, then shrinks.
        is_there = randomness.random() < (0.7 if step < 3000 else 0.2)
        key = randomness.randbytes(randomness.randint(0, 2))
        if is_there and key not in expected:
            expected.add(key)
            keys.add(key)
        elif not is_there and expected:
            gone = min((other for other in expected if other >= key), default=min(expected))
            expected.remove(gone)
            keys.remove(gone)
        if step % 20 == 0:
            check(keys, sorted(expected), randomness)


@pytest.mark.parametrize("few", [0, 3])
@pytest.mark.parametrize("chunk", [4, 16, 64])
def test_many_keys_come_and_go_at_once(monkeypatch: pytest.MonkeyPatch, chunk: int, few: int) -> None:
    """Ranges, scattered keys, all of them, none; to both ends and in between."""
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK", chunk)
    monkeypatch.setattr(sorted_keys, "_SMALL_CHUNK", chunk // 4)
    monkeypatch.setattr(sorted_keys, "_FEW", few)
    randomness = random.Random(chunk + few)
    possible = [bytes((high, low)) for high in range(20) for low in range(20)]
    keys = SortedKeys()
    expected: set[bytes] = set()
    for _ in range(300):
        start, stop = sorted(randomness.choices(range(len(possible) + 1), k=2))
        share = randomness.choice([0.05, 0.5, 1])
        chosen = [key for key in possible[start:stop] if randomness.random() <= share]
        if randomness.random() < 0.5:
            keys.add_all([key for key in chosen if key not in expected])
            expected.update(chosen)
        else:
            keys.remove_all([key for key in chosen if key in expected])
            expected.difference_update(chosen)
        check(keys, sorted(expected), randomness)
        lone = randomness.choice(possible)
        if lone not in expected:
            keys.add(lone)
            expected.add(lone)
        check(keys, sorted(expected), randomness)


def test_an_estimate_tells_much_from_little() -> None:
    keys = SortedKeys()
    keys.add_all([b"%05d" % number for number in range(50_000)])
    assert keys.estimate(b"10000", b"10100") <= sorted_keys._MAX_CHUNK
    assert 18_000 < keys.estimate(b"10000", b"30000") < 22_000
    assert 38_000 < keys.estimate(b"10000", None) < 42_000
    assert keys.estimate(b"3", b"2") == 0


@pytest.mark.parametrize("is_descending", [False, True])
def test_a_range_that_is_held_does_not_change(monkeypatch: pytest.MonkeyPatch, is_descending: bool) -> None:
    monkeypatch.setattr(sorted_keys, "_MAX_CHUNK", 16)
    monkeypatch.setattr(sorted_keys, "_SMALL_CHUNK", 4)
    randomness = random.Random(1)
    keys, present = SortedKeys(), [b"%03d" % number for number in range(0, 1000, 2)]
    keys.add_all(present)
    held: list[tuple[Iterator[bytes], Iterator[bytes]]] = []
    for step in range(2_000):
        if step % 40 == 0:
            inside = present[10:-10]
            expected = iter(inside[::-1] if is_descending else inside)
            held.append((iter(keys.hold(present[10], present[-10], len(present), is_descending)), expected))
        key = b"%03d" % randomness.randrange(1000)
        if key in present:
            present.remove(key)
            change = (keys.remove, lambda key: keys.remove_all([key]))[step % 2]
        else:
            insort(present, key)
            change = (keys.add, lambda key: keys.add_all([key]))[step % 2]
        change(key)
        for found, expected in held:
            assert next(found, None) == next(expected, None)
    for found, expected in held:
        assert list(found) == list(expected)


def test_a_range_comes_and_goes_by_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Not key by key: a deletion of a large range is one step of the store."""
    searches = 0

    def counted(search: Callable[..., Any]) -> Callable[..., Any]:
        def count(*arguments: Any) -> Any:
            nonlocal searches
            searches += 1
            return search(*arguments)

        return count

    for name in ("bisect_left", "bisect_right", "insort"):
        monkeypatch.setattr(sorted_keys, name, counted(getattr(sorted_keys, name)))
    store = Store()
    store.apply([command_of(pb.PutRequest(key=b"%05d" % number)) for number in range(20_000)], 1)
    searches = 0
    assert apply(store, pb.DeleteRangeRequest(key=b"\0", range_end=b"\0")).deleted == 20_000
    assert searches < 500
    assert store.summary()["keys"] == 0


def check(keys: SortedKeys, expected: list[bytes], randomness: random.Random) -> None:
    assert list(keys) == expected and len(keys) == len(expected)
    start = randomness.randbytes(randomness.randint(0, 2))
    end = randomness.choice([None, randomness.randbytes(1), randomness.randbytes(2)])
    limit = randomness.randint(0, 50)
    inside = [key for key in expected if key >= start and (end is None or key < end)]
    assert keys.count(start, end) == len(inside)
    assert keys.take(start, end, limit) == inside[:limit]
    assert keys.take_last(start, end, limit) == inside[::-1][:limit]
    limit = randomness.choice([limit, len(expected) + sorted_keys._MAX_CHUNK + 1])
    assert list(keys.hold(start, end, limit)) == inside[:limit]
    assert list(keys.hold(start, end, limit, is_descending=True)) == inside[::-1][:limit]
