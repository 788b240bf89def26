"""Marks that tests share."""

from __future__ import annotations

from typing import Any

import pytest


def thorough(*values: Any) -> list[Any]:
    """Values of a parameter that only `make thorough` tries; a tuple is one of several parameters together."""
    together = (value if isinstance(value, tuple) else (value,) for value in values)
    return [pytest.param(*each, marks=pytest.mark.thorough) for each in together]
