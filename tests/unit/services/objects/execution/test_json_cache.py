"""Tests for the bounded cache of object states encoded as JSON."""

from __future__ import annotations

import pytest

from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.execution import json_cache
from quorate.services.objects.execution.json_cache import JsonCache


def test_cache_is_bounded_by_entry_count_and_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_cache, "MAX_ENTRIES", 3)
    monkeypatch.setattr(json_cache, "MAX_SIZE_BYTES", 100)
    cache = JsonCache()
    names = [ObjectName("thing", key) for key in "abcd"]

    def cached_keys() -> str:
        return "".join(name.key for name in names if cache.get(name, 1) is not None)

    for name in names:
        cache.put(name, 1, b"x" * 10)
    assert cached_keys() == "bcd"
    cache.put(names[1], 1, b"x" * 85)
    assert cached_keys() == "bd"
    cache.put(names[1], 2, b"x")
    assert (cached_keys(), cache.get(names[1], 2)) == ("d", b"x")
    cache.put(names[0], 1, b"x" * 101)
    assert cached_keys() == ""
