"""What readers have seen is kept for the next ones, within bounds."""

from __future__ import annotations

import pytest

from quorate.objects.protocol.messages import ObjectName
from quorate.services.objects.execution import json_cache
from quorate.services.objects.execution.json_cache import Shown


def test_what_is_kept_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_cache, "MAX_SHOWN", 3)
    monkeypatch.setattr(json_cache, "MAX_SHOWN_BYTES", 100)
    kept = Shown()
    names = [ObjectName("thing", key) for key in "abcd"]

    def known() -> str:
        return "".join(name.key for name in names if kept.get(name, 1) is not None)

    for name in names:
        kept.put(name, 1, b"x" * 10)
    assert known() == "bcd"
    kept.put(names[1], 1, b"x" * 85)
    assert known() == "bd"
    kept.put(names[1], 2, b"x")
    assert (known(), kept.get(names[1], 2)) == ("d", b"x")
    kept.put(names[0], 1, b"x" * 101)
    assert known() == ""
