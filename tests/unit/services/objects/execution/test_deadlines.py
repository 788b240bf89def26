from __future__ import annotations

from quorate.services.objects.execution.deadlines import Deadlines


def test_who_is_late_is_told_so_until_they_are_removed() -> None:
    deadlines: Deadlines[str] = Deadlines()
    for name, until_ms in [("a", 30), ("b", 10), ("c", 20), ("d", 10)]:
        deadlines.add(name, until_ms)
    assert deadlines.late(9) == []
    assert deadlines.remove("d") and not deadlines.remove("d")
    assert deadlines.late(10) == ["b"]
    assert deadlines.remove("b") and "b" not in deadlines
    assert deadlines.late(19) == []
    assert deadlines.late(30) == ["a", "c"]
    deadlines.add("e", 5)
    assert "e" in deadlines.late(30)
