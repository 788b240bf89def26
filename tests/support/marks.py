"""Provides pytest marks that tests share."""

from __future__ import annotations

from typing import Any

import pytest


def thorough(*values: Any) -> list[Any]:
    """Mark parameter values to run only in `make thorough`. A tuple supplies the values of several parameters."""
    rows = (value if isinstance(value, tuple) else (value,) for value in values)
    return [pytest.param(*row, marks=pytest.mark.thorough) for row in rows]
