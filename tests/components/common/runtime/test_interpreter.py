"""Tests for recognizing the interpreters whose internals Quorate may use."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from quorate.common.runtime import interpreter
from tests.support.paths import ROOT


@pytest.mark.parametrize(
    ("name", "version", "abiflags", "is_tested"),
    [
        ("cpython", (3, 15, 0), "", True),
        ("cpython", (3, 15, 9), "d", True),
        ("cpython", (3, 15, 0), "t", False),
        ("cpython", (3, 16, 0), "", False),
        ("pypy", (3, 15, 0), "", False),
    ],
)
def test_only_known_cpython_versions_with_the_gil_are_tested(
    monkeypatch: pytest.MonkeyPatch, name: str, version: tuple[int, ...], abiflags: str, is_tested: bool
) -> None:
    fake_sys = SimpleNamespace(implementation=SimpleNamespace(name=name), version_info=version, abiflags=abiflags)
    monkeypatch.setattr(interpreter, "sys", fake_sys)
    assert interpreter.is_tested_interpreter() == is_tested


def test_python_of_the_project_is_tested() -> None:
    """Otherwise, an upgrade of Python would turn off the code that uses its internals, and skip that code's tests."""
    major, minor = map(int, (ROOT / ".python-version").read_text().split("."))
    assert (major, minor) in interpreter.TESTED_VERSIONS
