"""Tests for recognizing the interpreters whose internals Quorate may use."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.common.runtime import interpreter


@pytest.mark.parametrize(
    ("name", "version", "abiflags", "is_tested"),
    [
        ("cpython", (3, 11, 0), "", True),
        ("cpython", (3, 14, 9), "d", True),
        ("cpython", (3, 14, 0), "t", False),
        ("cpython", (3, 15, 0), "", False),
        ("pypy", (3, 11, 0), "", False),
    ],
)
def test_only_known_cpython_versions_with_the_gil_are_tested(
    monkeypatch: pytest.MonkeyPatch, name: str, version: tuple[int, ...], abiflags: str, is_tested: bool
) -> None:
    fake_sys = SimpleNamespace(implementation=SimpleNamespace(name=name), version_info=version, abiflags=abiflags)
    monkeypatch.setattr(interpreter, "sys", fake_sys)
    assert interpreter.is_tested_interpreter() == is_tested
