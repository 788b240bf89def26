"""Tests for `RangeIndex`, compared with a linear search through a list of ranges."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.services.etcd.watch.range_index import NO_END, SINGLE_KEY, RangeIndex, prefix_end
from tests.support.etcd.watch_harness import contains

KEYS = st.text("ab\xff", min_size=1, max_size=4).map(lambda text: text.encode("latin-1"))
ENDS = st.one_of(st.just(SINGLE_KEY), st.just(NO_END), KEYS)
RANGES = st.one_of(
    st.tuples(KEYS, ENDS),
    KEYS.map(lambda key: (key, prefix_end(key))),
    st.just((b"\0", NO_END)),
)


@given(st.lists(RANGES, max_size=30), st.lists(st.integers(0, 29), max_size=30), st.lists(KEYS, min_size=1))
def test_find_matches_linear_search(ranges: list[tuple[bytes, bytes]], removed: list[int], keys: list[bytes]) -> None:
    index: RangeIndex[int] = RangeIndex()
    expected = dict(enumerate(ranges))
    for number, (start, end) in expected.items():
        index.add(start, end, number)
    for number in removed:
        if number in expected:
            index.remove(*expected.pop(number), number)
    for key in keys:
        assert sorted(index.find(key)) == [number for number, bounds in expected.items() if contains(bounds, key)]
    for number, (start, end) in expected.items():
        index.remove(start, end, number)
    assert not index.has_ranges
    assert not any(index.find(key) for key in keys)


def test_find_among_many_non_prefix_ranges() -> None:
    rng = random.Random(5)
    index: RangeIndex[int] = RangeIndex()
    expected = {}
    for number in range(3_000):
        start = rng.randrange(10_000)
        end = start + rng.randrange(1, 300)
        expected[number] = (b"%06d" % start, NO_END if rng.random() < 0.01 else b"%06d-" % end)
        index.add(*expected[number], number)
    for number in rng.sample(sorted(expected), 1_500):
        index.remove(*expected.pop(number), number)
    for _ in range(200):
        key = b"%06d" % rng.randrange(10_500)
        assert sorted(index.find(key)) == [number for number, bounds in expected.items() if contains(bounds, key)]


class CountingKey(bytes):
    """A key that counts the slices taken from it and their total size."""

    slice_count = 0
    sliced_bytes = 0

    def __getitem__(self, index: Any) -> Any:
        part = bytes.__getitem__(self, index)
        CountingKey.slice_count += 1
        CountingKey.sliced_bytes += len(part)
        return part


def test_find_checks_bounded_number_of_prefix_lengths() -> None:
    """With 20,000 watches on prefixes of distinct lengths, checking every length would take 0.1 s for each event."""
    index: RangeIndex[int] = RangeIndex()
    # Add the longest prefixes first.
    for length in range(2_000, 0, -1):
        index.add(b"a" * length, b"a" * (length - 1) + b"b", length)
    index.add(b"\0", NO_END, 0)
    CountingKey.slice_count = CountingKey.sliced_bytes = 0
    assert list(index.find(CountingKey(b"b" * 3_000))) == [0]
    assert 0 < CountingKey.slice_count <= 65
    assert CountingKey.sliced_bytes <= 64 << 10
    assert sorted(index.find(b"a" * 1_500 + b"b")) == list(range(1_501))


def test_find_among_prefixes_of_many_lengths() -> None:
    """There are more prefix lengths than the index tracks, so where it stores a prefix varies over time."""
    rng = random.Random(6)
    index: RangeIndex[int] = RangeIndex()
    expected: dict[int, tuple[bytes, bytes]] = {}
    for number in range(6_000):
        # Alternate between phases in which the index shrinks and grows.
        if expected and rng.random() < (0.3 if number // 500 % 2 else 0.7):
            removed = rng.choice(list(expected))
            index.remove(*expected.pop(removed), removed)
        else:
            prefix = b"a" * rng.randrange(1, 150) + rng.choice((b"", b"b", b"\xff"))
            expected[number] = rng.choice(((prefix, prefix_end(prefix)), (b"\0", NO_END), (prefix, NO_END)))
            index.add(*expected[number], number)
        if number % 10 == 0:
            key = b"a" * rng.randrange(1, 160) + rng.choice((b"", b"b", b"\xff"))
            assert sorted(index.find(key)) == [n for n, bounds in sorted(expected.items()) if contains(bounds, key)]
    for number, bounds in expected.items():
        index.remove(*bounds, number)
    assert not index.has_ranges


def test_all_keys_range_is_found_regardless_of_when_it_was_added() -> None:
    index: RangeIndex[int] = RangeIndex()
    for length in range(1, 100):
        index.add(b"a" * length, b"a" * (length - 1) + b"b", length)
    index.add(b"\0", NO_END, 100)
    for length in range(1, 100):
        index.remove(b"a" * length, b"a" * (length - 1) + b"b", length)
    index.add(b"\0", NO_END, 101)
    assert sorted(index.find(b"k")) == [100, 101]
    index.remove(b"\0", NO_END, 100)
    assert list(index.find(b"k")) == [101]


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a\xff", b"b"), (b"\xff", NO_END), (b"", NO_END), (b"a\xfe\xff", b"a\xff")]
)
def test_prefix_end_returns_exclusive_upper_bound(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end
