"""Helpers for tests of the code that uses CPython's internals, and of its fallbacks for untested interpreters."""

from __future__ import annotations

import sys

import pytest

from quorate.common.runtime import interpreter

needs_tested_interpreter = pytest.mark.skipif(
    not interpreter.is_tested_interpreter(), reason="Quorate does not use the internals of this interpreter"
)


def simulate_untested_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this Python version untested, and remove `sys.getrefcount`, which PyPy lacks."""
    monkeypatch.setattr(interpreter, "TESTED_VERSIONS", frozenset())
    monkeypatch.delattr(sys, "getrefcount")
