"""Makes the running interpreter look untested, for tests of the fallbacks that avoid CPython's internals."""

from __future__ import annotations

import sys

import pytest

from quorate.common.runtime import interpreter


def simulate_untested_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this Python version too new, and remove `sys.getrefcount`, which PyPy lacks."""
    monkeypatch.setattr(interpreter, "NEWEST_TESTED_VERSION", (3, 0))
    monkeypatch.delattr(sys, "getrefcount")
