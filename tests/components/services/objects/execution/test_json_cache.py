"""Tests for the bounded cache of object states encoded as JSON."""

from __future__ import annotations

from quorate.objects.protocol.messages import CallResult, ObjectName
from quorate.services.objects.execution.read_only_calls import JsonCache


def test_cache_is_bounded_by_entry_count_and_size() -> None:
    cache = JsonCache(max_entries=3, max_size_bytes=100)
    names = [ObjectName("thing", key) for key in "abcd"]

    def cached_keys() -> str:
        return "".join(name.key for name in names if cache.get(name, 1) is not None)

    for name in names:
        cache.put(name, 1, CallResult(b"x" * 10))
    assert cached_keys() == "bcd"
    cache.put(names[1], 1, CallResult(b"x" * 85))
    assert cached_keys() == "bd"
    cache.put(names[1], 2, CallResult(b"x"))
    assert (cached_keys(), cache.get(names[1], 2)) == ("d", CallResult(b"x"))
    cache.put(names[0], 1, CallResult(b"x" * 101))
    assert cached_keys() == ""
