"""Tests for `Deadlines`, which tracks the items whose deadline has passed."""

from __future__ import annotations

from quorate.services.objects.execution.deadlines import Deadlines


def test_expired_items_are_reported_until_they_are_removed() -> None:
    deadlines: Deadlines[str] = Deadlines()
    for name, deadline_ms in [("a", 30), ("b", 10), ("c", 20), ("d", 10)]:
        deadlines.add(name, deadline_ms)
    assert deadlines.expired(9) == []
    assert deadlines.remove("d") and not deadlines.remove("d")
    assert deadlines.expired(10) == ["b"]
    assert deadlines.remove("b") and "b" not in deadlines
    assert deadlines.expired(19) == []
    assert deadlines.expired(30) == ["a", "c"]
    deadlines.add("e", 5)
    assert "e" in deadlines.expired(30)
